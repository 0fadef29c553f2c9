//! Validators for decoded protobuf fields, used in the `where` clauses of the conversion macros. Each takes a value and its field
//! name, and returns the value to keep or an error.

use std::{fmt::Display, ops::RangeBounds};

use super::wire::{Malformed, invalid};

pub type Checked<T> = Result<T, Malformed>;

/// Maximum length of user, worker and GPU names and of idempotency keys, which are all stored in the state.
const MAX_NAME_BYTES: usize = 256;

/// Rejects zero or an empty value, which is how protobuf represents an omitted field.
pub fn is_set<T: Default + PartialEq>(value: T, field: &'static str) -> Checked<T> {
    if value == T::default() { Err(Malformed::Missing(field)) } else { Ok(value) }
}

/// Rejects an empty name, which is how protobuf represents an omitted string field.
pub fn has_text<T: Display>(value: T, field: &'static str) -> Checked<T> {
    is_set(value.to_string(), field).map(|_| value)
}

/// Rejects long text, and control characters, which could forge lines in tables and logs.
pub fn printable(text: &str, field: &'static str) -> Checked<()> {
    if text.len() > MAX_NAME_BYTES {
        invalid(field, "longer than 256 bytes")
    } else if text.contains(char::is_control) {
        invalid(field, "not allowed to contain control characters")
    } else {
        Ok(())
    }
}

/// Requires a name that is not empty and is [`printable`].
pub fn valid_name<T: Display>(name: T, field: &'static str) -> Checked<T> {
    printable(&is_set(name.to_string(), field)?, field).map(|()| name)
}

/// Returns a validator that rejects values outside `range`, with `problem` as the error text.
pub fn within<T: PartialOrd>(
    range: impl RangeBounds<T>,
    problem: &'static str,
) -> impl Fn(T, &'static str) -> Checked<T> {
    move |value, field| if range.contains(&value) { Ok(value) } else { invalid(field, problem) }
}

pub fn valid_weight(weight: u32, field: &'static str) -> Checked<u32> {
    within(1..=1_000_000, "not within 1 to 1,000,000")(weight, field)
}
