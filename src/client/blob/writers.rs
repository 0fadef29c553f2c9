//! Finds the files that processes have open or mapped for writing. Such a file can be unfinished, and can change without a new
//! [`Stamp`](super::Stamp). Only the processes that the caller may inspect in `/proc` are seen.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

/// How a file is written, from the most harmless way to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    Appended,
    Open,
    Mapped,
}

/// Returns the inode numbers of those `files` that `pids`, or any processes, write. Each file has its inode number and its name, because
/// paths and device numbers differ between mounts.
pub fn find<'a>(
    files: impl Iterator<Item = (u64, &'a OsStr)>,
    pids: Option<&[i32]>,
) -> BTreeMap<u64, Access> {
    // The process and descriptor of each open file, or the inode of a mapped one.
    let mut named = BTreeMap::<OsString, Vec<Result<(PathBuf, OsString), u64>>>::new();
    let mut add = |path: &Path, it| {
        named.entry(path.file_name().unwrap_or_default().into()).or_default().push(it)
    };
    for pid in pids.map_or_else(|| crate::proc::pids().collect(), <[i32]>::to_vec) {
        let process = PathBuf::from(format!("/proc/{pid}"));
        for link in fs::read_dir(process.join("fd")).into_iter().flatten().flatten() {
            // The link's permissions show the descriptor's access mode.
            if link.metadata().is_ok_and(|it| it.mode() & 0o200 != 0)
                && let Ok(path) = fs::read_link(link.path())
            {
                add(&path, Ok((process.clone(), link.file_name())));
            }
        }
        let maps = fs::read(process.join("maps")).unwrap_or_default();
        maps.split(|it| *it == b'\n')
            .filter_map(shared_mapping)
            .for_each(|(path, inode)| add(path, Err(inode)));
    }
    let mut found = BTreeMap::new();
    // Names are compared first, because a `stat` of an unrelated file can hang.
    for (inode, name) in files {
        let all = named.get(name).into_iter().flatten().filter_map(|it| match it {
            Ok((process, fd)) => access(process, fd, inode),
            Err(mapped) => (*mapped == inode).then_some(Access::Mapped),
        });
        let worst = all.max().max(found.get(&inode).copied());
        found.extend(worst.map(|it| (inode, it)));
    }
    found
}

fn access(process: &Path, fd: &OsStr, inode: u64) -> Option<Access> {
    fs::metadata(process.join("fd").join(fd)).ok().filter(|it| it.ino() == inode)?;
    let info = fs::read_to_string(process.join("fdinfo").join(fd)).ok()?;
    let flags = info
        .lines()
        .find_map(|it| u32::from_str_radix(it.strip_prefix("flags:")?.trim(), 8).ok())?;
    Some(if flags & rustix::fs::OFlags::APPEND.bits() == 0 {
        Access::Open
    } else {
        Access::Appended
    })
}

/// Parses a line of `maps` as bytes, which [`proc`](crate::proc) cannot.
fn shared_mapping(line: &[u8]) -> Option<(&Path, u64)> {
    let mut fields = line.splitn(6, |it| *it == b' ');
    fields.nth(1).filter(|it| matches!(it, [_, b'w', _, b's']))?;
    let inode = str::from_utf8(fields.nth(2)?).ok()?.parse().ok()?;
    Some((Path::new(OsStr::from_bytes(fields.next()?)), inode))
}
