//! The rules for *when* to take a snapshot. They use names and formats, and never decide what a snapshot has.

pub mod level;
pub mod signs;
pub mod watch;
