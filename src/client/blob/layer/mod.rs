//! A *layer* is a set of paths, each with its contents or deletion, time, mode, and the node that wrote it. Artifacts, output files and
//! snapshots are stored as layers. An upload is one without attributes, so that equal contents are one upload.

pub mod about;
mod items;
pub(super) mod trailer;
pub(super) mod v1;

pub use self::items::{Content, Extent, Item, Layer, LocalFile};
