//! Integers in JSON request bodies.

use serde::{Deserialize, Deserializer, de::Error as _};

/// Deserializes a non-negative integer. Accepts `3.0`, because JSON has only one number type.
fn integer<'de, D: Deserializer<'de>, N: TryFrom<u64>>(from: D) -> Result<N, D::Error> {
    let number = serde_json::Number::deserialize(from)?.as_f64().unwrap_or(f64::NAN);
    let integer =
        (number.fract() == 0.0 && (0.0..=9e15).contains(&number)).then_some(number as u64);
    let fitting = integer.and_then(|integer| N::try_from(integer).ok());
    fitting.ok_or_else(|| {
        D::Error::custom(format!(
            "{number} is negative, fractional or too large; expected a whole number of 0 or more"
        ))
    })
}

/// A `u32` that also deserializes from a JSON number such as `3.0`.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Integer(#[serde(deserialize_with = "integer")] pub u32);
