//! The commands that show and control jobs and nodes: `squeue`, `sacct`, `sinfo`, `scontrol` and `scancel`.
//!
//! `jobs` and `cluster` fetch rows, `job_fields` and `node_fields` list the fields of a row, and `format` prints the fields.
//! `json` prints whole rows.

mod args;
mod cluster;
mod format;
mod job_fields;
mod jobs;
mod json;
mod node_fields;
pub mod sacct;
pub mod scancel;
pub mod scontrol;
mod show;
pub mod sinfo;
pub mod squeue;
mod state;
mod units;
