//! The shim's end of the standard streams that an attempt [relays](crate::data::relay) to `drigs run`.

pub mod input;
pub mod spool;
