//! Command errors and exit codes.

use std::{io, path::Path};

use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::spec::InputError;

/// A command's error message and exit code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub code: u8,
    /// The error message; empty if the command has already printed the error.
    pub message: String,
    /// The kind of API error, or `None` for a local error such as a failed write.
    pub kind: Option<ErrorKind>,
}

/// Stable exit codes that scripts may rely on.
pub mod code {
    pub const FAILED: u8 = 1;
    pub const USAGE: u8 = 2;
    pub const NOT_FOUND: u8 = 3;
    pub const UNREACHABLE: u8 = 4;
    pub const DENIED: u8 = 5;
    /// Exit code after Ctrl-C: 128 + SIGINT, as in a shell.
    pub const INTERRUPTED: u8 = 130;
}

impl Failure {
    pub fn new(code: u8, message: impl Into<String>) -> Failure {
        Failure { code, message: message.into(), kind: None }
    }

    pub fn failed(message: impl Into<String>) -> Failure {
        Failure::new(code::FAILED, message)
    }

    pub fn not_found(message: impl Into<String>) -> Failure {
        Failure::new(code::NOT_FOUND, message)
    }

    pub fn cannot_write(path: &Path, error: io::Error) -> Failure {
        Failure::failed(format!("cannot write {}: {error}", path.display()))
    }

    pub fn usage(message: impl Into<String>) -> Failure {
        Failure::new(code::USAGE, message)
    }

    /// Returns a failure that exits with `code` without printing a message.
    pub fn quiet(code: u8) -> Failure {
        Failure::new(code, "")
    }

    pub fn is_unreachable(&self) -> bool {
        self.code == code::UNREACHABLE
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Failure {
        let code = match error.kind {
            ErrorKind::Invalid => code::USAGE,
            ErrorKind::NotFound => code::NOT_FOUND,
            ErrorKind::Denied => code::DENIED,
            ErrorKind::Unavailable => code::UNREACHABLE,
            ErrorKind::Conflict | ErrorKind::Overloaded | ErrorKind::Internal => code::FAILED,
        };
        Failure { code, message: error.message, kind: Some(error.kind) }
    }
}

impl From<InputError> for Failure {
    fn from(error: InputError) -> Failure {
        Failure::usage(error.to_string())
    }
}

/// Converts an error in writing the output. A closed pipe, as in `drigs jobs | head`, is not a failure and exits with code 0.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::quiet(0),
            _ => Failure::failed(format!("cannot write output: {error}")),
        }
    }
}

impl From<drigs_client::blob::Error> for Failure {
    fn from(error: drigs_client::blob::Error) -> Failure {
        ApiError::from(error).into()
    }
}
