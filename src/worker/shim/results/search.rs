//! Finds event files below some directories, again and again, at the cost of one `stat` for each directory that has not changed.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    ffi::OsStr,
    fs::{self, Metadata},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
    time::Instant,
};

use crate::system::sys::matches_pattern;
use drigs_core::model::Sort as _;

/// Maximum number of directories in one pass.
const MAX_DIRS: usize = 20_000;
/// A pass ignores its deadline until it has visited this many directories. On a busy machine, the deadline could otherwise expire
/// before even a small tree has been searched.
const MIN_DIRS: usize = 32;
/// Maximum number of subdirectories that are remembered in one pass.
const MAX_LISTED: usize = 50_000;
/// Of more subdirectories, event files or matches in one place, only the newest count.
const MAX_ENTRIES: usize = 2000;
/// Large directories of programs, which hold no logs.
const SKIPPED: [&str; 4] = [".git", "__pycache__", "site-packages", "node_modules"];

/// A file's device and inode.
pub type Inode = (u64, u64);

pub struct Search {
    /// The Unix time before which nothing of interest has changed, by the clock of any file server.
    since: i64,
    follows_links: bool,
    dirs: BTreeMap<PathBuf, Listing>,
}

#[derive(Default)]
struct Listing {
    /// The directory's inode and its time of change.
    version: (u64, i64, i64),
    /// Whether it was listed twice in this version. A change within the same tick of the clock leaves the version as it is.
    is_settled: bool,
    /// Each has its real path, and says whether it is the target of a link.
    subdirectories: Vec<(PathBuf, bool)>,
}

impl Search {
    pub fn new(since: i64, follows_links: bool) -> Search {
        Search { since, follows_links, dirs: BTreeMap::new() }
    }

    /// Calls `found` with the event files in the directories that have changed. Only a link leads to another file system.
    ///
    /// Directories with few siblings come first, so a dataset does not use up the limits.
    pub fn pass(&mut self, roots: &[PathBuf], deadline: Instant, found: &mut dyn FnMut(PathBuf)) {
        let mut queue =
            BinaryHeap::from_iter(roots.iter().map(|it| Reverse((1_usize, it.clone(), None))));
        let (mut seen, mut visited, mut listed) = (BTreeSet::new(), BTreeMap::new(), 0);
        while let Some(Reverse((weight, path, device))) = queue.pop()
            && visited.len() < MAX_DIRS
        {
            let Ok(metadata) = path.metadata() else { continue };
            if !metadata.is_dir()
                || device.is_some_and(|it| it != metadata.dev())
                || !seen.insert(inode(&metadata))
            {
                continue;
            }
            let mut listing = self.dirs.remove(&path).unwrap_or_default();
            let version = (metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
            let is_old = metadata.ctime() < self.since;
            // On most file systems, a directory with two links has no subdirectories.
            let is_old_leaf = is_old && metadata.nlink() == 2 && device.is_some();
            let is_current = listing.is_settled && listing.version == version;
            if !is_old_leaf && !is_current {
                let is_settled = is_old || listing.version == version;
                listing = Listing { version, is_settled, subdirectories: self.list(&path, found) };
            }
            if listed + listing.subdirectories.len() > MAX_LISTED {
                listing.subdirectories = Vec::new();
            }
            listed += listing.subdirectories.len();
            let weight = weight.saturating_mul(listing.subdirectories.len() + 1);
            queue.extend(listing.subdirectories.iter().map(|(path, is_linked)| {
                Reverse((weight, path.clone(), (!is_linked).then(|| metadata.dev())))
            }));
            visited.insert(path, listing);
            if visited.len() >= MIN_DIRS && Instant::now() > deadline {
                // The next pass gets further, because it need not list these again.
                return self.dirs.append(&mut visited);
            }
        }
        self.dirs = visited;
    }

    fn list(&self, dir: &Path, found: &mut dyn FnMut(PathBuf)) -> Vec<(PathBuf, bool)> {
        let (mut subdirectories, mut files) = (Newest::default(), Newest::default());
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(kind) = entry.file_type() else { continue };
            let name = entry.file_name();
            if kind.is_file() && is_event_file(&name) {
                files.add(entry.path());
            } else if kind.is_dir() && !SKIPPED.iter().any(|it| name == *it)
                || kind.is_symlink() && self.follows_links && entry.path().is_dir()
            {
                subdirectories.add(entry.path());
            }
        }
        files.finish().into_iter().for_each(found);
        let real = |path: PathBuf| match path.is_symlink() {
            true => Some((path.canonicalize().ok()?, true)),
            false => Some((path, false)),
        };
        subdirectories.finish().into_iter().filter_map(real).collect()
    }
}

/// Keeps the [`MAX_ENTRIES`] paths that changed last, each with that time once it is needed.
#[derive(Default)]
struct Newest(Vec<(PathBuf, Option<i64>)>);

impl Newest {
    fn add(&mut self, path: PathBuf) {
        self.0.push((path, None));
        if self.0.len() == 2 * MAX_ENTRIES {
            self.trim();
        }
    }

    fn finish(mut self) -> Vec<PathBuf> {
        if self.0.len() > MAX_ENTRIES {
            self.trim();
        }
        self.0.into_iter().map(|it| it.0).collect()
    }

    fn trim(&mut self) {
        for (path, time) in &mut self.0 {
            time.get_or_insert_with(|| {
                path.symlink_metadata()
                    .map_or(0, |it| it.ctime() * 1000 + it.ctime_nsec() / 1_000_000)
            });
        }
        self.0.order_by_key(|it| Reverse(it.1));
        self.0.truncate(MAX_ENTRIES);
    }
}

/// Returns the existing paths that match `pattern`, which is absolute or relative to `dir`.
pub fn expand(dir: &Path, pattern: &Path) -> Vec<PathBuf> {
    if dir.join(pattern).exists() {
        return vec![dir.join(pattern)];
    }
    let mut found = vec![dir.to_owned()];
    for part in pattern {
        let mut matches = Newest::default();
        for parent in found {
            if !part.as_bytes().iter().any(|it| b"*?[".contains(it)) {
                matches.0.extend(Some((parent.join(part), None)).filter(|it| it.0.exists()));
                continue;
            }
            let entries = fs::read_dir(parent).into_iter().flatten().flatten();
            let matching =
                entries.filter(|it| matches_pattern(part.as_bytes(), it.file_name().as_bytes()));
            matching.for_each(|it| matches.add(it.path()));
        }
        found = matches.finish();
    }
    found
}

/// This is TensorBoard's rule, without the records that Hugging Face keeps of each file that it downloads.
pub fn is_event_file(name: &OsStr) -> bool {
    let name = name.as_bytes();
    memchr::memmem::find(name, b"tfevents").is_some()
        && ![&b".metadata"[..], b".lock", b".incomplete"].iter().any(|it| name.ends_with(it))
}

pub fn inode(metadata: &Metadata) -> Inode {
    (metadata.dev(), metadata.ino())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_records_of_a_download_are_no_event_files() {
        let is_events =
            |end| is_event_file(format!("events.out.tfevents.1.gpu1.7.0{end}").as_ref());
        assert_eq!(["", ".v2", ".metadata", ".lock"].map(is_events), [true, true, false, false]);
    }

    fn pass(search: &mut Search, root: &Path) -> Vec<String> {
        let (mut found, deadline) = (Vec::new(), Instant::now() + Duration::from_secs(3600));
        search.pass(&[root.to_owned()], deadline, &mut |it| {
            found.push(it.file_name().unwrap().display().to_string())
        });
        found
    }

    #[test]
    fn a_new_file_is_found_through_links_and_cycles_and_an_unchanged_directory_is_not_listed() {
        let (root, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut search = Search::new(0, true);
        fs::create_dir_all(root.path().join("logs/a/b")).unwrap();
        std::os::unix::fs::symlink(other.path(), root.path().join("runs")).unwrap();
        std::os::unix::fs::symlink(root.path(), root.path().join("logs/top")).unwrap();
        assert_eq!(pass(&mut search, root.path()), [""; 0]);
        for path in ["logs/a/b/1.tfevents", "runs/2.tfevents", "logs/other"] {
            fs::write(root.path().join(path), "").unwrap();
        }
        assert_eq!(pass(&mut search, root.path()), ["2.tfevents", "1.tfevents"]);
        pass(&mut search, root.path());
        assert_eq!(pass(&mut search, root.path()), [""; 0]);
        assert_eq!(pass(&mut Search::new(0, false), root.path()), ["1.tfevents"]);
    }

    #[test]
    fn a_deadline_that_has_passed_stops_only_the_search_of_a_large_tree() {
        for (dirs, expected) in [(MIN_DIRS - 1, MIN_DIRS - 1), (2 * MIN_DIRS, MIN_DIRS - 1)] {
            let (root, mut found) = (tempfile::tempdir().unwrap(), 0);
            for dir in (0..dirs).map(|it| root.path().join(it.to_string())) {
                fs::create_dir(&dir).unwrap();
                fs::write(dir.join("1.tfevents"), "").unwrap();
            }
            let roots = [root.path().to_owned()];
            Search::new(0, true).pass(&roots, Instant::now(), &mut |_| found += 1);
            assert_eq!(found, expected);
        }
    }
}
