//! The pure core of DRIGS: no I/O, clock, randomness or async. `clippy.toml` lists the disallowed calls.
//!
//! The replicated state is one value, [`state::State`], changed only by commands that every controller applies in log order.
//! [`scheduler`] decides where tasks run.
//!
//! This is an internal crate. Its API can change in any release.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod autopilot;
pub mod level;
pub mod model;
pub mod replay;
pub mod scheduler;
pub mod state;

/// Returns what `--version` prints after the program's name, such as `0.4.0 (feature level 14)`.
pub fn long_version() -> &'static str {
    static TEXT: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    let version = env!("CARGO_PKG_VERSION");
    TEXT.get_or_init(|| format!("{version} (feature level {})", level::FEATURE_LEVEL))
}
