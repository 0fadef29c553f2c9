//! Blob storage: keeps job files, artifacts, checkpoints and logs as content-addressed chunks, on the controllers' disks or in an
//! S3 bucket. `docs/internals/decisions/0041-blobs.md` explains why it is safe.
//!
//! The main modules, lowest layer first:
//! - `backend` reads and writes chunks as files or S3 objects, several in a `pack`.
//! - `repository` adds an in-memory `index` of the chunks, space limits and deletion.
//! - `node` owns this controller's repositories.
//! - `quorum` reads and writes chunks across the controllers.
//! - `verify` checks that all chunks of an uploaded directory are stored.
//! - `maintenance` restores missing chunks and collects garbage.
//! - `service` authorizes and dispatches requests.

pub(super) mod backup;

mod backend;
mod boards;
mod config;
mod dataset_contents;
mod directory;
mod grants;
mod index;
mod late;
mod listings;
mod maintenance;
mod membership;
mod metrics;
mod node;
mod pack;
mod packages;
mod peers;
mod private_files;
mod quorum;
mod refusals;
mod repository;
mod search;
mod service;
mod shared_datasets;
mod uploaded_paths;
mod verify;
mod walk;

#[cfg(test)]
mod tests;

pub use self::config::{StorageArgs, StorageConfig};
pub use self::metrics::StorageMetrics;
pub use self::service::Storage;
