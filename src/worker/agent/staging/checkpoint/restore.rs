//! Writes the last snapshot of an earlier attempt into the checkpoint directory of a new one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::Permissions,
    io::{self, ErrorKind, Read},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use futures::{TryStreamExt as _, future};

use super::{
    busy::LARGE,
    location::Setup,
    manifest::{Location, Manifest},
};
use crate::data::checkpoint_dir::{self, Integrity, LATEST, Listing, names::step, open};
use crate::data::own_names;
use crate::{
    agent::staging::user::io_error,
    system::{clock::CLOCK_TICK, file_system},
};
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, Dir, Entry, Extractor, Kind, Limits, Sink, Tree};
use drigs_core::model::{Collect as _, TreeRef};

/// Maximum length of a message from a manifest in the job's output, in characters.
const MAX_NOTICE_CHARS: usize = 2000;

/// A function that switches the calling thread to the job's user, and opens the checkpoint directory.
pub type Enter = Arc<dyn Fn() -> blob::Result<Dir> + Send + Sync>;

/// Downloads a task's snapshot into its checkpoint directory, and returns messages for the job's output. `stored` has one tree
/// for each node; if several contain the same file, the first wins.
///
/// Unless `is_new` says that the directory was just created, it may hold newer checkpoints from an earlier attempt. Those are kept,
/// unless they are only one node's share.
pub async fn restore(
    store: &Arc<dyn ChunkStore>,
    stored: &[TreeRef],
    enter: Enter,
    is_new: bool,
    setup: &mut Setup,
) -> blob::Result<Vec<String>> {
    let (mut trees, mut manifests) = (Vec::new(), Vec::new());
    for TreeRef { root, .. } in stored {
        let tree = Tree::open(store, *root).await?;
        manifests.push(Manifest::read(&tree).await?);
        trees.push(tree);
    }
    let is_released = manifests.iter().any(Manifest::is_released);
    let mut skipped = if is_released { keep_common_step(&mut manifests) } else { BTreeSet::new() };
    let (kept, keeps_times) = (setup.kept.clone(), setup.keeps_times);
    skipped.extend(kept.iter().cloned());
    let saved_at = manifests.iter().flat_map(|it| &it.entries).map(|(_, at)| *at).max();
    let (list, location) = (enter.clone(), setup.location.clone());
    let is_split = manifests.iter().flat_map(|it| &it.gang).any(|it| it.history.is_split)
        || (setup.is_gang && setup.task_dir.is_some() && saved_at.is_none());
    let survey = move || {
        let dir = list()?;
        let found = match is_new {
            true => Found::Nothing,
            false if is_split && !is_on_network(&dir) => Found::Share,
            false => Found::All,
        };
        let mut target = Target::survey(&dir, found, saved_at, skipped, location)
            .map_err(io_error("read", "."))?;
        target.shift.take_if(|(saved_at, now)| keeps_times && saved_at <= now);
        Ok(Target { kept, ..target })
    };
    let target = Arc::new(blob::on_thread(survey).await?);
    let mut notices = notices(&manifests, setup);
    notices.extend(target.set_aside.first().map(|name| format!(
        "this machine had files that are newer than the stored checkpoint, such as `{}`; they are only one node's share, so they were renamed to `.incomplete-…`",
        name.escape_debug()
    )));
    let names = manifests.iter().take(1).flat_map(|it| &it.entries).map(|(name, _)| name);
    let is_checkpoint =
        |it: &&String| step(it).is_some() || checkpoint_dir::names::is_weights(Path::new(it));
    setup.is_merged = stored.len() > 1;
    setup.restored = names.filter(is_checkpoint).cloned().collect();

    for (tree, manifest) in trees.into_iter().zip(manifests).rev() {
        let is_present = |(name, at): &(String, SystemTime)| target.has(Path::new(name), *at);
        if !manifest.entries.is_empty() && manifest.entries.iter().all(is_present) {
            continue;
        }
        // The outputs are downloaded separately.
        let others = tree.entries().try_filter_map(|it| {
            let is_own = blob::checkpoint_path(&it.entry.path).is_none();
            future::ok(
                (is_own && it.entry.size() >= LARGE)
                    .then(|| it.offset..it.offset + it.entry.size()),
            )
        });
        let omitted: Vec<_> = others.try_collect().await?;
        let manifest = Arc::new(manifest);
        let extract = || {
            let (enter, target, manifest) = (enter.clone(), target.clone(), manifest.clone());
            tree.download_except(omitted.clone(), move |it| {
                target.extract(&enter()?, &manifest, it)
            })
        };
        match extract().await {
            // Another node of the gang has just created the same checkpoint in a shared directory.
            Err(blob::Error::Io { source, .. })
                if source.kind() == ErrorKind::DirectoryNotEmpty =>
            {
                extract().await?;
            }
            result => result?,
        }
    }
    // File times come from a coarse clock, and must show that these entries are older than the job.
    tokio::time::sleep(CLOCK_TICK * 2).await;
    Ok(notices)
}

/// Whether other machines can see `dir`.
fn is_on_network(dir: &Dir) -> bool {
    rustix::fs::fstatfs(dir).is_ok_and(|it| file_system::is_on_network(&it))
}

fn notices(manifests: &[Manifest], setup: &Setup) -> Vec<String> {
    let Some(manifest) = manifests.first() else { return Vec::new() };
    let shorten = |text: &String| text.chars().take(MAX_NOTICE_CHARS).collect::<String>();
    let doubt = manifest.gang.iter().flat_map(|it| &it.doubt);
    let omissions = manifests.iter().flat_map(|it| &it.omissions).into_set();
    let mut notices: Vec<String> = doubt.chain(omissions).take(4).map(shorten).collect();
    match manifest.location.as_ref().zip(setup.location.as_ref()) {
        Some((old, new)) if old.path != new.path => notices.push(format!(
            "the checkpoint directory was {} and is {} on this worker, so absolute paths in checkpoints are no longer valid; to keep one path, give --checkpoint-dir an absolute one",
            shorten(&old.path),
            new.path
        )),
        Some((old, new)) if old.resolved != new.resolved => notices.push(format!(
            "the path of the checkpoint directory has a symbolic link that led to {} and now leads to {}, so a program that resolves links, such as Lightning, does not find its best checkpoint; to avoid that, omit a relative --checkpoint-dir, and give all workers the same --data-dir",
            shorten(&old.resolved),
            new.resolved
        )),
        Some(_) | None => {}
    }
    notices
}

/// Makes a gang resume from the newest step that all its [released](Manifest::is_released) trees have, if there is one.
/// Removes the entries of
/// later steps from the manifests, and returns them.
fn keep_common_step(manifests: &mut [Manifest]) -> BTreeSet<PathBuf> {
    let steps = manifests.iter().map(|it| it.steps().into_set());
    let steps: Vec<_> = steps.filter(|it| !it.is_empty()).collect();
    let is_common = |step: &&u64| steps.iter().all(|it| it.contains(step));
    let mut removed = BTreeSet::new();
    let Some(&common) = steps.iter().flatten().filter(is_common).max() else { return removed };
    for manifest in manifests {
        let is_later = |name: &str| step(name) > Some(common);
        let later = manifest.entries.extract_if(.., |(name, _)| is_later(name));
        removed.extend(later.map(|(name, _)| PathBuf::from(name)));
        let kept = manifest.entries.iter().rev().find(|(name, _)| step(name) == Some(common));
        let Some((name, _)) = kept else { continue };
        for target in manifest.latest.iter_mut().chain(manifest.links.values_mut()) {
            if removed.contains(Path::new(target)) {
                target.clone_from(name);
            }
        }
        for (_, target) in &mut manifest.other_links {
            if removed.iter().any(|it| Path::new(target).ends_with(it)) {
                let file_name = Path::new(name).file_name().unwrap_or_default();
                *target = Path::new(target).with_file_name(file_name).into();
            }
        }
    }
    removed
}

/// What earlier attempts have left in the checkpoint directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Nothing,
    /// Everything that they saved.
    All,
    /// What one of several nodes saved. That is of no use beside the others' files from the snapshot.
    Share,
}

/// What a restore must know about the directory that it writes to.
#[derive(Default)]
struct Target {
    /// The modification times of the entries that an earlier attempt left there.
    local: BTreeMap<PathBuf, SystemTime>,
    has_newer: bool,
    /// The whole entries that were renamed, because they are a [share](Found::Share).
    set_aside: Vec<String>,
    /// The entries not to restore.
    skipped: BTreeSet<PathBuf>,
    /// See [`Setup::kept`].
    kept: BTreeSet<PathBuf>,
    /// The time of the snapshot, and the time that it gets here. They differ if the snapshot would otherwise look newer than the
    /// job's next checkpoint, or older than the files that were submitted with the job.
    shift: Option<(SystemTime, SystemTime)>,
    location: Option<Location>,
}

impl Target {
    /// Also renames half-written checkpoints that are newer than the snapshot, so that the job does not resume from one.
    fn survey(
        dir: &Dir,
        found: Found,
        saved_at: Option<SystemTime>,
        skipped: BTreeSet<PathBuf>,
        location: Option<Location>,
    ) -> io::Result<Target> {
        let mut target = Target { skipped, location, ..Target::default() };
        let saved_at = saved_at.or((found == Found::Share).then_some(SystemTime::UNIX_EPOCH));
        let Some(saved_at) = saved_at else { return Ok(target) };
        if found == Found::Nothing {
            let now = SystemTime::now();
            let must_shift = saved_at > now || dir.entries()?.next().is_some();
            return Ok(Target { shift: must_shift.then_some((saved_at, now)), ..target });
        }
        for entry in Listing::read(dir)?.entries {
            let is_newer = entry.modified > saved_at;
            if found == Found::Share && entry.role != checkpoint_dir::Role::Log {
                if !is_newer {
                    continue;
                }
                target.set_aside.push(entry.name.clone());
            } else if !is_newer || entry.integrity(dir, true) != Integrity::Truncated {
                target.has_newer |= is_newer && entry.role == checkpoint_dir::Role::Checkpoint;
                target.local.insert(entry.name.into(), entry.modified);
                continue;
            }
            match dir.rename(&entry.name, dir, own_names::incomplete(&entry.name)) {
                // Another node of the gang shares the directory.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                renamed => renamed?,
            }
        }
        Ok(target)
    }

    /// Whether the directory has the entry `name` from the time `at` or later.
    fn has(&self, name: &Path, at: SystemTime) -> bool {
        self.local.get(name).is_some_and(|it| *it >= at)
    }

    fn extract(
        &self,
        dir: &Dir,
        manifest: &Manifest,
        download: blob::Download,
    ) -> blob::Result<()> {
        let mut extractor = Extractor::new(dir, Limits::default())?;
        let times = manifest.entries.iter().map(|(name, at)| (Path::new(name), *at)).into_map();
        let (attributes, sink) = (manifest.attributes.iter(), &mut extractor);
        let mut filter = Filter { target: self, times, attributes, sink, written: Vec::new() };
        download.copy_to(&mut filter)?;
        let mut written = filter.written;
        extractor.finish()?;
        self.write_links(dir, manifest)?;
        // Snapshots of older workers do not list their directories.
        if manifest.attributes.is_empty() && manifest.gang.is_none() {
            let entries =
                manifest.entries.iter().filter(|(name, at)| !self.has(name.as_ref(), *at));
            written.extend(entries.map(|(name, at)| (PathBuf::from(name), *at, None)));
        }
        // The permissions of a directory may forbid access to what is in it.
        for (path, at, mode) in written.into_iter().rev() {
            let shifted = |(old, new): (SystemTime, SystemTime)| {
                new.checked_sub(old.duration_since(at).unwrap_or_default())
            };
            let set = || -> io::Result<()> {
                let file = open(dir, &path)?;
                file.set_modified(self.shift.and_then(shifted).unwrap_or(at))?;
                // The next node's snapshot is merged into the same directories.
                let own = if file.metadata()?.is_dir() { 0o700 } else { 0o400 };
                let mode = mode.map(|it| Permissions::from_mode((it & 0o777) | own));
                mode.map_or(Ok(()), |it| file.set_permissions(it))
            };
            match set() {
                // A shared directory may belong to another user, or be on a file system without these attributes.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::PermissionDenied | ErrorKind::Unsupported
                    ) => {}
                result => result.map_err(io_error("set the time of", &path))?,
            }
        }
        Ok(())
    }

    /// Writes the links, and the text file `latest`. Absolute links into the checkpoint directory follow it to a new path.
    fn write_links(&self, dir: &Dir, manifest: &Manifest) -> blob::Result<()> {
        let replace = |path: &Path, create: &dyn Fn(&str) -> io::Result<()>| {
            let has_parent = dir.is_dir(Path::new(".").join(path.parent().unwrap_or(path)));
            if !has_parent
                || self.kept.contains(path)
                || (self.has_newer && dir.symlink_metadata(path).is_ok())
            {
                return Ok(());
            }
            let temp = own_names::partial();
            create(&temp)
                .and_then(|()| dir.rename(&temp, dir, path))
                .map_err(io_error("write", path))
        };
        let plain = manifest.links.iter().map(|(path, to)| (Path::new(path), Path::new(to)));
        let others = manifest.other_links.iter().map(|(path, to)| (Path::new(path), Path::new(to)));
        let moved = manifest.location.as_ref().zip(self.location.as_ref()).filter(|(a, b)| a != b);
        for (stored, to) in plain.chain(others) {
            let Some(path) = blob::checkpoint_path(stored) else { continue };
            let rebased = moved.and_then(|(old, new)| {
                let below = to.strip_prefix(&old.path).or(to.strip_prefix(&old.resolved));
                Some(Path::new(&new.path).join(below.ok()?))
            });
            replace(path, &|temp| dir.symlink_contents(rebased.as_deref().unwrap_or(to), temp))?;
        }
        let latest = manifest.latest.as_ref().filter(|_| !manifest.links.contains_key(LATEST));
        let Some(name) = latest else { return Ok(()) };
        let end = if manifest.latest_has_newline { "\n" } else { "" };
        replace(Path::new(LATEST), &|temp| dir.write(temp, format!("{name}{end}")))
    }
}

/// Passes on the files and directories that the [`Target`] needs.
struct Filter<'a> {
    target: &'a Target,
    /// The modification times of the checkpoints and side files, from [`Manifest::entries`].
    times: BTreeMap<&'a Path, SystemTime>,
    attributes: std::slice::Iter<'a, (SystemTime, u32)>,
    sink: &'a mut dyn Sink,
    /// What was passed on, with its modification time and permissions.
    written: Vec<(PathBuf, SystemTime, Option<u32>)>,
}

impl Sink for Filter<'_> {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> blob::Result<()> {
        let is_link = matches!(entry.kind, Kind::Symlink { .. });
        let Some(path) = blob::checkpoint_path(&entry.path).filter(|_| !is_link) else {
            return Ok(());
        };
        let own = self.attributes.next();
        let saved_at = path.ancestors().find_map(|it| self.times.get(it)).copied();
        let Some(at) = own.map(|it| it.0).or(saved_at) else { return Ok(()) };
        let (target, saved_at) = (self.target, saved_at.unwrap_or(at));
        if path.ancestors().any(|it| target.skipped.contains(it) || target.has(it, saved_at)) {
            return Ok(());
        }
        self.written.push((path.to_owned(), at, own.map(|it| it.1)));
        self.sink.add(&Entry { path: path.to_owned(), kind: entry.kind.clone() }, contents)
    }
}

#[cfg(test)]
mod tests;
