//! The worker's identity, and its connection to the controllers.

pub mod credential;
pub mod identity;
#[allow(missing_debug_implementations, reason = "the module is not part of the interface")]
pub mod link;
