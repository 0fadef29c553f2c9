//! Blob storage on the controllers' disks or in an S3 bucket. `docs/decisions/0041-blobs.md` explains why it is safe.
//!
//! From the bottom up: `backend` reads and writes objects; `repository` adds the `index`, limits and deletion; `node` owns this
//! controller's repositories; `quorum` spans the controllers; `verify` checks whole trees; `maintenance` repairs and collects
//! garbage; `service` authorizes and dispatches requests.

pub(super) mod backup;

mod backend;
mod config;
mod directory;
mod index;
mod maintenance;
mod membership;
mod metrics;
mod node;
mod peers;
mod quorum;
mod repository;
mod service;
mod verify;
mod walk;

#[cfg(test)]
mod tests;

pub use self::config::{StorageArgs, StorageConfig};
pub use self::metrics::StorageMetrics;
pub use self::service::Storage;
