//! What clients, controllers and workers share: the API, its gRPC transport, job specs, file transfers and logging.
//!
//! This is an internal crate. Its API can change in any release.

#![allow(
    missing_debug_implementations,
    reason = "many types are public only for the other internal crates"
)]

pub mod api;
pub mod blob;
mod clock;
pub mod command_line;
pub mod dataset_contents;
pub mod doctor;
pub mod durable;
pub mod firewall;
pub mod last_error;
pub mod package;
pub mod proc;
pub mod prompt;
pub mod rpc;
pub mod spec;
mod task;
pub mod telemetry;
mod walk_dir;

pub use self::clock::wall_clock;
pub use self::task::{spawn, spawn_blocking};
pub use self::walk_dir::walk_dir;
