//! Moves directories between disks, tar archives and the blob store.
//!
//! A *tree* is a snapshot of a directory, stored as content-addressed chunks; `format.rs` describes it. A job's files,
//! artifacts, checkpoints and logs are all trees.
//!
//! A transfer connects a source of entries (a directory, a tar archive or a tree) to a `Sink` (the same three). Sources and sinks
//! block, and access files with the rights of the calling thread. Uploads and downloads run them on a thread of their own,
//! connected to the store by bounded channels.

mod archive;
mod chunk_ref;
mod copy;
mod download;
mod entry;
mod error;
mod extract;
mod format;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod links;
mod live;
pub(crate) mod log;
mod pack;
mod stored;
mod thread;
mod tree;
mod upload;
mod walk;

pub(crate) use cap_std::fs::Dir;

pub(crate) use self::archive::{TarWriter, read_tar};
pub(crate) use self::copy::{Placement, Source, Sources};
pub(crate) use self::download::Download;
pub(crate) use self::entry::{Entry, Kind, Limits, Sink, Validator, copy_contents, relative_path};
pub(crate) use self::error::{Error, Result};
pub(crate) use self::extract::Extractor;
pub(crate) use self::links::{Root, link_target};
pub(crate) use self::live::serve_files;
pub(crate) use self::stored::{Artifact, StoredFiles, StoredFilter};
pub(crate) use self::thread::{blocking_reader, on_thread, run_with, written_stream};
pub(crate) use self::tree::Tree;
pub(crate) use self::upload::{Progress, append, upload};
pub(crate) use self::walk::{WalkOptions, Walked, Walker, open_dir, walk};
pub(crate) use self::{chunk_ref::Packed, format::Summary};

#[cfg(test)]
mod tests;
