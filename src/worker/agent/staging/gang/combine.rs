//! Edits the layers of a gang's nodes, so that together they have what one shared directory would have.
//!
//! Each path is then in one layer, unless several nodes have written it or all have kept it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::changes::{Changes, KEPT, Micros, Moves, PathId, path_id};
use super::given::is_own;
use drigs_client::api::blob::{ChunkStore, NodeRoot};
use drigs_client::blob::{
    self, Content, Item, Layer, SNAPSHOT_ARTIFACTS, SNAPSHOT_OTHER, SNAPSHOT_RESULTS,
};
use drigs_core::model::{AttemptId, Collect as _};

/// A layer's [`gang`](blob::About::gang). This is a stored format: fields may be added but never changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Gang {
    pub changes: Changes,
    /// The versions of this node's files that other nodes have deleted. It need not upload them again.
    pub obsolete: Vec<(PathId, Micros)>,
    /// The node's last status, in a [part](drigs_core::model::BlobKey::part).
    pub status: serde_json::Value,
}

/// One node's layer, and how its files came to be.
#[derive(Clone, Default)]
pub struct Part {
    pub layer: Layer,
    pub gang: Gang,
}

impl Gang {
    pub fn of(about: &blob::About) -> Gang {
        Gang::deserialize(&about.gang).unwrap_or_default()
    }

    pub fn to_json(&self) -> serde_json::Value {
        serde_json::to_value(self).expect("it has a JSON form")
    }
}

impl Part {
    pub async fn read(
        store: &Arc<dyn ChunkStore>,
        root: drigs_core::model::BlobHash,
    ) -> blob::Result<Part> {
        let mut layer = Layer::read(store, root).await?;
        let gang = Gang::of(&layer.about);
        layer.about.gang.take();
        Ok(Part { layer, gang })
    }

    /// Returns what each of the `nodes` of `attempt` has in the `snapshot`. A snapshot that the store has lost has nothing.
    pub async fn of_snapshot(
        store: &Arc<dyn ChunkStore>,
        snapshot: &[NodeRoot],
        attempt: AttemptId,
        nodes: u32,
    ) -> blob::Result<Vec<Part>> {
        let all = match try_join_all(snapshot.iter().map(|it| Part::read(store, it.root))).await {
            Err(error) if error.is_transient() => return Err(error),
            read => read.unwrap_or_default(),
        };
        let of_node = |node| {
            let own = || all.iter().filter(|it| is_own(&it.layer, node, nodes));
            let mut layer = Layer::merge(own().map(|it| it.layer.clone()));
            layer.items.retain(|path, it| {
                !path.starts_with(SNAPSHOT_OTHER) && !matches!(it.content, Content::Deleted)
            });
            let kept = || Changes {
                times: layer.items.keys().map(|it| (path_id(it), KEPT)).into_map(),
                ..Changes::default()
            };
            let same = own().find(|it| it.layer.about.taken.is_some_and(|it| it.0 == attempt));
            let changes = same.map_or_else(kept, |it| it.gang.changes.clone());
            Part { layer, gang: Gang { changes, ..Gang::default() } }
        };
        Ok((0..nodes).map(of_node).collect())
    }
}

/// Whether a node has renamed a directory, so that [`combine`] needs the last snapshot.
pub fn has_renamings(parts: &[Part]) -> bool {
    parts.iter().flat_map(|it| &it.gang.changes.moves).any(|it| it.to.is_some())
}

/// Applies each node's renamings and deletions to the files of the others. `earlier` has each node's layer in the last snapshot. A moved
/// file is taken from there if the node has reused its path since.
///
/// Returns a node whose files of the last completed save are lost, because it has begun to write the next over them. Any directory that
/// lacks such files is among the layer's omissions.
pub fn combine(parts: &mut [Part], earlier: &[Part]) -> Option<usize> {
    let mut overwritten = None;
    let all = Vec::from_iter(parts.iter().map(|it| it.gang.changes.clone()));
    let is_deleted = |it: &Item| matches!(it.content, Content::Deleted);
    let existing = parts
        .iter()
        .flat_map(|it| &it.layer.items)
        .filter(|it| !is_deleted(it.1))
        .map(|it| it.0.clone())
        .into_set();
    for (node, (Part { layer, gang }, own)) in parts.iter_mut().zip(&all).enumerate() {
        let moves =
            Moves::new(own, all.iter().enumerate().filter(|it| it.0 != node).map(|it| it.1));
        let local: BTreeMap<_, _>;
        (layer.items, local) =
            std::mem::take(&mut layer.items).into_iter().partition(|it| is_deleted(&it.1));
        // Each item has the cluster's time at which it was written or moved, and whether another node has moved it.
        let mut items = BTreeMap::<PathBuf, (Item, Micros, bool)>::new();
        let mut follow = |path: &Path, item: &Item, changes: &Changes, only_moved: bool| {
            let at = changes.time(path);
            let (path, moved_at) =
                moves.follow(path, at, changes.moved.contains(&path_id(path)))?;
            let new = (item.clone(), moved_at.unwrap_or(at), moved_at.is_some());
            // What the node has written there itself wins, and otherwise what arrived last.
            let rank = |it: &(Item, Micros, bool)| (it.1 != KEPT && !it.2, it.1);
            if (new.2 || !only_moved) && items.get(&path).is_none_or(|old| rank(old) < rank(&new)) {
                items.insert(path, new);
            }
            Some(())
        };
        for (path, item) in &local {
            if follow(path, item, own, false).is_none() {
                gang.obsolete.extend(own.times.get(&path_id(path)).map(|at| (path_id(path), *at)));
            }
        }
        for Part { layer, gang: Gang { changes, .. } } in earlier.get(node).into_iter() {
            let remaining = layer
                .items
                .iter()
                .filter(|it| changes.time(it.0) != KEPT || !own.deleted.contains(&path_id(it.0)));
            remaining.for_each(|(path, item)| _ = follow(path, item, changes, true));
        }
        let renamed = moves.iter().filter(|it| has_below(&local, it.from.as_ref()));
        let renamed =
            Vec::from_iter(renamed.filter_map(|it| Some((it, Path::new(it.to.as_ref()?)))));
        let is_lost = |to: &Path| existing.contains(to) && !has_below(&items, to);
        if renamed.last().is_some_and(|(it, to)| {
            is_lost(to) && !it.precedes_save() && has_below(&items, it.from.as_ref())
        }) {
            overwritten = Some(node);
        }
        if let Some((_, dir)) = renamed.iter().rfind(|it| is_lost(it.1)) {
            layer.about.omissions.push(format!(
                "`{}` lacks the files of node {node}, which wrote the next save over them before they were stored; give each save its own directory",
                dir.strip_prefix(SNAPSHOT_ARTIFACTS).unwrap_or(dir).display()
            ));
        }
        gang.changes = Changes {
            times: items.iter().map(|(path, it)| (path_id(path), it.1)).into_map(),
            moved: items.iter().filter(|it| it.1.2).map(|it| path_id(it.0)).into_set(),
            deleted: own.deleted.clone(),
            ..Changes::default()
        };
        layer.items.extend(items.into_iter().map(|(path, it)| (path, it.0)));
    }
    remove_outdated(parts);
    overwritten
}

/// Removes the kept files that another node has written or deleted.
fn remove_outdated(parts: &mut [Part]) {
    let mut outdated = BTreeSet::new();
    for Changes { times, deleted, .. } in parts.iter().map(|it| &it.gang.changes) {
        outdated.extend(
            times.iter().filter(|it| *it.1 != KEPT).map(|it| *it.0).chain(deleted.iter().copied()),
        );
    }
    for Part { layer, gang } in parts {
        // Each node has its own results file.
        layer.items.retain(|path, _| {
            gang.changes.time(path) != KEPT
                || path.starts_with(SNAPSHOT_RESULTS)
                || !outdated.contains(&path_id(path))
        });
    }
}

/// Whether `items` has something in the directory `dir`.
fn has_below<T>(items: &BTreeMap<PathBuf, T>, dir: &Path) -> bool {
    items.range(dir.to_owned()..).find(|it| it.0 != dir).is_some_and(|it| it.0.starts_with(dir))
}
