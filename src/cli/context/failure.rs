//! Command errors and exit codes.

use std::{io, path::Path};

use drigs_client::api::{ApiError, ErrorKind, ErrorReason};
use drigs_client::spec::InputError;

/// A command's error message and exit code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub code: u8,
    /// The error message; empty if the command has already printed the error.
    pub message: String,
    /// The kind of API error, or `None` for a local error such as a failed write.
    pub kind: Option<ErrorKind>,
    /// A stable code for scripts, if there is a more specific one than the kind and the exit code give.
    pub reason: Option<&'static str>,
    /// The code of an API error, which can say more than `reason`.
    pub cause: Option<ErrorReason>,
    /// Whether the command has already reported the error, so that only JSON output includes `message`.
    pub is_printed: bool,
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
        Failure {
            code,
            message: message.into(),
            kind: None,
            reason: None,
            cause: None,
            is_printed: false,
        }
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

    pub fn already_printed(self) -> Failure {
        Failure { is_printed: true, ..self }
    }

    pub fn with_reason(self, reason: &'static str) -> Failure {
        Failure { reason: Some(reason), ..self }
    }

    /// Returns the stable code that `-o json` prints. `docs/reference/client.md` lists them.
    pub fn reason(&self) -> &'static str {
        self.reason.unwrap_or(match (self.kind, self.code) {
            (Some(ErrorKind::Invalid), _) | (None, code::USAGE) => "INVALID",
            (Some(ErrorKind::NotFound), _) | (None, code::NOT_FOUND) => "NOT_FOUND",
            (Some(ErrorKind::Denied), _) | (None, code::DENIED) => "DENIED",
            (Some(ErrorKind::Unavailable), _) | (None, code::UNREACHABLE) => "UNAVAILABLE",
            (Some(ErrorKind::Conflict), _) => "CONFLICT",
            (Some(ErrorKind::Overloaded), _) => "OVERLOADED",
            (Some(ErrorKind::Internal), _) => "INTERNAL",
            (None, code::INTERRUPTED) => "INTERRUPTED",
            (None, _) => "FAILED",
        })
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
        let reason = error.reason.filter(|it| !it.is_about_connection()).map(ErrorReason::as_str);
        Failure {
            kind: Some(error.kind),
            reason,
            cause: error.reason,
            ..Failure::new(code, error.message)
        }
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
