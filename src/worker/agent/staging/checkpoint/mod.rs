//! `--checkpoint-sync`: uploads snapshots of a job's checkpoint directory, and restores the last one for the next attempt.

mod budget;
mod busy;
mod capture;
mod changes;
mod gang;
mod given;
mod location;
mod manifest;
mod outputs;
mod restore;
mod scan;
mod select;
mod send;
mod source;
mod upload;
mod verdict;

pub use self::{
    gang::{LiveCopy, Observer, Ownership, store_artifacts as store_gang_artifacts},
    location::{Setup, TaskDir, sweep},
    manifest::origin_of,
    outputs::{Output, restore as restore_outputs},
    restore::{Enter, restore},
    upload::Uploader,
};
