//! Writes the last snapshot of an earlier attempt into the directories of a new one.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use anyhow::Context as _;

use super::continuation::Continuation;
use super::write::{Target, restore};
use crate::agent::staging::user::{self, io_error};
use crate::agent::staging::{
    draft::Draft, failure::explain_denial, plan::Plan, snapshots::location::Setup,
};
use crate::data::checkpoint_dir::entry::{LATEST, entries};
use crate::data::checkpoint_dir::formats::Integrity;
use crate::data::checkpoint_dir::listing::{list, open};
use crate::data::checkpoint_dir::names::step;
use crate::data::own_names;
use drigs_client::blob::{
    self, Content, Dir, Layer, Location, SNAPSHOT_ARTIFACTS, SNAPSHOT_RESULTS, unix_nanos,
};
use drigs_client::spawn_blocking;
use drigs_core::model::{Assignment, Collect as _};

/// Maximum length of a message from a layer in the job's output, in characters.
const MAX_NOTICE_CHARS: usize = 2000;

/// Restores the snapshot with these `layers`, and returns messages for the job's output. `is_new` is about the checkpoint directory.
pub async fn all(
    Assignment { spec, attempt, .. }: &Assignment,
    layers: &[Layer],
    (draft, results_file, is_new): (&Arc<Draft>, &Path, bool),
    (plan, setup): (&Plan, &Setup),
    continuation: &Continuation,
) -> anyhow::Result<Vec<String>> {
    let mut notices = Vec::new();
    let context = "cannot restore the artifacts and results of the earlier attempt";
    if let Some(path) = plan.working_dir.clone() {
        let restored =
            artifacts(layers, &draft.target_at(path), &continuation.kept_below(Path::new("")))
                .await;
        match restored.map_err(|error| explain_denial(error, plan)) {
            // The job can still resume from its checkpoint.
            Err(blob::Error::Refused(cause)) => notices.push(format!("{context}: {cause}")),
            result => result.context(context)?,
        }
    }
    if !layers.is_empty() {
        let (own, file) = (draft.clone(), results_file.to_owned());
        let target = spawn_blocking(move || own.results_target(&file)).await?.context(context)?;
        results(layers, &target, plan.node).await.context(context)?;
    }
    let kept = blob::edits::synced_dir(spec, attempt.task.index)
        .map(|it| continuation.kept_below(&it))
        .unwrap_or_default();
    let target = draft.checkpoint_target(plan.checkpoint_dir.clone().unwrap_or_default(), is_new);
    let restored = checkpoints(layers, &target, &kept, setup.location.as_ref()).await;
    notices.extend(restored.context("cannot restore the job's checkpoint directory")?);
    Ok(notices)
}

/// Writes the artifacts of the snapshot with these `layers`, except at the paths that are `kept`. The newer files of a directory that
/// outlasts attempts stay.
async fn artifacts(
    layers: &[Layer],
    target: &Target,
    kept: &BTreeSet<PathBuf>,
) -> blob::Result<()> {
    let layer = section(layers, kept, |it| it.strip_prefix(SNAPSHOT_ARTIFACTS).ok());
    restore(without_present(layer, target, i64::ge).await?, target, None).await
}

/// Leaves out what a directory that outlasts attempts has. `stays` compares its time there with that in the layer.
async fn without_present(
    mut layer: Layer,
    target: &Target,
    stays: fn(&i64, &i64) -> bool,
) -> blob::Result<Layer> {
    if target.is_own || layer.items.is_empty() {
        return Ok(layer);
    }
    let enter = target.enter.clone();
    blob::on_thread(move || {
        let dir = enter()?;
        let local = |path: &Path| {
            dir.symlink_metadata(path)
                .and_then(|it| it.modified())
                .map(|it| unix_nanos(it.into_std()))
        };
        layer.items.retain(|path, it| {
            !local(path).is_ok_and(|at| it.attributes.is_some_and(|it| stays(&at, &it.modified)))
        });
        Ok(layer)
    })
    .await
}

/// Writes the results file of `node`.
async fn results(layers: &[Layer], target: &Target, node: u32) -> blob::Result<()> {
    let Some(own) = layers.iter().find(|it| it.about.node == node) else { return Ok(()) };
    let mut layer = own.select(|it| it.strip_prefix(SNAPSHOT_RESULTS).ok().map(Path::to_owned));
    // A container may run as another user than the worker's.
    layer.items.values_mut().flat_map(|it| &mut it.attributes).for_each(|it| it.mode = 0o666);
    restore(layer, target, None).await
}

/// Writes the checkpoint directory, which the job sees at `location`, except the paths that are `kept`. Returns messages for the job's output.
async fn checkpoints(
    layers: &[Layer],
    target: &Target,
    kept: &BTreeSet<PathBuf>,
    location: Option<&Location>,
) -> blob::Result<Vec<String>> {
    let mut layer = section(layers, kept, blob::checkpoint_path);
    let shorten = |text: &String| text.chars().take(MAX_NOTICE_CHARS).collect::<String>();
    let mut notices = Vec::from_iter(
        layers
            .iter()
            .flat_map(|it| &it.about.omissions)
            .into_set()
            .into_iter()
            .take(4)
            .map(shorten),
    );
    if let Some((old, new)) =
        layer.about.location.as_ref().zip(location).filter(|(old, new)| old != new)
    {
        notices.push(match old.path == new.path {
            false => format!(
                "the checkpoint directory was {} and is {} on this worker, so absolute paths in checkpoints are no longer valid; to keep one path, give --checkpoint-dir an absolute one",
                shorten(&old.path),
                new.path
            ),
            true => format!(
                "the path of the checkpoint directory has a symbolic link that led to {} and now leads to {}, so a program that resolves links, such as Lightning, does not find its best checkpoint; to avoid that, omit a relative --checkpoint-dir, and give all workers the same --data-dir",
                shorten(&old.resolved),
                new.resolved
            ),
        });
        for item in layer.items.values_mut() {
            if let Content::Symlink(to) = &mut item.content
                && let Ok(below) = to.strip_prefix(&old.path).or(to.strip_prefix(&old.resolved))
            {
                *to = Path::new(&new.path).join(below);
            }
        }
    }
    keep_common_step(layers, &mut layer);
    let newest = || layer.items.values().flat_map(|it| it.attributes).map(|it| it.modified).max();
    let saved_at = layer.about.taken.map(|it| unix_nanos(it.1)).or_else(newest).unwrap_or(0);
    // After a machine whose clock is ahead, the snapshot would look newer than the job's next checkpoint.
    let shift = (saved_at - unix_nanos(SystemTime::now())).max(0);
    layer.items.values_mut().flat_map(|it| &mut it.attributes).for_each(|it| it.modified -= shift);
    let (enter, is_own, latest) = (target.enter.clone(), target.is_own, layer.about.latest.clone());
    let directories = layers.iter().map(|it| it.about.directory).into_set();
    let survey = move || {
        let dir = enter()?;
        if is_own || directories.is_empty() {
            Ok((false, false, None))
        } else {
            survey(&dir, saved_at, &directories)
        }
    };
    let (is_same, has_newer, set_aside) = blob::on_thread(survey).await?;
    notices.extend(set_aside.map(|name| format!(
        "this machine had files that are newer than the stored checkpoint, such as `{}`; they are only one node's share, so they were renamed to `.incomplete-…`",
        name.escape_debug()
    )));
    if !(is_same && has_newer) {
        let (enter, latest) =
            (target.enter.clone(), latest.filter(|_| !layer.items.contains_key(Path::new(LATEST))));
        restore(
            without_present(layer, target, if is_same { i64::ge } else { i64::eq }).await?,
            target,
            None,
        )
        .await?;
        if let Some(text) = latest {
            blob::on_thread(move || {
                enter()?.write(LATEST, text).map_err(io_error("write", LATEST))
            })
            .await?;
        }
    }
    Ok(notices)
}

fn section(layers: &[Layer], kept: &BTreeSet<PathBuf>, place: fn(&Path) -> Option<&Path>) -> Layer {
    let place = |path: &Path| {
        place(path).filter(|it| !it.ancestors().any(|it| kept.contains(it))).map(Path::to_owned)
    };
    Layer::merge(layers.iter().map(|it| it.select(place)))
}

/// Looks at a directory that outlasts attempts. Returns whether it is the one from which all nodes took the snapshot, and whether it has a
/// newer checkpoint. Renames the newer checkpoints that are half-written, or that are only one node's share, and returns one of the latter.
fn survey(
    dir: &Dir,
    saved_at: i64,
    directories: &BTreeSet<Option<u64>>,
) -> blob::Result<(bool, bool, Option<String>)> {
    let mut listing = list(dir, &[PathBuf::new()])?;
    listing.retain(|path, _| !path.iter().next().is_some_and(own_names::is_set_apart));
    let (all, mut share, mut has_newer) = (entries(&listing), None, false);
    for entry in all.iter().filter(|it| it.modified > saved_at && !it.is_log) {
        let name = entry.path.to_string_lossy();
        if directories.len() > 1 {
            share = Some(name.clone().into_owned());
        } else if entry.integrity(&|it| open(dir, it)) != Integrity::Truncated {
            has_newer = true;
            continue;
        }
        match dir.rename(entry.path, dir, own_names::incomplete(&name)) {
            // Another node of the gang shares the directory.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            renamed => renamed.map_err(io_error("rename", entry.path))?,
        }
    }
    // An old snapshot does not say where it was taken.
    let is_same = directories.len() == 1
        && (directories.contains(&user::identify(dir)) || directories.contains(&None));
    Ok((is_same, has_newer, share))
}

/// Makes a gang resume from the newest step that all its nodes have, if they took their old snapshots without regard to each other.
fn keep_common_step(layers: &[Layer], merged: &mut Layer) {
    let top = |path: &Path| step(&path.iter().next()?.to_string_lossy());
    let steps = layers
        .iter()
        .filter(|it| it.about.is_uncoordinated)
        .map(|it| it.items.keys().filter_map(|it| top(it)).into_set());
    let Some(common) =
        steps.filter(|it| !it.is_empty()).reduce(|a, b| &a & &b).and_then(|it| it.last().copied())
    else {
        return;
    };
    let name = merged
        .items
        .keys()
        .find(|it| top(it) == Some(common))
        .and_then(|it| it.iter().next())
        .unwrap_or_default()
        .to_owned();
    let is_later = |path: &Path| top(path) > Some(common);
    if let Some(text) = merged.about.latest.as_mut().filter(|it| is_later(it.trim().as_ref())) {
        *text = text.replace(text.trim(), &name.to_string_lossy());
        merged.items.remove(Path::new(LATEST));
    }
    merged.items.retain(|path, it| {
        if let Content::Symlink(to) = &mut it.content
            && to.file_name().is_some_and(|it| is_later(it.as_ref()))
        {
            to.set_file_name(&name);
        }
        !is_later(path)
    });
}
