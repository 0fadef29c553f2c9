//! Simulated disks on which only synced data is sure to survive a power cut.
//!
//! The files are real, in a temporary directory, and act as the page cache: they show everything that was written. This module
//! tracks which contents and directory entries are durable, and writes them back to the directory after a power cut. As on ext4
//! and XFS, directory changes persist in order, and syncing any file or directory makes all earlier directory changes durable.
//! Any subset of the unsynced sectors may survive.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
};

use crate::planted::PlantedBug;
use crate::rng::Rng;
use crate::sweep::{Case, Failure, Operation};

pub type Errno = i32;

/// All simulated disks, one per controller.
#[derive(Debug)]
pub struct Disks {
    root: PathBuf,
    prefix: String,
    disks: BTreeMap<u64, Disk>,
    open: BTreeMap<i32, OpenFile>,
    rng: Rng,
    plant: Option<PlantedBug>,
    pub event_counts: BTreeMap<&'static str, u64>,
    swept: Option<SweepState>,
}

/// State of a sweep, which counts the calls to one disk and fails one of them.
#[derive(Debug)]
struct SweepState {
    node: u64,
    case: Case,
    /// The calls so far, each as the letter of its [`Operation`].
    calls: String,
    hit: Hit,
    crash: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hit {
    NotYet,
    Now,
    Noticed,
}

/// A file on a simulated disk. `name` is `None` for the disk's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskPath {
    node: u64,
    name: Option<String>,
}

/// An I/O fault injected into upcoming calls to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    ReadFails,
    WriteFails,
    SyncFails,
    /// Every write fails with `ENOSPC` until the disk is repaired.
    Full,
}

#[derive(Debug, Default)]
struct Disk {
    /// Set when the machine or process has died. All further I/O fails.
    dead: bool,
    fault: Option<Fault>,
    /// Number of calls that succeed before the fault triggers.
    calls_left: u64,
    durable: BTreeMap<String, Link>,
    pending: Vec<DirChange>,
    files: BTreeMap<FileId, Contents>,
    /// Maps real inodes to simulated files. The real file system reuses the inode of a deleted file, but a power cut can bring
    /// that file back, so files need ids of their own.
    inodes: BTreeMap<u64, FileId>,
    last_file_id: FileId,
    /// A sync has failed since the last power cut. The data that it covered will never be durable.
    pub broken_sync: bool,
    /// A sync has failed at any time during the run.
    lost_a_sync: bool,
}

type FileId = u64;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Link {
    File(FileId),
    Symbolic(String),
}

#[derive(Debug)]
enum DirChange {
    Created(String, Link),
    Renamed(String, String),
    Removed(String),
}

#[derive(Debug, Default)]
struct Contents {
    durable: Vec<u8>,
    pending: Vec<Change>,
}

#[derive(Debug)]
enum Change {
    Written { offset: u64, bytes: Vec<u8> },
    Truncated(u64),
}

#[derive(Clone, Debug)]
struct OpenFile {
    location: DiskPath,
    file: FileId,
    is_directory: bool,
    /// A sync of this file failed on another descriptor. Linux reports the error once to each open descriptor.
    pending_error: bool,
}

/// Size of an atomic disk write, in bytes.
const SECTOR: u64 = 512;

impl Disks {
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new(root: &Path, rng: Rng, plant: Option<PlantedBug>) -> io::Result<Disks> {
        fs::create_dir_all(root)?;
        Ok(Disks {
            root: root.to_owned(),
            prefix: format!("{}/", root.display()),
            disks: BTreeMap::new(),
            open: BTreeMap::new(),
            rng,
            plant,
            event_counts: BTreeMap::new(),
            swept: None,
        })
    }

    pub fn path(&self, node: u64) -> PathBuf {
        self.root.join(node.to_string())
    }

    /// Adds an empty disk for `node` and returns its directory.
    pub fn insert(&mut self, node: u64) -> io::Result<PathBuf> {
        let path = self.path(node);
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path)?;
        self.disks.insert(node, Disk::default());
        Ok(path)
    }

    pub fn inject_fault(&mut self, node: u64, fault: Fault, calls_left: u64) {
        let disk = self.disks.get_mut(&node).expect("every node has a disk");
        (disk.fault, disk.calls_left) = (Some(fault), calls_left);
    }

    pub fn repair(&mut self, node: u64) {
        self.disks.get_mut(&node).expect("every node has a disk").fault = None;
    }

    /// Returns whether a fault is pending that may make the node's process exit.
    pub fn is_faulty(&self, node: u64) -> bool {
        self.disks[&node].fault.is_some()
    }

    /// Makes all further I/O on the node's disk fail.
    pub fn disconnect(&mut self, node: u64) {
        self.disks.get_mut(&node).expect("every node has a disk").dead = true;
    }

    /// Returns whether a sync has failed since the last power cut. A process restart does not reset this.
    pub fn has_broken_sync(&self, node: u64) -> bool {
        self.disks[&node].broken_sync
    }

    /// Returns whether a sync ever failed on the node's disk. Always false outside a sweep.
    pub fn has_lost_a_sync(&self, node: u64) -> bool {
        self.swept.is_some() && self.disks[&node].lost_a_sync
    }

    /// Starts counting the storage calls of `node`, and fails the one that `case` selects.
    pub fn sweep(&mut self, node: u64, case: Case) {
        let calls = String::new();
        self.swept = Some(SweepState { node, case, calls, hit: Hit::NotYet, crash: false });
    }

    /// Returns the storage calls counted so far, one letter per call.
    pub fn calls(&self) -> &str {
        self.swept.as_ref().map_or("", |swept| &swept.calls)
    }

    /// Returns whether a storage call of `node` failed since the last check, and whether the power was cut during it.
    pub fn take_failure(&mut self, node: u64) -> (bool, bool) {
        let Some(swept) = self.swept.as_mut().filter(|swept| swept.node == node) else {
            return (false, false);
        };
        let hit = swept.hit == Hit::Now;
        if hit {
            swept.hit = Hit::Noticed;
        }
        (hit, std::mem::take(&mut swept.crash))
    }

    pub fn sweep_outcome(&self) -> &'static str {
        match self.swept.as_ref().map_or(Hit::NotYet, |swept| swept.hit) {
            Hit::NotYet => "never hit",
            Hit::Now | Hit::Noticed => "clean",
        }
    }

    /// Counts a storage call and returns the failure to inject into it, if any.
    fn count_call(&mut self, node: u64, operation: Operation) -> Option<Failure> {
        let swept = self.swept.as_mut().filter(|swept| swept.node == node)?;
        if swept.hit != Hit::NotYet {
            if swept.crash {
                self.disks.get_mut(&node)?.dead = true;
            }
            return None;
        }
        swept.calls.push(operation.letter());
        if swept.calls.len() as u64 != swept.case.call {
            return None;
        }
        let failure = swept.case.harm?;
        swept.hit = Hit::Now;
        match failure {
            Failure::CrashBefore => {
                swept.crash = true;
                self.disks.get_mut(&node)?.dead = true;
            }
            // The disk is disconnected at the next call.
            Failure::CrashAfter | Failure::Torn => swept.crash = true,
            Failure::Error | Failure::NoSpace | Failure::Short | Failure::SyncFails => {}
        }
        Some(failure)
    }

    /// Like [`Self::count_call`], for an operation that cannot partly succeed.
    fn count_atomic_call(&mut self, node: u64, operation: Operation) -> Result<(), Errno> {
        match self.count_call(node, operation) {
            Some(Failure::Error) => Err(libc::EIO),
            Some(Failure::NoSpace) => Err(libc::ENOSPC),
            Some(Failure::CrashBefore) => Err(libc::EIO),
            Some(Failure::Short | Failure::Torn | Failure::SyncFails | Failure::CrashAfter)
            | None => Ok(()),
        }
    }

    /// Prepares the disk for a restart after its process died. With `power_cut`, some or all unsynced data is lost.
    ///
    /// # Errors
    /// Fails if the real directory cannot be written.
    pub fn restore(&mut self, node: u64, power_cut: bool) -> io::Result<()> {
        let path = self.path(node);
        self.open.retain(|_, open| open.location.node != node);
        let disk = self.disks.get_mut(&node).expect("every node has a disk");
        if power_cut {
            let (image, lost) = disk.survivors(&mut self.rng);
            if lost > 0 {
                *self.event_counts.entry("writes lost to a power cut").or_default() += 1;
            }
            disk.write_image(&path, image)?;
        } else {
            disk.recreate_files(&path)?;
        }
        disk.dead = false;
        Ok(())
    }

    pub fn resolve(&self, path: &str) -> Option<DiskPath> {
        let below = path.strip_prefix(&self.prefix)?;
        let (node, name) = below.split_once('/').unwrap_or((below, ""));
        let node = node.parse().ok()?;
        self.disks.contains_key(&node).then_some(())?;
        // SQLite's shared-memory file is not persistent data. The model has no subdirectories, so the secrets' keys are always durable.
        if name.ends_with("-shm") || name.starts_with("secret-keys") {
            return None;
        }
        let name = Some(name.to_owned()).filter(|name| !name.is_empty());
        Some(DiskPath { node, name })
    }

    pub fn may_open(&mut self, location: &DiskPath) -> Result<(), Errno> {
        self.count_atomic_call(location.node, Operation::Open)?;
        let disk = &self.disks[&location.node];
        if disk.dead { Err(libc::EIO) } else { Ok(()) }
    }

    pub fn opened(&mut self, location: &DiskPath, fd: i32, inode: u64, existed: bool, flags: i32) {
        let disk = self.disks.get_mut(&location.node).expect("a resolved path is on a disk");
        let is_directory = location.name.is_none();
        let known = disk.inodes.get(&inode).copied().filter(|_| existed && !is_directory);
        let file = known.unwrap_or_else(|| disk.new_file(inode));
        let open =
            OpenFile { location: location.clone(), file, is_directory, pending_error: false };
        self.open.insert(fd, open);
        let Some(name) = &location.name else { return };
        if !existed {
            disk.files.insert(file, Contents::default());
            disk.pending.push(DirChange::Created(name.clone(), Link::File(file)));
        } else if flags & libc::O_TRUNC != 0 {
            disk.files.entry(file).or_default().pending.push(Change::Truncated(0));
        }
    }

    pub fn closed(&mut self, fd: i32) {
        self.open.remove(&fd);
    }

    pub fn is_open(&self, fd: i32) -> bool {
        self.open.contains_key(&fd)
    }

    /// Returns how many of `length` bytes may be read, or the injected error.
    pub fn may_read(&mut self, fd: i32, length: usize) -> Result<usize, Errno> {
        let Some(node) = self.open.get(&fd).map(|open| open.location.node) else {
            return Ok(length);
        };
        let failure = self.count_call(node, Operation::Read);
        self.check_fault(node, Fault::ReadFails)?;
        match failure {
            Some(Failure::Error) => Err(libc::EIO),
            Some(Failure::Short) => Ok(length.div_ceil(2)),
            _ => Ok(length),
        }
    }

    /// Returns how many of `length` bytes may be written, or the injected error.
    pub fn may_write(&mut self, fd: i32, length: usize) -> Result<usize, Errno> {
        let Some(node) = self.open.get(&fd).map(|open| open.location.node) else {
            return Ok(length);
        };
        let failure = self.count_call(node, Operation::Write);
        if self.disks[&node].fault == Some(Fault::Full) {
            *self.event_counts.entry("full disk").or_default() += 1;
            return Err(libc::ENOSPC);
        }
        self.check_fault(node, Fault::WriteFails)?;
        match failure {
            Some(Failure::Error) => Err(libc::EIO),
            Some(Failure::NoSpace) => Err(libc::ENOSPC),
            Some(Failure::Short | Failure::Torn) => Ok(length.div_ceil(2)),
            _ => Ok(length),
        }
    }

    /// Returns whether the planted bug reports a write that failed with `errno` as successful.
    pub fn hides_failed_writes(&self, errno: Errno) -> bool {
        match self.plant {
            Some(PlantedBug::WriteErrorsIgnored) => errno == libc::EIO,
            Some(PlantedBug::FullDiskIgnored) => errno == libc::ENOSPC,
            _ => false,
        }
    }

    /// Returns the offset at which a write really lands. Only a planted bug changes it.
    pub fn actual_offset(&mut self, fd: i32, offset: i64) -> i64 {
        let misdirected = self.plant == Some(PlantedBug::WritesMisdirected)
            && self.open.contains_key(&fd)
            && self.rng.one_in(300);
        if misdirected { offset + 4096 } else { offset }
    }

    pub fn plant(&self) -> Option<PlantedBug> {
        self.plant
    }

    pub fn written(&mut self, fd: i32, offset: u64, bytes: &[u8]) {
        if let Some(file) = self.file(fd) {
            file.pending.push(Change::Written { offset, bytes: bytes.to_vec() });
        }
    }

    pub fn truncated(&mut self, fd: i32, length: u64) {
        if let Some(file) = self.file(fd) {
            file.pending.push(Change::Truncated(length));
        }
    }

    /// Simulates `fsync`. Returns `None` if the descriptor is not on a simulated disk.
    pub fn sync(&mut self, fd: i32) -> Option<Result<(), Errno>> {
        let hides = self.plant == Some(PlantedBug::SyncErrorsIgnored);
        let open = self.open.get_mut(&fd)?;
        if std::mem::take(&mut open.pending_error) && !hides {
            return Some(Err(libc::EIO));
        }
        let open = open.clone();
        let node = open.location.node;
        let failed = match self.count_call(node, Operation::Sync) {
            Some(Failure::SyncFails | Failure::Error) => Err(libc::EIO),
            _ => self.check_fault(node, Fault::SyncFails),
        };
        if let Err(errno) = failed {
            let has_it_open = |(other, it): &(&i32, &mut OpenFile)| {
                **other != fd && (it.location.node, it.file) == (node, open.file)
            };
            self.open.iter_mut().filter(has_it_open).for_each(|(_, it)| it.pending_error = true);
            let disk = self.disks.get_mut(&node).expect("an open file is on a disk");
            let alive = !disk.dead;
            if alive && let Some(file) = disk.files.get_mut(&open.file) {
                // After a failed sync, the kernel marks the pages as clean and never retries them.
                file.pending.clear();
                disk.broken_sync = true;
                disk.lost_a_sync = true;
            }
            return Some(if hides && alive { Ok(()) } else { Err(errno) });
        }
        let name = open.location.name.as_deref().unwrap_or_default();
        if self.plant.is_some_and(|plant| plant.skips_sync_of(name)) {
            return Some(Ok(()));
        }
        let disk = self.disks.get_mut(&node).expect("an open file is on a disk");
        if !open.is_directory
            && let Some(file) = disk.files.get_mut(&open.file)
        {
            file.flush();
        }
        if self.plant != Some(PlantedBug::NamesNotSynced) {
            for change in disk.pending.drain(..) {
                change.apply(&mut disk.durable);
            }
        }
        Some(Ok(()))
    }

    pub fn may_change(&mut self, location: &DiskPath) -> Result<(), Errno> {
        self.count_atomic_call(location.node, Operation::Change)?;
        match self.disks[&location.node].dead {
            true => Err(libc::EIO),
            false => Ok(()),
        }
    }

    pub fn renamed(&mut self, from: &DiskPath, to: &DiskPath) {
        if let (Some(from_name), Some(to_name)) = (&from.name, &to.name) {
            self.change(from.node, DirChange::Renamed(from_name.clone(), to_name.clone()));
        }
    }

    pub fn removed(&mut self, location: &DiskPath) {
        if let Some(name) = &location.name {
            self.change(location.node, DirChange::Removed(name.clone()));
        }
    }

    pub fn linked(&mut self, location: &DiskPath, target: &str) {
        if let Some(name) = &location.name {
            let link = Link::Symbolic(target.to_owned());
            self.change(location.node, DirChange::Created(name.clone(), link));
        }
    }

    fn change(&mut self, node: u64, change: DirChange) {
        self.disks.get_mut(&node).expect("a resolved path is on a disk").pending.push(change);
    }

    fn file(&mut self, fd: i32) -> Option<&mut Contents> {
        let open = self.open.get(&fd)?;
        self.disks.get_mut(&open.location.node)?.files.get_mut(&open.file)
    }

    fn check_fault(&mut self, node: u64, kind: Fault) -> Result<(), Errno> {
        let disk = self.disks.get_mut(&node).expect("an open file is on a disk");
        if disk.dead {
            return Err(libc::EIO);
        }
        if disk.fault != Some(kind) {
            return Ok(());
        }
        if disk.calls_left > 0 {
            disk.calls_left -= 1;
            return Ok(());
        }
        disk.fault = None;
        let event = match kind {
            Fault::ReadFails => "read error",
            Fault::WriteFails => "write error",
            Fault::SyncFails => "sync error",
            Fault::Full => "full disk",
        };
        *self.event_counts.entry(event).or_default() += 1;
        Err(libc::EIO)
    }
}

/// Selects which unsynced writes survive a power cut.
#[derive(Clone, Copy)]
enum Survival {
    Nothing,
    /// A prefix of each file's changes survives.
    InOrder,
    AnyWrites,
    AnySectors,
}

type Image = BTreeMap<String, Survivor>;

enum Survivor {
    File(Vec<u8>),
    Symbolic(String),
}

impl Disk {
    fn new_file(&mut self, inode: u64) -> FileId {
        self.last_file_id += 1;
        self.inodes.insert(inode, self.last_file_id);
        self.last_file_id
    }

    /// Returns the disk's contents after a power cut, and the number of changes that may be lost.
    fn survivors(&mut self, rng: &mut Rng) -> (Image, usize) {
        let survival = rng.pick(&[
            Survival::Nothing,
            Survival::InOrder,
            Survival::AnyWrites,
            Survival::AnySectors,
        ]);
        let kept = rng.below(self.pending.len() as u64 + 1) as usize;
        let mut lost = self.pending.len() - kept;
        let mut names = std::mem::take(&mut self.durable);
        for change in self.pending.drain(..).take(kept) {
            change.apply(&mut names);
        }
        let mut image = Image::new();
        for (name, link) in names {
            let survivor = match link {
                Link::Symbolic(target) => Survivor::Symbolic(target),
                Link::File(file) => {
                    let contents = self.files.remove(&file).unwrap_or_default();
                    lost += contents.pending.len();
                    Survivor::File(contents.after_power_cut(survival, rng))
                }
            };
            image.insert(name, survivor);
        }
        (image, lost)
    }

    fn write_image(&mut self, path: &Path, image: Image) -> io::Result<()> {
        clear(path)?;
        *self = Disk {
            fault: self.fault.filter(|it| *it == Fault::Full),
            lost_a_sync: self.lost_a_sync,
            ..Disk::default()
        };
        for (name, survivor) in image {
            let location = path.join(&name);
            let link = match survivor {
                Survivor::Symbolic(target) => {
                    symlink(&target, &location)?;
                    Link::Symbolic(target)
                }
                Survivor::File(bytes) => {
                    fs::write(&location, &bytes)?;
                    let inode = fs::metadata(&location)?.ino();
                    let file = self.new_file(inode);
                    self.files.insert(file, Contents { durable: bytes, pending: Vec::new() });
                    Link::File(file)
                }
            };
            self.durable.insert(name, link);
        }
        Ok(())
    }

    /// Replaces every file with a copy, so that locks and descriptors of the dead process cannot block its successor.
    fn recreate_files(&mut self, path: &Path) -> io::Result<()> {
        let mut inodes = BTreeMap::new();
        let mut kept = BTreeSet::new();
        for entry in fs::read_dir(path)? {
            let location = entry?.path();
            let found = fs::symlink_metadata(&location)?;
            if !found.is_file() {
                continue;
            }
            let bytes = fs::read(&location)?;
            let draft = PathBuf::from(format!("{}.renewed", location.display()));
            fs::write(&draft, bytes)?;
            if let Some(file) = self.inodes.get(&found.ino()) {
                inodes.insert(fs::metadata(&draft)?.ino(), *file);
            }
            kept.insert((draft, location));
        }
        for (draft, location) in kept {
            fs::rename(draft, &location)?;
            if location.to_string_lossy().ends_with("-shm") {
                fs::remove_file(location)?;
            }
        }
        self.inodes = inodes;
        self.fault = self.fault.filter(|it| *it == Fault::Full);
        Ok(())
    }
}

fn clear(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

impl DirChange {
    fn apply(self, names: &mut BTreeMap<String, Link>) {
        match self {
            DirChange::Created(name, link) => {
                names.insert(name, link);
            }
            DirChange::Renamed(from, to) => {
                if let Some(link) = names.remove(&from) {
                    names.insert(to, link);
                }
            }
            DirChange::Removed(name) => {
                names.remove(&name);
            }
        }
    }
}

impl Contents {
    fn flush(&mut self) {
        for change in self.pending.drain(..) {
            change.apply(&mut self.durable);
        }
    }

    fn after_power_cut(self, survival: Survival, rng: &mut Rng) -> Vec<u8> {
        let mut bytes = self.durable;
        let in_order = rng.below(self.pending.len() as u64 + 1) as usize;
        for (number, change) in self.pending.into_iter().enumerate() {
            match survival {
                Survival::Nothing => {}
                Survival::InOrder if number < in_order => change.apply(&mut bytes),
                Survival::InOrder => {}
                Survival::AnyWrites if rng.percent(50) => change.apply(&mut bytes),
                Survival::AnyWrites => {}
                Survival::AnySectors => {
                    for part in change.sectors() {
                        if rng.percent(50) {
                            part.apply(&mut bytes);
                        }
                    }
                }
            }
        }
        bytes
    }
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Change::Truncated(length) => bytes.resize(*length as usize, 0),
            Change::Written { offset, bytes: written } => {
                let (start, end) = (*offset as usize, *offset as usize + written.len());
                if bytes.len() < end {
                    bytes.resize(end, 0);
                }
                bytes[start..end].copy_from_slice(written);
            }
        }
    }

    fn sectors(self) -> Vec<Change> {
        let Change::Written { offset, bytes } = self else { return vec![self] };
        let mut parts = Vec::new();
        let (mut position, mut rest) = (offset, &bytes[..]);
        while !rest.is_empty() {
            let sector_left = (SECTOR - position % SECTOR) as usize;
            let (part, after) = rest.split_at(sector_left.min(rest.len()));
            parts.push(Change::Written { offset: position, bytes: part.to_vec() });
            position += part.len() as u64;
            rest = after;
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(seed: u64) -> (tempdir::Scratch, Disks) {
        let scratch = tempdir::Scratch::new();
        let mut disks = Disks::new(scratch.path(), Rng::new(seed), None).unwrap();
        disks.insert(1).unwrap();
        (scratch, disks)
    }

    /// Writes a file and reports it to the disk model, as the interposed libc functions do.
    fn write(disks: &mut Disks, name: &str, text: &str) -> i32 {
        let path = disks.path(1).join(name);
        let existed = path.exists();
        fs::write(&path, text).unwrap();
        let location = disks.resolve(path.to_str().unwrap()).unwrap();
        let inode = fs::metadata(&path).unwrap().ino();
        disks.opened(&location, inode as i32, inode, existed, libc::O_TRUNC);
        disks.written(inode as i32, 0, text.as_bytes());
        inode as i32
    }

    #[test]
    fn power_cut_keeps_synced_data_and_may_lose_the_rest() {
        let mut lost = 0;
        for seed in 0..50 {
            let (_scratch, mut disks) = disk(seed);
            let synced = write(&mut disks, "synced", "for ever");
            assert_eq!(disks.sync(synced), Some(Ok(())));
            write(&mut disks, "unsynced", "perhaps");
            let path = disks.path(1);
            disks.disconnect(1);
            disks.restore(1, true).unwrap();
            assert_eq!(fs::read_to_string(path.join("synced")).unwrap(), "for ever");
            lost += u32::from(fs::read(path.join("unsynced")).ok() != Some(b"perhaps".to_vec()));
        }
        assert!((10..50).contains(&lost), "unsynced data was lost in {lost} of 50 power cuts");
    }

    #[test]
    fn process_crash_loses_no_data() {
        let (_scratch, mut disks) = disk(1);
        write(&mut disks, "unsynced", "all of it");
        disks.disconnect(1);
        disks.restore(1, false).unwrap();
        let path = disks.path(1).join("unsynced");
        assert_eq!(fs::read_to_string(&path).unwrap(), "all of it");
        // The data is still unsynced, so a later power cut can lose it.
        let lost = (0..20).any(|_| {
            disks.restore(1, true).unwrap();
            fs::read_to_string(&path).ok().as_deref() != Some("all of it")
        });
        assert!(lost);
    }

    #[test]
    fn data_of_a_failed_sync_never_becomes_durable() {
        let (_scratch, mut disks) = disk(1);
        let file = write(&mut disks, "file", "lost");
        let path = disks.path(1).join("file");
        let location = disks.resolve(path.to_str().unwrap()).unwrap();
        let other = -2;
        disks.opened(&location, other, fs::metadata(&path).unwrap().ino(), true, 0);
        disks.inject_fault(1, Fault::SyncFails, 0);
        assert_eq!(disks.sync(file), Some(Err(libc::EIO)));
        assert_eq!(disks.sync(file), Some(Ok(())), "a second sync succeeds, as on Linux");
        assert_eq!(disks.sync(other), Some(Err(libc::EIO)), "other descriptors get the error too");
        assert_eq!(disks.sync(other), Some(Ok(())), "each descriptor gets the error once");
        disks.restore(1, true).unwrap();
        assert_eq!(fs::read(disks.path(1).join("file")).unwrap(), b"");
    }

    mod tempdir {
        use std::path::{Path, PathBuf};

        pub struct Scratch(PathBuf);

        impl Scratch {
            pub fn new() -> Self {
                Scratch(std::env::temp_dir().join(format!("drigs-disk-{}", uuid::Uuid::new_v4())))
            }

            pub fn path(&self) -> &Path {
                &self.0
            }
        }

        impl Drop for Scratch {
            fn drop(&mut self) {
                let _ = std::fs::remove_dir_all(&self.0);
            }
        }
    }
}
