//! Every path of the `drigs` crate, by an explicit list. `tests/it/surface.txt` records the result.
//!
//! The client API is documented. The other items were public in a release, so they stay, but they are hidden.

pub mod api;
#[doc(hidden)]
pub mod blob;
#[doc(hidden)]
pub mod blocking;
#[doc(hidden)]
pub mod cli;
#[doc(hidden)]
pub mod controller;
pub mod model;
#[doc(hidden)]
pub mod raft;
#[doc(hidden)]
pub mod replay;
#[doc(hidden)]
pub mod rest;
pub mod rpc;
#[doc(hidden)]
pub mod scheduler;
pub mod spec;
#[doc(hidden)]
pub mod state;
#[doc(hidden)]
pub mod store;
#[doc(hidden)]
pub mod telemetry;
#[doc(hidden)]
pub mod worker;
