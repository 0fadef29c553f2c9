//! Edits the trees of a gang's nodes, so that together they have what one shared directory would have. No I/O.
//!
//! Each path is then in one tree, unless several nodes have written it or all have kept it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use super::super::{
    changes::{Changes, KEPT, Micros, Moves, path_id},
    outputs::Output,
    verdict::SeriesId,
};
use super::{
    contents::{Contents, Data, Item, Section},
    tally::series_id,
};
use crate::data::checkpoint_dir::{LATEST, names::step};
use drigs_client::blob::Kind;
use drigs_core::model::Collect as _;

/// An item with the cluster's time at which it was written, or moved by another node.
struct Timed {
    item: Item,
    at: Micros,
    is_moved: bool,
}

/// Applies each node's renamings and deletions of directories to the files of the others. `earlier` has each node's tree in the last
/// snapshot. A moved file is taken from there if the node has reused its path since.
///
/// Returns the nodes whose files of the last completed save are lost, because they have begun to write the next over them. Any directory
/// that lacks such files is among the part's omissions.
pub fn apply_moves(parts: &mut [Contents], earlier: &mut [Contents]) -> BTreeSet<usize> {
    let mut overwritten = BTreeSet::new();
    let all = Vec::from_iter(parts.iter_mut().map(|it| it.changes().clone()));
    let existing = parts.iter().flat_map(|it| &it.items).map(|it| it.path().to_owned()).into_set();
    for (node, (part, own)) in parts.iter_mut().zip(&all).enumerate() {
        let moves =
            Moves::new(own, all.iter().enumerate().filter(|it| it.0 != node).map(|it| it.1));
        let (mut items, mut obsolete) = (Vec::new(), Vec::new());
        let local = part.items.iter().map(|it| it.path().to_owned()).into_set();
        for item in std::mem::take(&mut part.items) {
            let id = path_id(item.path());
            match follow(item, own, &moves) {
                Some(it) => items.push(it),
                None => obsolete.extend(own.times.get(&id).map(|at| (id, *at))),
            }
        }
        if let Some(earlier) = earlier.get_mut(node) {
            let changes = earlier.changes().clone();
            let remaining = earlier.items.iter().filter(|it| {
                changes.time(it.path()) != KEPT || !own.deleted.contains(&path_id(it.path()))
            });
            items.extend(
                remaining
                    .filter_map(|it| follow(it.clone(), &changes, &moves))
                    .filter(|it| it.is_moved),
            );
        }
        let items = without_duplicates(items);
        let paths = items.iter().map(|it| it.item.path().to_owned()).into_set();
        let renamed = moves.iter().filter(|it| has_below(&local, Path::new(&it.from)));
        let renamed =
            Vec::from_iter(renamed.filter_map(|it| Some((it, Path::new(it.to.as_ref()?)))));
        let is_lost = |to: &Path| existing.contains(to) && !has_below(&paths, to);
        if renamed.last().is_some_and(|(it, to)| {
            is_lost(to) && !it.precedes_save() && has_below(&paths, Path::new(&it.from))
        }) {
            overwritten.insert(node);
        }
        if let Some((_, dir)) = renamed.iter().rfind(|it| is_lost(it.1)) {
            part.manifest.omissions.push(format!(
                "`{}` lacks the files of node {node}, which wrote the next save over them before they were stored; give each save its own directory",
                dir.strip_prefix(Output::Artifacts.prefix()).unwrap_or(dir).display()
            ));
        }
        let times = items.iter().filter(|it| it.at != Micros::MAX);
        *part.changes() = Changes {
            times: times.map(|it| (path_id(it.item.path()), it.at)).into_map(),
            moved: items
                .iter()
                .filter(|it| it.is_moved)
                .map(|it| path_id(it.item.path()))
                .into_set(),
            deleted: own.deleted.clone(),
            moves: own.cluster_moves().collect(),
            offset: 0,
        };
        part.manifest.gang.get_or_insert_default().obsolete = obsolete;
        part.items = items.into_iter().map(|it| it.item).collect();
    }
    overwritten
}

/// Removes the kept files that another node has written or deleted.
pub fn remove_outdated(parts: &mut [Contents]) {
    let mut outdated = BTreeSet::new();
    for part in parts.iter_mut() {
        let changes = part.changes().clone();
        let written = part.items.iter().filter(|it| changes.time(it.path()) != KEPT);
        outdated.extend(written.map(|it| path_id(it.path())).chain(changes.deleted.clone()));
    }
    for part in parts {
        let changes = part.changes().clone();
        // Each node has its own results file.
        let stays =
            |it: &Item| it.section() == Section::Results || !outdated.contains(&path_id(it.path()));
        part.items.retain(|it| changes.time(it.path()) != KEPT || stays(it));
    }
}

/// Removes the saves that not all nodes have finished: the entries above the `limits` of their series, and all other written entries with
/// those steps. A pointer to one of them then names the last entry that stays in its series.
pub fn trim(parts: &mut [Contents], limits: &BTreeMap<SeriesId, u64>) {
    let all = || parts.iter().flat_map(|it| &it.items).filter_map(|it| numbered_entry(it.path()));
    let is_above =
        |(name, step): &(&Path, u64)| limits.get(&series_id(name)).is_some_and(|it| step > it);
    let steps = all().filter(is_above).map(|it| it.1).into_set();
    let mut newest = BTreeMap::new();
    for (name, step) in all().filter(|it| !steps.contains(&it.1)) {
        let known = newest.entry(series_id(name)).or_insert((step, name.to_owned()));
        if step > known.0 {
            *known = (step, name.to_owned());
        }
    }
    let redirect = |target: &Path| {
        let name = target
            .file_name()
            .filter(|it| step(&it.to_string_lossy()).is_some_and(|it| steps.contains(&it)))?;
        let is_same_series = |it: &&PathBuf| {
            it.file_name().is_some_and(|it| series_id(it.as_ref()) == series_id(name.as_ref()))
        };
        Some(
            target
                .with_file_name(newest.values().map(|it| &it.1).find(is_same_series)?.file_name()?),
        )
    };
    for part in parts {
        let changes = part.changes().clone();
        let is_trimmed = |path: &Path| numbered_entry(path).is_some_and(|it| steps.contains(&it.1));
        part.items.retain(|it| !is_trimmed(it.path()) || changes.time(it.path()) == KEPT);
        let latest = part.manifest.latest.as_ref().and_then(|it| redirect(Path::new(it)));
        let latest = latest.map(|it| it.to_string_lossy().into_owned());
        let end = if part.manifest.latest_has_newline { "\n" } else { "" };
        for Item { entry, data, .. } in &mut part.items {
            match (&mut entry.kind, &latest) {
                (Kind::Symlink { target }, _) => {
                    *target = redirect(target).unwrap_or(target.clone())
                }
                (Kind::File { size, .. }, Some(name)) if entry.path == Path::new(LATEST) => {
                    (*size, *data) =
                        ((name.len() + end.len()) as u64, Data::Text(format!("{name}{end}")));
                }
                (Kind::File { .. } | Kind::Directory, _) => {}
            }
        }
        part.manifest.latest = latest.or(part.manifest.latest.take());
    }
}

fn follow(item: Item, changes: &Changes, moves: &Moves) -> Option<Timed> {
    let (at, was_moved) =
        (changes.time(item.path()), changes.moved.contains(&path_id(item.path())));
    let (path, moved_at) = moves.follow(item.path(), at, was_moved)?;
    Some(Timed { item: item.at(path), at: moved_at.unwrap_or(at), is_moved: moved_at.is_some() })
}

/// Of the items with one path, keeps the one that the node has written there itself, or else the one that arrived last.
fn without_duplicates(items: Vec<Timed>) -> Vec<Timed> {
    let rank = |it: &Timed| (it.at != KEPT && !it.is_moved, it.at);
    let mut best = BTreeMap::new();
    for (index, it) in items.iter().enumerate() {
        let known = best.entry(it.item.path()).or_insert(index);
        if rank(it) > rank(&items[*known]) {
            *known = index;
        }
    }
    let best = best.into_values().into_set();
    items.into_iter().enumerate().filter(|it| best.contains(&it.0)).map(|it| it.1).collect()
}

/// Whether `paths` has something in the directory `dir`.
fn has_below(paths: &BTreeSet<PathBuf>, dir: &Path) -> bool {
    paths.range(dir.to_owned()..).find(|it| *it != dir).is_some_and(|it| it.starts_with(dir))
}

/// Returns the [entry](crate::data::checkpoint_dir::Entry) that has `path`, if that has a step.
fn numbered_entry(path: &Path) -> Option<(&Path, u64)> {
    let is_numbered = |it: &&Path| it.as_os_str().as_encoded_bytes().iter().any(u8::is_ascii_digit);
    let name = path.ancestors().filter(is_numbered).last()?;
    Some((name, step(&name.to_string_lossy())?))
}
