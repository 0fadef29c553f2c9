//! Moves job data between the cluster's file store and this worker. Each attempt has one background task at a time: a download
//! before it starts, and then an upload. The attempt's result is not reported until its artifacts are stored.

mod artifacts;
mod cache;
mod capture;
mod checkpoint;
mod client;
mod continuation;
mod datasets;
mod download;
mod draft;
mod failure;
pub mod files_stream;
mod fills;
mod glob;
mod inputs;
mod large_files;
mod log;
mod merge;
mod output;
mod package_lists;
pub mod path_check;
mod plan;
mod space;
mod transfers;
mod upload;
pub mod user;

pub use self::{
    cache::Cache,
    capture::ARCHIVE as CAPTURED_ARTIFACTS,
    checkpoint::sweep as sweep_checkpoints,
    client::Connection,
    download::Staged,
    draft::Draft,
    failure::Failure,
    output::OutputService,
    plan::{Plan, host_path, logs_of, needs_staging},
    transfers::{Event, Transfers},
};
