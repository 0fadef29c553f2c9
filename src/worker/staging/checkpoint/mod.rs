//! `--checkpoint-sync`: uploads a job's newest complete checkpoint, and restores it for the next attempt.

mod formats;
mod manifest;
mod restore;
mod scan;
mod select;
mod upload;

pub use self::{restore::restore, upload::Uploader};
