//! Every path of the `drigs` crate, by an explicit list. `tests/it/surface.txt` records the result.
//!
//! The client API is documented. The other items were public in a release, so they stay, but they are hidden.

pub mod api;
pub mod blob;
pub mod blocking;
pub mod cli;
pub mod controller;
pub mod model;
pub mod raft;
pub mod replay;
pub mod rest;
pub mod rpc;
pub mod scheduler;
pub mod spec;
pub mod state;
pub mod store;
pub mod telemetry;
pub mod worker;
