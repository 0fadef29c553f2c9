//! Makes the directories of an attempt from [layers](drigs_client::blob::Layer), or takes over that of an earlier one.

pub mod continuation;
pub mod inputs;
pub mod large_files;
pub mod lenders;
pub mod local_outputs;
pub mod reclaim;
pub mod snapshot;
pub mod source;
pub mod takeover;
pub mod upload;
pub mod write;
