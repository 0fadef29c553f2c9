//! Moves directories between disks, tar archives and the blob store.
//!
//! A *tree* is a snapshot of a directory, stored as content-addressed chunks; `format.rs` describes it. A job's files,
//! artifacts, checkpoints and logs are all trees. A [`Layer`] is a tree that also has attributes and deletions.
//!
//! A transfer connects a source of entries (a directory, a tar archive or a tree) to a `Sink` (the same three). Sources and sinks
//! block, and access files with the rights of the calling thread. Uploads and downloads run them on a thread of their own,
//! connected to the store by bounded channels.

mod archive;
mod chunk_ref;
mod copy;
mod download;
pub mod edits;
mod entry;
mod error;
mod extract;
mod format;
#[cfg(any(test, feature = "testing", fuzzing))]
pub mod fuzz;
mod layer;
mod links;
mod live;
mod local_edits;
pub mod log;
mod pack;
mod sink;
mod snapshot;
mod stat_cache;
mod stored;
mod thread;
mod times;
mod tree;
mod upload;
mod walk;
pub mod writers;

pub use cap_std::fs::Dir;

pub use self::archive::{TarWriter, read_tar, read_tar_with_times};
pub use self::copy::{Placement, Source, Sources};
pub use self::download::Download;
pub use self::entry::{
    Attributes, Description, Entry, Kind, Limits, Sink, Validator, copy_contents, relative_path,
    unix_nanos,
};
pub use self::error::{Error, Result};
pub use self::extract::Extractor;
pub use self::layer::{
    Content, Extent, Item, Layer, LocalFile,
    about::{About, Location, Origin},
};
pub use self::links::{Root, link_target};
pub use self::live::{Omissions, serve_files};
pub use self::local_edits::{CopiedUpload, Upload};
pub use self::snapshot::{
    SNAPSHOT_ARTIFACTS, SNAPSHOT_MANIFEST, SNAPSHOT_OTHER, SNAPSHOT_RESULTS, checkpoint_path,
    snapshot_path,
};
pub use self::stat_cache::{Stamp, Stamped, StatCache};
pub(crate) use self::stored::list_all;
pub use self::stored::{Artifact, StoredFiles, StoredFilter};
pub use self::thread::{blocking_reader, on_thread, run_with, written_stream};
pub use self::times::FileTimes;
pub use self::tree::{Subset, Tree};
pub use self::upload::{Progress, append, upload};
pub use self::walk::{WalkOptions, Walked, Walker, open_dir, walk};
pub use self::{chunk_ref::ChunkRef, format::Summary};

#[cfg(test)]
mod tests;
