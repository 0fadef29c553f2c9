//! Routing and handling of client calls.

pub(crate) mod attempts;
pub(crate) mod local;
pub(crate) mod replica;
pub(crate) mod router;
pub(crate) mod views;
