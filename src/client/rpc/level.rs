//! The version check of API calls. Protobuf skips unknown fields, so an older controller would ignore a newer option.
//!
//! `proto/request-levels.txt` gives each field of a request its [feature level](drigs_core::level). A request with a field that some
//! release would skip is a *checked call*: it goes to another path, with its [`Requirement`] in a header, and a controller refuses a
//! level above its own. Releases up to 0.6.0 lack that path, so the client then compares the level that their cluster reports.

use std::borrow::Cow;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::api::{ApiError, ErrorKind, Method, level};

pub(super) const HEADER: &str = "drigs-needs";
/// Follows the method's name in the path of a checked call.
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
    /// Returns `None` if every controller that has `method` can honour the encoded `request`.
    pub fn of(method: Method, request: &[u8]) -> Option<Requirement> {
        let newest = newest_field(request_of(method), request)?;
        Some(Requirement { level: newest.level, field: newest.name.into() })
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

/// Of several fields with the highest level, returns an innermost one, whose name is closest to that of the user's option.
fn newest_field(message: usize, mut bytes: &[u8]) -> Option<&'static Field> {
    const OWN: &str = "this program has encoded the request";
    let mut newest = None;
    while !bytes.is_empty() {
        let (number, kind) = decode_key(&mut bytes).expect(OWN);
        let field = MESSAGES[message].iter().find(|it| it.number == number).expect(OWN);
        let mut inner = None;
        if let (Some(message), WireType::LengthDelimited) = (field.message, kind) {
            let length = decode_varint(&mut bytes).expect(OWN) as usize;
            (inner, bytes) = (newest_field(message, &bytes[..length]), &bytes[length..]);
        } else {
            skip_field(kind, number, &mut bytes, DecodeContext::default()).expect(OWN);
        }
        newest = [newest, Some(field), inner].into_iter().flatten().max_by_key(|it| it.level);
    }
    newest.filter(|it| it.level > 0)
}
