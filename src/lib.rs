//! The entry points that the programs in `src/bin` share. This crate is internal, and is empty on systems other than Linux.

#![cfg(target_os = "linux")]

#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod role;
