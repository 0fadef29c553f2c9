//! Jobs and their specs.

pub(super) mod batch;
pub(super) mod condition;
pub(super) mod directory;
pub mod exports;
pub(super) mod files;
pub(super) mod host_paths;
pub(super) mod job;
pub(super) mod key;
pub mod own_directory;
pub(super) mod packages;
pub mod path_pattern;
pub(super) mod project;
pub(super) mod readers;
pub(super) mod remote;
pub(super) mod sleep;
pub(super) mod spec;
pub mod submit_context;
pub(super) mod sweep;
pub mod tmp_disk;
pub(super) mod update;
