//! Lists the directories from which a layer is made. Call these functions as the job's user.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use crate::agent::staging::{glob, user::WorkingDir};
use crate::data::attempt_dir::given::GivenFiles;
use crate::data::checkpoint_dir::listing::{self, Listing, Version, list};
use drigs_client::blob::{self, unix_nanos, writers::Access};

/// The files of a layer as they were listed, by their paths in that layer.
pub struct Look {
    /// Each directory, with its prefix in a [snapshot](blob::snapshot_path). A layer of another kind has one, without a prefix.
    pub dirs: Vec<(Option<&'static Path>, WorkingDir)>,
    pub listing: Listing,
    /// The inodes of the files that are open or mapped for writing.
    pub writers: BTreeMap<u64, Access>,
    /// When the listing began, in nanoseconds since the Unix epoch.
    pub at: i64,
    /// Whether the job's command had begun, and had neither ended nor been told to stop.
    pub is_running: bool,
}

impl Look {
    pub fn new() -> Look {
        Look {
            dirs: Vec::new(),
            listing: Listing::new(),
            writers: BTreeMap::new(),
            at: unix_nanos(SystemTime::now()),
            is_running: false,
        }
    }

    /// Adds `listing`, which is of `dir`.
    pub fn add(&mut self, prefix: Option<&'static Path>, dir: WorkingDir, mut listing: Listing) {
        let is_renamed = |path: &Path| {
            prefix.is_some_and(|it| {
                !it.as_os_str().is_empty() || blob::checkpoint_path(path) != Some(path)
            })
        };
        for path in Vec::from_iter(listing.keys().filter(|it| is_renamed(it)).cloned()) {
            let stored = blob::snapshot_path(prefix.unwrap_or(&path), &path);
            self.listing.extend(listing.remove(&path).map(|it| (stored, it)));
        }
        // The rest is the bulk, and is not copied.
        if !listing.is_empty() {
            let renamed = std::mem::replace(&mut self.listing, listing);
            self.listing.extend(renamed);
        }
        self.dirs.push((prefix, dir));
    }

    /// Returns the directory that has `path`, and the path in it.
    pub fn locate<'a>(&self, path: &'a Path) -> Option<(&WorkingDir, &'a Path)> {
        self.dirs.iter().find_map(|(prefix, dir)| match prefix {
            None => Some((dir, path)),
            Some(it) if it.as_os_str().is_empty() => Some((dir, blob::checkpoint_path(path)?)),
            Some(it) => Some((dir, path.strip_prefix(it).ok()?)),
        })
    }

    pub fn open(&self, path: &Path) -> io::Result<File> {
        let (top, path) = self.locate(path).ok_or(io::ErrorKind::NotFound)?;
        listing::open(&top.dir, path)
    }

    pub fn access(&self, file: &Version) -> Option<Access> {
        self.writers.get(&file.inode).copied()
    }

    /// Whether a file can change without getting another version.
    pub fn has_hidden_writes(&self) -> bool {
        self.writers.values().any(|it| *it != Access::Appended)
    }
}

/// Lists the output files of a working directory, and its deleted `given` ones.
pub fn list_output(top: &WorkingDir, given: &GivenFiles) -> blob::Result<Listing> {
    let mut listing = list(&top.dir, &[PathBuf::new()])?;
    keep_output(&mut listing, given, |_| ());
    Ok(listing)
}

/// Reduces the `listing` of a whole working directory to that of [`list_output`]. Before, `edit` may take out paths that do not count
/// as deleted.
pub fn keep_output<T>(
    listing: &mut Listing,
    given: &GivenFiles,
    edit: impl FnOnce(&mut Listing) -> T,
) -> T {
    let deleted = given.deleted_by(&|it| listing.get(it).map(Version::is_dir));
    let deleted =
        Vec::from_iter(deleted.into_iter().filter(|it| !listing.contains_key(it)).map(|path| {
            let changed =
                path.ancestors().find_map(|it| listing.get(it)).map_or(0, |it| it.changed);
            (path, Version::deletion(changed))
        }));
    let edited = edit(listing);
    listing.retain(|path, it| !path.as_os_str().is_empty() && !given.is_given(path, it));
    listing.extend(deleted);
    edited
}

/// Lists everything that the `patterns` of `--artifacts` name.
pub fn list_artifacts(top: &WorkingDir, patterns: &[String]) -> blob::Result<Listing> {
    let (root, mut paths) = (top.root(), Vec::new());
    let resolve = |path: &Path| root.resolve(path).ok().flatten();
    for pattern in patterns {
        for found in glob::expand(root, Path::new(pattern))? {
            // An artifact that is a link stands for its target.
            paths.extend(resolve(&found));
            let parent = found.parent().and_then(resolve);
            paths.extend(parent.zip(found.file_name()).map(|(parent, name)| parent.join(name)));
        }
    }
    paths.sort();
    paths.dedup_by(|later, earlier| later.starts_with(earlier));
    let mut listing = list(&top.dir, &paths)?;
    listing.remove(Path::new(""));
    // The next attempt may have another working directory.
    for (path, it) in &mut listing {
        it.target = it.target.take().map(|target| top.relative_target(path, &target).into());
    }
    Ok(listing)
}
