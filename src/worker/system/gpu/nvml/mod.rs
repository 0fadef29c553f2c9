//! Monitors NVIDIA GPUs through NVML, in killable helper processes, so that no other code waits for the driver.

mod client;
mod files;
mod foreign;
mod health;
mod health_file;
pub(crate) mod helper;
mod links;
mod owner;
pub(crate) mod raw;
mod reader;
pub(crate) mod snapshot;
mod usage;
mod watcher;
mod xid;

pub use self::helper::run_if_asked;
pub(crate) use self::watcher::{Driver, Watcher};

#[cfg(test)]
mod tests;
