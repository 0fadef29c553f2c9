//! DRIGS: a lightweight, highly available scheduler for GPU work.
//!
//! The replicated state is one value, [`state::State`], changed only by commands that every controller applies in log order.
//! Decisions are pure functions in [`scheduler`] and the two `reconcile` modules; the other modules do the I/O around them.
//! `docs/ARCHITECTURE.md` describes the design.

#[macro_use]
mod compat;

// The pure core: no I/O, clock, randomness or async. clippy.toml lists the disallowed calls.
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod model;
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod replay;
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod scheduler;
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod state;

// Modules that do I/O.
pub mod api;
pub mod blob;
pub mod blocking;
pub mod cli;
pub mod controller;
mod doctor;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod raft;
pub mod rest;
pub mod role;
pub mod rpc;
pub mod spec;
pub mod store;
pub mod telemetry;
pub mod worker;

deprecated_aliases! { blocking as hands }

/// Returns what `--version` prints after the program's name, such as `0.4.0 (feature level 14)`.
pub fn long_version() -> &'static str {
    static TEXT: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    let version = env!("CARGO_PKG_VERSION");
    TEXT.get_or_init(|| format!("{version} (feature level {})", state::FEATURE_LEVEL))
}
