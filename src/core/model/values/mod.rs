//! Ids, quantities, index sets and text.

#[macro_use]
pub(super) mod encoding;

pub(super) mod id;
pub(super) mod index_set;
pub mod text;
pub(super) mod unit;
