//! Uses the CUDA driver as a job would, always in a process of its own.

mod checks;
pub mod exercise;
mod library;
pub mod probe;

pub use self::checks::Checks;
