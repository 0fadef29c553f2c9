//! `--checkpoint-sync` and `--resumable`: takes snapshots of a job's directory while it runs, and after its end.

mod last;
pub mod link;
pub mod location;
mod node;
mod ration;
mod round;
pub mod scanner;
pub mod uploader;
