//! Converts API errors to and from gRPC statuses and protobuf messages.

use std::{fmt, io};

use tonic::{Code, Status, metadata::MetadataValue};

use crate::api::{ApiError, ErrorKind, ErrorReason, Position};
use crate::rpc::{
    convert::wire::{Malformed, Wire},
    proto,
};
use drigs_core::level::FLOOR_RELEASE;

/// Header that marks an error as coming from a controller. The status code alone cannot show that, because gRPC libraries use the
/// same codes for broken connections.
const KIND_HEADER: &str = "drigs-error";
/// Header with the error's [`ErrorReason`], or `NONE`.
const REASON_HEADER: &str = "drigs-reason";
/// Name of the gRPC header that gives the Raft log position of a failed request. It is set only if the request was committed to the
/// log and the state machine then rejected it. The value holds the log entry's index, its term and the leader's ID.
const POSITION_HEADER: &str = "drigs-at";
/// Header with the retry delay in milliseconds, as read by gRPC's built-in retries (gRFC A6).
const PUSHBACK_HEADER: &str = "grpc-retry-pushback-ms";
const RETRY_DELAY_MS: &str = "1000";
/// Maximum length of an error message. gRPC sends errors in HTTP headers, whose size is limited.
const MAX_MESSAGE_BYTES: usize = 2048;

/// The cause of a failed gRPC call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The controller returned an error.
    Answered(ApiError),
    /// The connection failed. The request may or may not have been applied.
    Broken(String),
}

pub(crate) fn to_status(error: &ApiError) -> Status {
    let mut status = Status::new(code(error.kind), truncate(&error.message));
    let kind = proto::ErrorKind::try_from(error.kind.to_proto()).unwrap_or_default().as_str_name();
    status.metadata_mut().insert(KIND_HEADER, MetadataValue::from_static(kind));
    let reason = error.reason.map_or("NONE", ErrorReason::as_str);
    status.metadata_mut().insert(REASON_HEADER, MetadataValue::from_static(reason));
    if error.kind == ErrorKind::Overloaded {
        status.metadata_mut().insert(PUSHBACK_HEADER, MetadataValue::from_static(RETRY_DELAY_MS));
    }
    if let Some(Position { index, term, node }) = error.at {
        let at = format!("{index} {term} {node}").parse().expect("digits are valid in a header");
        status.metadata_mut().insert(POSITION_HEADER, at);
    }
    status
}

pub(crate) fn from_status(status: &Status) -> Failure {
    let error = |kind, message: &str| Failure::Answered(ApiError::new(kind, message));
    if let Some(kind) = marked_kind(status) {
        let message = status.message();
        let code = status.metadata().get(REASON_HEADER);
        let reason =
            code.and_then(|code| ErrorReason::ALL.into_iter().find(|it| code == it.as_str()));
        let error = ApiError::new(kind, message);
        return Failure::Answered(ApiError { at: position(status), reason, ..error });
    }
    match status.code() {
        // tonic reports an oversized message with this code, at either end.
        Code::OutOfRange => error(ErrorKind::Invalid, &reword_size_error(status.message())),
        Code::Unimplemented => error(
            ErrorKind::Invalid,
            &format!(
                "the server does not support this call: check that the address is a DRIGS controller, and upgrade the controllers. Upgrade those from before {FLOOR_RELEASE} to that release first, with its client; or stop them all, and replace their program"
            ),
        ),
        Code::Unauthenticated | Code::PermissionDenied => {
            error(ErrorKind::Denied, status.message())
        }
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::InvalidArgument
        | Code::DeadlineExceeded
        | Code::NotFound
        | Code::AlreadyExists
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => Failure::Broken(root_cause(status)),
    }
}

fn code(kind: ErrorKind) -> Code {
    match kind {
        ErrorKind::Invalid => Code::InvalidArgument,
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::Conflict => Code::FailedPrecondition,
        ErrorKind::Denied => Code::PermissionDenied,
        ErrorKind::Unavailable => Code::Unavailable,
        ErrorKind::Overloaded => Code::ResourceExhausted,
        ErrorKind::Internal => Code::Internal,
    }
}

fn marked_kind(status: &Status) -> Option<ErrorKind> {
    let name = status.metadata().get(KIND_HEADER)?.to_str().ok()?;
    ErrorKind::from_proto(proto::ErrorKind::from_str_name(name)?.into(), KIND_HEADER).ok()
}

fn position(status: &Status) -> Option<Position> {
    let text = status.metadata().get(POSITION_HEADER)?.to_str().ok()?;
    let mut numbers = text.split(' ').map(|number| number.parse().ok());
    let mut next = || numbers.next().flatten();
    Some(Position { index: next()?, term: next()?, node: next()? })
}

fn truncate(message: &str) -> String {
    if message.len() <= MAX_MESSAGE_BYTES {
        return message.to_owned();
    }
    let end = (0..=MAX_MESSAGE_BYTES).rev().find(|end| message.is_char_boundary(*end)).unwrap_or(0);
    format!("{}…", &message[..end])
}

pub(crate) fn too_large(length: impl fmt::Display, limit: impl fmt::Display) -> String {
    format!("the message is {length} bytes; the limit is {limit} bytes")
}

/// Turns tonic's error about an oversized gRPC message into a message for users, with the same size and limit. The input looks
/// like `Error, decoded message length too large: found 17 bytes, the limit is: 16 bytes`.
fn reword_size_error(message: &str) -> String {
    let numbers: Vec<&str> =
        message.split(|c: char| !c.is_ascii_digit()).filter(|digits| !digits.is_empty()).collect();
    match numbers[..] {
        [length, limit] => too_large(length, limit),
        _ => message.to_owned(),
    }
}

/// Returns the innermost error, such as "connection refused" instead of "transport error".
pub fn root_cause(status: &Status) -> String {
    let mut cause: &dyn std::error::Error = status;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    if let Some(error) = cause.downcast_ref::<io::Error>()
        && error.raw_os_error().is_some()
    {
        return error.kind().to_string();
    }
    match cause.downcast_ref::<Status>() {
        Some(status) => status.message().to_owned(),
        None => cause.to_string(),
    }
}

impl From<Malformed> for ApiError {
    fn from(malformed: Malformed) -> Self {
        ApiError::new(ErrorKind::Invalid, malformed.to_string())
    }
}

enumeration!(ErrorKind { Invalid, NotFound, Conflict, Denied, Unavailable, Overloaded, Internal });
convert!(
    ApiError,
    proto::Failure,
    |error| proto::Failure { kind: error.kind.to_proto(), message: error.message.clone() },
    |failure, _| Ok(ApiError::new(
        Wire::from_proto(failure.kind, "failure.kind")?,
        failure.message
    ))
);

#[cfg(test)]
mod tests {
    use super::*;

    fn received(status: &Status) -> ApiError {
        let Failure::Answered(error) = from_status(status) else { panic!("{status}") };
        error
    }

    #[test]
    fn a_reason_does_not_depend_on_the_message() {
        for reason in ErrorReason::ALL.map(Some).into_iter().chain([None]) {
            let message = "the job `storage is full` has finished";
            let error = ApiError { reason, ..ApiError::new(ErrorKind::Conflict, message) };
            assert_eq!(received(&to_status(&error)), error);
        }
    }
}
