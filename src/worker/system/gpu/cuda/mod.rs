//! Uses the CUDA driver as a job would, always in a process of its own.

pub mod exercise;
pub mod library;
pub mod probe;
