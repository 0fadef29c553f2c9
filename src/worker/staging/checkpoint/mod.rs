//! `--checkpoint-sync`: uploads snapshots of a job's checkpoint directory, and restores the last one for the next attempt.

mod budget;
mod location;
mod manifest;
mod restore;
mod select;
mod send;
mod upload;

pub use self::{
    location::{Setup, TaskDir, sweep},
    restore::{Enter, restore},
    upload::Uploader,
};
