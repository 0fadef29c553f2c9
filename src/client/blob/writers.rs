//! Finds the files that processes have open or mapped for writing. Such a file can be unfinished, and can change without a new
//! [`Stamp`](super::Stamp). Only the processes that the caller may inspect in `/proc` are seen, and of those only `pids` if that is given.

use drigs_core::model::Collect as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

/// The files to look for, each by its inode number and its name. Paths and device numbers differ between mounts.
pub type Files<'a> = BTreeSet<(u64, &'a OsStr)>;

/// Returns the inode numbers of the open files, and for each whether all its writers only append.
pub fn open(files: &Files<'_>, pids: Option<&[i32]>) -> BTreeMap<u64, bool> {
    let names = files.iter().map(|it| it.1).into_set();
    let inspect = |process: &Path, link: fs::DirEntry| {
        // The link's permissions show the descriptor's access mode.
        link.metadata().ok().filter(|it| it.mode() & 0o200 != 0)?;
        // Compare names first, because a `stat` of an unrelated file can hang.
        let name = *names.get(fs::read_link(link.path()).ok()?.file_name()?)?;
        let (inode, _) = files.get(&(fs::metadata(link.path()).ok()?.ino(), name))?;
        let info = fs::read_to_string(process.join("fdinfo").join(link.file_name())).ok()?;
        let flags = info
            .lines()
            .find_map(|it| i32::from_str_radix(it.strip_prefix("flags:")?.trim(), 8).ok());
        Some((
            *inode,
            flags.is_some_and(|it| it.cast_unsigned() & rustix::fs::OFlags::APPEND.bits() != 0),
        ))
    };
    let mut found = BTreeMap::new();
    for process in processes(files, pids) {
        for (inode, appends) in list(&process.join("fd")).filter_map(|it| inspect(&process, it)) {
            *found.entry(inode).or_insert(true) &= appends;
        }
    }
    found
}

/// Returns the inode numbers of the files that have a shared, writable mapping. It compares names as bytes, which
/// [`proc`](crate::proc) cannot.
pub fn mapped(files: &Files<'_>, pids: Option<&[i32]>) -> BTreeSet<u64> {
    let inspect = |line: &[u8]| {
        let mut fields = line.splitn(6, |it| *it == b' ');
        fields.nth(1).filter(|it| matches!(it, [_, b'w', _, b's']))?;
        let inode = str::from_utf8(fields.nth(2)?).ok()?.parse().ok()?;
        let name = Path::new(OsStr::from_bytes(fields.next()?)).file_name()?;
        files.contains(&(inode, name)).then_some(inode)
    };
    let maps = processes(files, pids).filter_map(|it| fs::read(it.join("maps")).ok());
    maps.flat_map(|it| Vec::from_iter(it.split(|byte| *byte == b'\n').filter_map(inspect)))
        .into_set()
}

fn processes(files: &Files<'_>, pids: Option<&[i32]>) -> impl Iterator<Item = PathBuf> + use<> {
    let all = || crate::proc::pids().collect();
    let pids = if files.is_empty() { Vec::new() } else { pids.map_or_else(all, <[i32]>::to_vec) };
    pids.into_iter().map(|it| format!("/proc/{it}").into())
}

fn list(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}
