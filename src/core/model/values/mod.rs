//! Ids, quantities, index sets, ordering and text.

#[macro_use]
pub(super) mod encoding;

pub(super) mod id;
pub(super) mod index_set;
pub(super) mod ordered;
pub mod text;
pub(super) mod unit;
