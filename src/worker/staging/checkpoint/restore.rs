//! Writes the checkpoint of an earlier attempt into the checkpoint directory of a new one.

use std::{
    collections::BTreeSet,
    io::{self, Read},
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::{
    formats::Integrity,
    manifest::Manifest,
    scan::{self, Listing},
    select::step,
};
use crate::api::blob::ChunkStore;
use crate::blob::{self, Dir, Entry, Extractor, Limits, Sink, Tree};
use crate::model::TreeRef;
use crate::worker::{driver::checkpoints::LATEST, staging::user::io_error};

/// The longest timer tick of a Linux kernel, which limits the precision of file modification times.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// A function that switches the calling thread to the job's user, and opens the checkpoint directory.
pub type Enter = Arc<dyn Fn() -> blob::Result<Dir> + Send + Sync>;

/// Downloads a task's saved checkpoint into its checkpoint directory. `stored` has one upload per node; if several contain the same
/// file, the first wins.
///
/// Unless `is_new` says that the directory was just created, it may hold newer checkpoints from an earlier attempt. Those are kept.
pub async fn restore(
    store: &Arc<dyn ChunkStore>,
    stored: &[TreeRef],
    enter: Enter,
    is_new: bool,
) -> blob::Result<()> {
    let (mut trees, mut manifests) = (Vec::new(), Vec::new());
    for TreeRef { root, .. } in stored {
        let tree = Tree::open(store, *root).await?;
        manifests.push(Manifest::read(&tree).await?);
        trees.push(tree);
    }
    keep_common_step(&mut manifests);
    let saved_at = manifests.iter().flat_map(|it| &it.entries).map(|(_, at)| *at).max();
    let open = enter.clone();
    let list = move || match (open()?, saved_at.filter(|_| !is_new)) {
        (dir, Some(at)) => set_aside_truncated(&dir, at).map_err(io_error("read", ".")),
        (_, None) => Ok(Listing::default()),
    };
    let local = blob::on_thread(list).await?;
    let is_current =
        |name: &str, at| local.entries.iter().any(|it| it.name == name && it.modified() >= at);
    let has_newer = local.entries.iter().any(|it| Some(it.modified()) > saved_at);
    for (tree, mut manifest) in trees.into_iter().zip(manifests).rev() {
        manifest.entries.retain(|(name, at)| !is_current(name, *at));
        if manifest.entries.is_empty() {
            continue;
        }
        let enter = enter.clone();
        let write = move |download: blob::Download| {
            let dir = enter()?;
            let mut extractor = Extractor::new(&dir, Limits::default())?;
            let names = manifest.entries.iter().map(|(name, _)| Path::new(name)).collect();
            download.copy_to(&mut Filter { names, sink: &mut extractor })?;
            extractor.finish()?;
            mark_newest(&dir, &manifest, has_newer).map_err(io_error("write to", "."))
        };
        tree.download(Path::new(""), write).await?;
    }
    // File times come from a coarse clock, and must show that these entries are older than the job.
    tokio::time::sleep(CLOCK_TICK * 2).await;
    Ok(())
}

/// Makes all nodes of a multi-node job resume from the same training step. Each manifest lists the checkpoint files that one node
/// uploaded. Finds the newest step that all nodes have, and removes the files of later steps from the manifests. Does nothing if
/// the nodes have no step in common.
fn keep_common_step(manifests: &mut [Manifest]) {
    let steps = manifests.iter().map(|it| it.steps().collect::<BTreeSet<_>>());
    let steps: Vec<_> = steps.filter(|it| !it.is_empty()).collect();
    let is_common = |step: &&u64| steps.iter().all(|it| it.contains(step));
    let Some(&common) = steps.iter().flatten().filter(is_common).max() else { return };
    for manifest in manifests {
        manifest.entries.retain(|(name, _)| step(name).is_none_or(|step| step <= common));
        let kept = manifest.entries.iter().rev().find(|(name, _)| step(name) == Some(common));
        for target in manifest.latest.iter_mut().chain(manifest.links.values_mut()) {
            if let Some((name, _)) = kept.filter(|_| step(target) > Some(common)) {
                target.clone_from(name);
            }
        }
    }
}

/// Renames half-written checkpoints in `dir` to hidden names, so that the job does not resume from one, and returns the remaining
/// entries. Only entries modified after `saved_at`, the time of the checkpoint being restored, are checked.
fn set_aside_truncated(dir: &Dir, saved_at: SystemTime) -> io::Result<Listing> {
    let mut listing = Listing::read(dir)?;
    let is_truncated = |it: &mut scan::Entry| {
        it.modified() > saved_at && it.integrity(dir) == Integrity::Truncated
    };
    for entry in listing.entries.extract_if(.., is_truncated) {
        let hidden = format!(".incomplete-{:x}-{}", rand::random::<u32>(), entry.name);
        match dir.rename(&entry.name, dir, hidden) {
            // Another node of the gang shares the directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
    }
    Ok(listing)
}

/// Restores the modification times and links by which the job finds its newest checkpoint.
fn mark_newest(dir: &Dir, manifest: &Manifest, has_newer: bool) -> io::Result<()> {
    for (name, saved_at) in &manifest.entries {
        let at = if has_newer { *saved_at } else { SystemTime::now() };
        scan::open(dir, Path::new(name))?.set_modified(at)?;
    }
    let text = manifest.latest.iter().filter(|_| !manifest.links.contains_key(LATEST));
    let links = manifest.links.iter().map(|(name, target)| (name.as_str(), target, true));
    for (name, target, is_link) in links.chain(text.map(|target| (LATEST, target, false))) {
        if !has_newer || !dir.exists(name) {
            let temp = format!(".drigs-{:x}", rand::random::<u64>());
            match (is_link, manifest.latest_has_newline) {
                (true, _) => dir.symlink(target, &temp)?,
                (false, true) => dir.write(&temp, format!("{target}\n"))?,
                (false, false) => dir.write(&temp, target)?,
            }
            dir.rename(&temp, dir, name)?;
        }
    }
    Ok(())
}

/// A filter that extracts only the named top-level files and directories of a checkpoint.
struct Filter<'a> {
    names: BTreeSet<&'a Path>,
    sink: &'a mut dyn Sink,
}

impl Sink for Filter<'_> {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> blob::Result<()> {
        if entry.path.ancestors().any(|it| self.names.contains(it)) {
            return self.sink.add(entry, contents);
        }
        io::copy(contents, &mut io::sink()).map(drop).map_err(io_error("read", &entry.path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(names: &[&str]) -> Manifest {
        let entries = names.iter().map(|it| (it.to_string(), SystemTime::UNIX_EPOCH)).collect();
        Manifest { entries, latest: names.last().map(ToString::to_string), ..Manifest::default() }
    }

    #[test]
    fn a_gang_resumes_from_a_step_that_all_nodes_have() {
        let mut nodes =
            [manifest(&["step-2", "step-3"]), manifest(&["step-1", "step-2"]), manifest(&["args"])];
        keep_common_step(&mut nodes);
        assert_eq!(
            nodes,
            [manifest(&["step-2"]), manifest(&["step-1", "step-2"]), manifest(&["args"])]
        );
    }
}
