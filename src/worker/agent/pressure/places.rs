//! Finds the directories to which jobs write.

use std::{
    collections::BTreeSet,
    env, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use crate::data::attempt_dir::DataDir;
use crate::system::{account::RunAs, private_account};
use drigs_core::model::AttemptId;

/// The mount points, each with whether it is local and writable. A network file system can hang, and is not one worker's problem.
pub struct Mounts(Vec<(PathBuf, bool)>);

const HOMES: [&str; 2] = [private_account::ROOT, "/home"];

/// A local file system to which jobs write.
#[derive(Clone)]
pub struct Place {
    /// One of its directories.
    pub path: PathBuf,
    pub device: u64,
    /// Whether it only has homes, so that the jobs of other accounts do not need it.
    pub is_optional: bool,
    /// Whether it has the data directory.
    pub has_data: bool,
}

pub fn watched(data: &DataDir, run_as: &RunAs) -> Vec<Place> {
    let homes = match run_as {
        RunAs::Agent => Vec::from_iter(env::home_dir()),
        RunAs::SameName | RunAs::PerUser | RunAs::User(_) => HOMES.map(PathBuf::from).into(),
    };
    let (mounts, mut seen) = (Mounts::read(), BTreeSet::new());
    let all = [data.root().to_owned(), env::temp_dir(), "/tmp".into()].map(|it| (it, false));
    let all = all.into_iter().chain(homes.into_iter().map(|it| (it, *run_as != RunAs::Agent)));
    // The directory of the private homes exists only after the first job.
    let existing = all.filter_map(|(path, is_optional)| {
        let path = mounts.local(&path).or_else(|| {
            mounts.local(path.parent().filter(|_| path == Path::new(private_account::ROOT))?)
        })?;
        let device = path.metadata().ok()?.dev();
        let has_data = data.root().metadata().is_ok_and(|it| it.dev() == device);
        Some(Place { device, path, is_optional, has_data })
    });
    existing.filter(|it| seen.insert(it.device)).collect()
}

/// Returns the local file systems that have any of `dirs`.
pub fn devices<'a>(dirs: impl IntoIterator<Item = &'a String>) -> Vec<u64> {
    let mounts = Mounts::read();
    let device = |dir| Some(mounts.local(Path::new(dir))?.metadata().ok()?.dev());
    dirs.into_iter().filter_map(device).collect()
}

/// Returns the outermost directory of `uid` that contains `file`, or else its parent.
pub fn around(file: &Path, uid: u32) -> Option<PathBuf> {
    let mut dirs = file.ancestors().skip(1).filter(|it| it.parent().is_some());
    let is_own = |dir: &&Path| uid != 0 && dir.metadata().is_ok_and(|it| it.uid() == uid);
    dirs.clone().take_while(is_own).last().or_else(|| dirs.next()).map(Path::to_owned)
}

/// Returns the directories that belong to no attempt.
pub fn shared(data: &DataDir, mounts: &Mounts) -> Vec<PathBuf> {
    let homes = HOMES
        .iter()
        .filter_map(|it| mounts.local(Path::new(it)))
        .flat_map(list)
        .chain(env::home_dir());
    let homes = homes.flat_map(|home| [home.join(".cache/huggingface"), home]);
    let temporary = [env::temp_dir(), "/tmp".into(), "/var/tmp".into()];
    list(data.root().to_owned()).chain(homes).chain(temporary).collect()
}

/// Returns the directories of attempts in `parent`.
pub fn attempts(parent: PathBuf) -> impl Iterator<Item = (PathBuf, AttemptId)> {
    list(parent).filter_map(|dir| {
        let attempt = dir.file_name()?.to_str()?.parse().ok()?;
        Some((dir, attempt))
    })
}

fn list(dir: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.path())
}

impl Mounts {
    pub fn read() -> Mounts {
        let mounts = drigs_client::proc::mounts().into_iter().map(|it| {
            let is_local = it.mount_source.is_some_and(|it| it.starts_with("/dev/"))
                || ["tmpfs", "overlay", "zfs"].contains(&&*it.fs_type);
            let is_writable =
                [it.mount_options, it.super_options].iter().all(|it| it.contains_key("rw"));
            (it.mount_point, is_local && is_writable)
        });
        Mounts(mounts.collect())
    }

    /// Returns `path` without links, if it exists on a local file system.
    pub fn local(&self, path: &Path) -> Option<PathBuf> {
        let is_local = |path: &Path| {
            let above = self.0.iter().filter(|(mount, _)| path.starts_with(mount));
            above.max_by_key(|(mount, _)| mount.as_os_str().len()).is_some_and(|(_, it)| *it)
        };
        is_local(path).then(|| path.canonicalize().ok())?.filter(|it| is_local(it))
    }
}
