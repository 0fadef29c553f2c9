//! The *trailer* of a tree holds DRIGS's own data about it, such as the [manifest](super::output::Manifest) of output files.
//!
//! It is the tree's last two entries. Both are files named [`NAME`], and the first is empty. No directory has two files of one name, so
//! nothing that a job writes can be taken for a trailer. [`Tree::entries`](super::Tree::entries) does not list it.
//!
//! Release 0.7.0 stored a manifest as a single last entry of that name. So a tree that would end in such a file of a job gets an empty
//! trailer.

use super::entry::{Entry, Kind, Sink};
use super::error::Result;

const NAME: &str = ".drigs-output.json";

/// Adds a trailer. Nothing may be added afterwards.
pub fn write(contents: &[u8], sink: &mut dyn Sink) -> Result<()> {
    [&[], contents].into_iter().try_for_each(|mut contents: &[u8]| {
        let kind = Kind::File { size: contents.len() as u64, executable: false };
        sink.add(&Entry { path: NAME.into(), kind }, &mut contents)
    })
}

/// Whether `entry` is a file with the trailer's name.
pub fn has_name(entry: &Entry) -> bool {
    entry.path.as_os_str() == NAME && matches!(entry.kind, Kind::File { .. })
}
