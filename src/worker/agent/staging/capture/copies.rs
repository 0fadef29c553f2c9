//! Fixes the contents of a layer's files before its upload begins, so that the job may delete or rewrite them meanwhile.
//!
//! The files that the upload must read are copied into the *spool*, a file without a name, while that takes at most half of the free
//! space. `copy_file_range` makes those copies reflinks where it can. The other files are kept open, and checked after they are read.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, ErrorKind, Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use rustix::fs::{SeekFrom as Find, fstat, seek};

use super::look::Look;
use crate::data::checkpoint_dir::listing::{Listing, Version};
use crate::system::space::Space;
use drigs_client::blob::{
    self, About, Description, Entry, Kind, Sink, Stamp, Stamped, StatCache, writers::Access,
};
use drigs_core::model::Sort as _;

/// A file of this size is *large*.
pub const LARGE: u64 = 1 << 20;
/// A copy that starts at a multiple of the block size can share the blocks of its original.
const BLOCK: u64 = 4096;
/// Maximum number of files without a copy that are kept open, so that they survive their deletion.
const MAX_OPEN: usize = 64;

#[derive(Default)]
pub struct Capture {
    /// The chunks of the last layer, whose files need not be read.
    pub known: Arc<StatCache>,
    /// The paths that the layer leaves out, with all below them.
    pub omitted: BTreeSet<PathBuf>,
    /// The versions that it leaves out.
    pub obsolete: Listing,
    spool: Option<File>,
    /// The end of the last copy, and the bytes that the spool may still take.
    end: u64,
    room: u64,
    copies: BTreeMap<PathBuf, Copy>,
}

struct Copy {
    version: Version,
    /// Whether it is valid for as long as the file has this version.
    is_settled: bool,
    is_appended: bool,
    /// The offset in the spool, or else the file if it is open.
    place: Result<u64, Option<File>>,
}

impl Capture {
    /// Without a spool in `dir`, the upload reads the files themselves.
    pub fn with_spool(dir: &Path) -> Capture {
        Capture {
            spool: tempfile::tempfile_in(dir).ok(),
            room: Space::spare_bytes(dir) / 2,
            ..Capture::default()
        }
    }

    /// Copies the files of `look` that have no valid copy. Before the *instant*, it skips those that are changing. At the instant, it
    /// leaves the large files that only grow to [`copy_appended`](Self::copy_appended).
    pub fn update(&mut self, look: &Look, is_instant: bool) -> blob::Result<()> {
        let lacks = self.known.lacks(&self.stamped(look));
        let needed = self.items(look).zip(lacks).filter(|((_, it), lacks)| *lacks && it.is_file());
        let mut needed = Vec::from_iter(needed.map(|it| it.0));
        self.copies.retain(|path, it| {
            it.is_settled
                && it.place.is_ok()
                && look.listing.get(path) == Some(&it.version)
                && look.access(&it.version).is_none()
        });
        needed.retain(|(path, it)| {
            !self.copies.contains_key(*path) && (is_instant || look.access(it).is_none())
        });
        needed.order_by_key(|it| it.1.size);
        for (left, (path, version)) in (0..needed.len()).rev().zip(needed) {
            let is_appended = look.access(version) == Some(Access::Appended);
            let copied = look.open(path).and_then(|file| {
                let place = if is_appended && version.size >= LARGE {
                    None
                } else {
                    self.copy(&file, version.size)
                };
                check(&file, version, is_appended, look, path)?;
                Ok(place.ok_or((left < MAX_OPEN).then_some(file)))
            });
            match copied {
                Ok(place) => {
                    let copy = Copy {
                        version: version.clone(),
                        is_settled: version.is_settled(look.at),
                        is_appended,
                        place,
                    };
                    self.copies.insert(path.clone(), copy);
                }
                Err(error) if is_instant => return Err(failure(path, error)),
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Copies the beginning that the large, growing files had at the instant.
    pub fn copy_appended(&mut self) {
        let mut copies = std::mem::take(&mut self.copies);
        for it in copies.values_mut().filter(|it| it.is_appended) {
            if let Err(Some(file)) = &it.place
                && let Some(offset) = self.copy(file, it.version.size)
            {
                it.place = Ok(offset);
            }
        }
        self.copies = copies;
    }

    /// Returns the files that had no room in the spool, and must not change before the upload has read them.
    pub fn in_place(&self) -> impl Iterator<Item = &Version> {
        self.copies.values().filter(|it| it.place.is_err() && !it.is_appended).map(|it| &it.version)
    }

    /// Adds the files of `look` to `sink`, after `edit` has seen each. Returns the next value of [`known`](Self::known).
    pub fn send(
        &self,
        look: &Look,
        about: About,
        edit: &dyn Fn(&mut Entry),
        sink: &mut dyn Sink,
    ) -> blob::Result<StatCache> {
        let (mut all, mut description) =
            (self.stamped(look), Description { about, ..Description::default() });
        all.retain_mut(|Stamped { entry, .. }| {
            entry.attributes.iter_mut().for_each(|it| it.node = description.about.node);
            edit(entry);
            let Kind::Symlink { target } = &mut entry.kind else { return true };
            let (top, path) = look.locate(&entry.path).expect("it was listed");
            // `drigs cp` and `--input` get a relative link, or none.
            let real = std::mem::replace(target, top.relative_target(path, target));
            let is_listed = Entry::new(path, Kind::Symlink { target: target.clone() })
                .link_destination()
                .is_ok();
            if !is_listed || real != *target {
                description.links.push((entry.path.clone().into(), real.into(), entry.attributes));
            }
            is_listed
        });
        let deleted =
            look.listing.iter().filter(|(path, it)| !it.is_file() && it.entry(path).is_none());
        description.deleted = deleted.map(|it| it.0.into()).collect();
        let next = self
            .known
            .add_files(&all, sink, &mut |index, sink| self.add(look, &all[index].entry, sink))?;
        sink.describe(description);
        Ok(next)
    }

    fn add(&self, look: &Look, entry: &Entry, sink: &mut dyn Sink) -> blob::Result<()> {
        let (path, copy) = (&entry.path, self.copies.get(&entry.path));
        let failed = |error| failure(path, error);
        let mut file = match (copy.map(|it| &it.place), self.spool.as_ref()) {
            _ if entry.size() == 0 => return sink.add(entry, &mut io::empty()),
            (Some(Ok(offset)), Some(mut spool)) => {
                spool.seek(SeekFrom::Start(*offset)).map_err(failed)?;
                return sink.add(entry, &mut spool);
            }
            (Some(Err(Some(file))), _) => file.try_clone().map_err(failed)?,
            _ => look.open(path).map_err(failed)?,
        };
        file.rewind().map_err(failed)?;
        sink.add(entry, &mut file)?;
        check(&file, &look.listing[path], copy.is_some_and(|it| it.is_appended), look, path)
            .map_err(failed)
    }

    fn items<'a>(&self, look: &'a Look) -> impl Iterator<Item = (&'a PathBuf, &'a Version)> {
        look.listing.iter().filter(|(path, it)| {
            let is_omitted =
                !self.omitted.is_empty() && path.ancestors().any(|it| self.omitted.contains(it));
            (it.is_file() || it.is_dir() || it.target.is_some())
                && !path.as_os_str().is_empty()
                && !is_omitted
                && self.obsolete.get(*path) != Some(it)
        })
    }

    fn stamped(&self, look: &Look) -> Vec<Stamped> {
        let now = UNIX_EPOCH + Duration::from_nanos(look.at.unsigned_abs());
        let stamp = |it: &Version| match it.is_file() {
            true => {
                Some(it.stamp()).filter(|stamp| stamp.is_settled(now) && look.access(it).is_none())
            }
            false => Some(Stamp::EMPTY),
        };
        self.items(look)
            .filter_map(|(path, it)| Some(Stamped { entry: it.entry(path)?, stamp: stamp(it) }))
            .collect()
    }

    /// Appends the first `size` bytes of `file` to the spool, with their holes. Returns their offset, unless there is no room.
    fn copy(&mut self, mut file: &File, size: u64) -> Option<u64> {
        let mut spool = self.spool.as_ref()?;
        let start = if size < LARGE { self.end } else { self.end.next_multiple_of(BLOCK) };
        let used = if size < LARGE {
            size
        } else {
            size.min(fstat(file).ok()?.st_blocks.unsigned_abs() * 512)
        };
        (self.room, self.end) = (self.room.checked_sub(used)?, start + size);
        let mut from = 0;
        while from < size {
            let mut to = size;
            if used < size {
                from = match seek(file, Find::Data(from)) {
                    Err(rustix::io::Errno::NXIO) => size,
                    found => found.ok()?.min(size),
                };
                to = seek(file, Find::Hole(from)).map_or(size, |it| it.min(size));
            }
            file.seek(SeekFrom::Start(from))
                .and_then(|_| spool.seek(SeekFrom::Start(start + from)))
                .ok()?;
            io::copy(&mut file.take(to - from), &mut spool).ok().filter(|it| *it == to - from)?;
            from = to;
        }
        (used == size || spool.set_len(self.end).is_ok()).then_some(start)
    }
}

/// Fails unless `file` still begins with the contents of `old`.
fn check(file: &File, old: &Version, may_grow: bool, look: &Look, path: &Path) -> io::Result<()> {
    let now = Version::of(&fstat(file)?);
    // Renaming or deleting a file also changes its inode.
    let has_moved =
        || !look.open(path).is_ok_and(|it| fstat(it).is_ok_and(|it| it.st_ino == old.inode));
    let is_same = (old.size, old.modified) == (now.size, now.modified)
        && (old.changed == now.changed || has_moved());
    match old.inode == now.inode && (is_same || (may_grow && now.size > old.size)) {
        true => Ok(()),
        false => Err(ErrorKind::NotFound.into()),
    }
}

fn failure(path: &Path, error: io::Error) -> blob::Error {
    match error.kind() == ErrorKind::NotFound {
        true => blob::Error::Changed(path.display().to_string()),
        false => blob::Error::reading(path, error),
    }
}
