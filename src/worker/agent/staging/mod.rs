//! Moves job data between the cluster's file store and this worker. Each attempt has one background task at a time: a download
//! before it starts, and then an upload. The attempt's result is not reported until its artifacts are stored.

mod artifact_copy;
mod artifacts;
mod cache;
mod capture;
mod client;
mod datasets;
mod download;
mod draft;
mod failure;
pub mod files_stream;
mod fills;
mod gang;
mod glob;
mod log;
mod mount_lookups;
mod output;
mod package_lists;
pub mod path_check;
mod plan;
mod project_path;
mod restore;
mod saves;
mod snapshots;
mod space;
mod transfers;
mod upload;
pub mod user;

pub use self::{
    artifact_copy::ARCHIVE as CAPTURED_ARTIFACTS,
    cache::Cache,
    client::Connection,
    download::Staged,
    draft::Draft,
    failure::Failure,
    output::OutputService,
    plan::{Plan, host_path, logs_of, needs_staging},
    snapshots::location::sweep as sweep_checkpoints,
    transfers::{Event, Transfers},
};

#[cfg(test)]
mod tests;
