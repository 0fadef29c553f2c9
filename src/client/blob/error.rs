//! Errors of file transfers.

use std::{io, path::Path};

use crate::api::{ApiError, ErrorKind};

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Store(#[from] ApiError),
    #[error("{0}")]
    NotFound(String),
    /// The input has an unsafe path, exceeds a limit or is malformed.
    #[error("{0}")]
    Refused(String),
    #[error("the stored data is corrupt: {0}; upload it again, or restore it from a backup")]
    Corrupt(String),
    /// The file at this path changed while it was read.
    #[error("`{0}` changed while it was read; retry when nothing is writing to it")]
    Changed(String),
    #[error("{context}: {source}")]
    Io { context: String, source: io::Error },
    #[error("the transfer was cancelled")]
    Cancelled,
}

impl Error {
    /// Whether the store was unreachable or overloaded, so that a retry may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self, Error::Store(error) if error.is_transient())
    }

    /// Wraps an I/O error with a context message. If the I/O error itself wraps a file transfer error, returns that error
    /// unchanged.
    pub fn io(context: impl Into<String>, source: io::Error) -> Error {
        source.downcast().unwrap_or_else(|source| Error::Io { context: context.into(), source })
    }

    pub fn reading(path: &Path, source: io::Error) -> Error {
        Error::io(format!("cannot read `{}`", path.display()), source)
    }

    pub fn writing(path: &Path, source: io::Error) -> Error {
        Error::io(format!("cannot write `{}`", path.display()), source)
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> ApiError {
        let kind = match error {
            Error::Store(error) => return error,
            Error::NotFound(_) => ErrorKind::NotFound,
            Error::Refused(_) => ErrorKind::Invalid,
            Error::Changed(_) => ErrorKind::Conflict,
            Error::Corrupt(_) | Error::Io { .. } | Error::Cancelled => ErrorKind::Internal,
        };
        ApiError::new(kind, error.to_string())
    }
}
