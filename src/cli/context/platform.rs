//! The kind of machine that the client runs on. `python/drigs/laptop.py` decides the same.

use std::env;

use crate::Failure;
use drigs_client::spec::{InputError, Span};

/// The error for `--export ALL` on a laptop.
pub const NO_EXPORT_ALL: &str =
    "ALL would send this laptop's PATH and other paths; name the variables that the job needs";
/// The variable that makes a Linux machine count as a laptop.
const LAPTOP: &str = "DRIGS_LAPTOP";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Platform {
    /// A Linux machine, whose directories and Python environments the workers may have too.
    Linux,
    /// A machine whose paths mean nothing on a worker.
    Laptop,
}

impl Platform {
    /// # Errors
    /// `DRIGS_LAPTOP` has an invalid value.
    pub fn current() -> Result<Platform, InputError> {
        Platform::of(env::consts::OS, &env::var_os(LAPTOP).unwrap_or_default().to_string_lossy())
    }

    fn of(system: &str, setting: &str) -> Result<Platform, InputError> {
        match setting {
            "" | "0" | "false" if system == "linux" => Ok(Platform::Linux),
            "" | "0" | "false" | "1" | "true" => Ok(Platform::Laptop),
            _ => Err(Span::new(LAPTOP).error(format!("`{setting}` is invalid; use 1 or 0"))),
        }
    }
}

/// Fails with `message` on other systems than Linux.
pub fn require_linux(message: &str) -> Result<(), Failure> {
    if cfg!(target_os = "linux") { Ok(()) } else { Err(Failure::usage(message)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_linux_can_share_paths_with_workers() {
        assert_eq!(Platform::of("linux", ""), Ok(Platform::Linux));
        assert_eq!(Platform::of("linux", "1"), Ok(Platform::Laptop));
        assert_eq!(Platform::of("macos", ""), Ok(Platform::Laptop));
        assert_eq!(Platform::of("macos", "0"), Ok(Platform::Laptop));
        assert!(Platform::of("linux", "mac").is_err());
    }
}
