//! The version check of API calls. Protobuf skips unknown fields, so an older controller would ignore a newer option.
//!
//! `proto/request-levels.txt` gives each field of a request its [feature level](drigs_core::level). A client sends the request's
//! [`Requirement`] in a header, and a controller refuses a level above its own. The call goes to a path that releases below the floor lack.

use std::borrow::Cow;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::api::{ApiError, Call, ErrorKind, ErrorReason, Method, SubmitRequest, level};
use drigs_core::level::{FLOOR, FLOOR_RELEASE};

pub(super) const HEADER: &str = "drigs-needs";
/// Follows the method's name in the path of a call that has the [`HEADER`].
pub(super) const PATH_SUFFIX: &str = "Checked";

/// The newest field that a request uses, with its feature level. It is displayed as the value of [`HEADER`].
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{level} {field}")]
pub(super) struct Requirement {
    pub level: u32,
    field: Cow<'static, str>,
}

struct Field {
    number: u32,
    name: &'static str,
    /// Zero if the field needs no check.
    level: u32,
    /// The index of the field's type in `MESSAGES`, if that is a message.
    message: Option<usize>,
}

// Defines `MESSAGES`, and `request_of`, which returns an index into it.
include!(concat!(env!("OUT_DIR"), "/levels.rs"));

impl Requirement {
    pub fn of(method: Method, request: &[u8]) -> Requirement {
        let newest = newest_field(MESSAGES, request_of(method), request);
        let (level, field) = newest.map_or((FLOOR, "this version"), |it| (it.level, it.name));
        Requirement { level, field: field.into() }
    }

    pub fn parse(header: &[u8]) -> Result<Requirement, ApiError> {
        let parse = || {
            let (level, field) = str::from_utf8(header).ok()?.split_once(' ')?;
            Some(Requirement { level: level.parse().ok()?, field: field.to_owned().into() })
        };
        let invalid =
            || format!("the header `{HEADER}` must have a feature level and a field's name");
        parse().ok_or_else(|| ApiError::new(ErrorKind::Invalid, invalid()))
    }

    pub fn check(&self, supported: u32) -> Result<(), ApiError> {
        level::check(&format!("a request with `{}`", self.field), self.level, supported)
    }
}

/// Refuses a call without the [`HEADER`] that comes from a client below the floor. Only the previous release may leave the header out.
/// It gives each write a key, and has the header on the submissions that this function looks for.
pub(super) fn check_unmarked(call: &Call, has_key: bool) -> Result<(), ApiError> {
    let is_marked_since_floor = |request: &SubmitRequest| {
        request.spec.remote.is_some()
            || request.spec.batch.is_some()
            || request.spec.sweep.is_some()
    };
    let is_too_old = match call {
        Call::Submit { request } if is_marked_since_floor(request) => true,
        Call::SubmitBatch { requests } if requests.iter().any(is_marked_since_floor) => true,
        call => call.info().is_write() && !has_key,
    };
    if !is_too_old {
        return Ok(());
    }
    let message = format!(
        "this client is older than DRIGS {FLOOR_RELEASE}, which the controllers need: install their release on this machine"
    );
    Err(ApiError::new(ErrorKind::Conflict, message).with_reason(ErrorReason::UpgradeNeeded))
}

/// Of several fields with the highest level, returns an innermost one, whose name is closest to that of the user's option.
fn newest_field<'a>(all: &[&'a [Field]], message: usize, mut bytes: &[u8]) -> Option<&'a Field> {
    const OWN: &str = "this program has encoded the request";
    let mut newest = None;
    while !bytes.is_empty() {
        let (number, kind) = decode_key(&mut bytes).expect(OWN);
        let field = all[message].iter().find(|it| it.number == number).expect(OWN);
        let mut inner = None;
        if let (Some(message), WireType::LengthDelimited) = (field.message, kind) {
            let length = decode_varint(&mut bytes).expect(OWN) as usize;
            (inner, bytes) = (newest_field(all, message, &bytes[..length]), &bytes[length..]);
        } else {
            skip_field(kind, number, &mut bytes, DecodeContext::default()).expect(OWN);
        }
        newest = [newest, Some(field), inner].into_iter().flatten().max_by_key(|it| it.level);
    }
    newest.filter(|it| it.level > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_field_of_the_highest_level_decides() {
        let field = |number, name, level, message| Field { number, name, level, message };
        let outer = [field(1, "old", 0, None), field(2, "spec", 40, Some(1))];
        let inner =
            [field(1, "old", 0, None), field(2, "same", 40, None), field(3, "new", 41, None)];
        for (bytes, expected) in [
            (&b"\x08\x01"[..], None),
            (b"\x08\x01\x12\x02\x08\x01", Some("spec")),
            (b"\x12\x02\x10\x01", Some("same")),
            (b"\x12\x04\x18\x01\x10\x01\x08\x01", Some("new")),
        ] {
            assert_eq!(newest_field(&[&outer, &inner], 0, bytes).map(|it| it.name), expected);
        }
    }
}
