//! Reads an attempt's output, for clients and for its result.

pub(crate) mod logs;
pub mod symptom;
pub(crate) mod tail;
