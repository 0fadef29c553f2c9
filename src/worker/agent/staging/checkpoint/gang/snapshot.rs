//! Makes the trees of a gang's next snapshot from a [`Proposal`] and the previous snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::SystemTime,
};

use futures::future::try_join_all;

use super::super::{
    changes::{Changes, KEPT, path_id},
    manifest::Manifest,
    verdict::{History, Verdict},
};
use super::{
    combine,
    contents::{Contents, Item, Section},
    rounds::Proposal,
};
use crate::data::checkpoint_dir::LATEST;
use drigs_client::api::blob::{ChunkStore, NodeRoot};
use drigs_client::blob::{self, Kind, SNAPSHOT_OTHER};
use drigs_core::model::{AttemptId, BlobKind, Collect as _, Sort as _};

/// The trees of a snapshot, by node.
#[derive(Clone, Default)]
pub struct Trees(BTreeMap<u32, Contents>);

impl Trees {
    pub async fn read(store: &Arc<dyn ChunkStore>, roots: &[NodeRoot]) -> blob::Result<Trees> {
        let all = try_join_all(
            roots.iter().map(|it| Contents::read(store, it.root, BlobKind::Checkpoint)),
        );
        Ok(Trees(roots.iter().map(|it| it.node).zip(all.await?).into_map()))
    }

    /// Returns the snapshot that follows this one with its final verdict, or `None` if it cannot be made.
    pub async fn next(
        self,
        store: &Arc<dyn ChunkStore>,
        attempt: AttemptId,
        (proposal, history): (&Proposal, &History),
    ) -> blob::Result<Option<(Trees, Verdict)>> {
        let Proposal { verdict, statuses, roots, .. } = proposal;
        let mut earlier =
            Vec::from_iter((0..roots.len()).map(|it| self.files_of(it, roots.len(), attempt)));
        let read = |root: &Option<_>| {
            let root = *root;
            async move {
                let Some(root) = root else { return Ok(None) };
                Contents::read(store, root, BlobKind::Checkpoint).await.map(Some)
            }
        };
        let uploaded = try_join_all(roots.iter().map(read)).await?;
        let mut parts = Vec::from_iter(
            uploaded.into_iter().zip(&earlier).map(|(it, old)| it.unwrap_or_else(|| old.clone())),
        );
        let nodes = combine::apply_moves(&mut parts, &mut earlier);
        let verdict = &match nodes.is_empty() || statuses.iter().all(|it| it.has_succeeded) {
            true => verdict.clone(),
            false => Verdict::Partial { nodes, is_overdue: false },
        };
        if let Verdict::WholeUpTo(limits) = verdict {
            combine::trim(&mut parts, limits);
        }
        combine::remove_outdated(&mut parts);
        let copy = format!("`drigs cp --checkpoint {}:{SNAPSHOT_OTHER} DIR` copies", attempt.task);
        let (others, doubt) = match verdict {
            Verdict::Partial { nodes, .. } => {
                let mut stored = self.0.values().flat_map(|it| &it.items);
                let instead = match stored.any(|it| it.section() != Section::Other) {
                    true => "an earlier one is",
                    false => "no earlier one is stored",
                };
                let doubt = format!(
                    "the job's newest save is not restored ({instead}), because {} had not finished it; {copy} what there is of it",
                    describe(nodes)
                );
                let trees = self.beside(parts, roots.iter().map(Option::is_some), doubt);
                return Ok(Some((trees, verdict.clone())));
            }
            // The trees of a released worker may have parts of an unfinished save, which only a restore removes.
            _ if self.is_released() && roots.contains(&None) => return Ok(None),
            Verdict::Doubtful(nodes) => {
                let doubt = format!(
                    "the job's newest save has no files of {}, unlike the save before it; if it needs them, {copy} that earlier save",
                    describe(nodes)
                );
                (Vec::from_iter(earlier.into_iter().map(|it| set_aside(it.items))), Some(doubt))
            }
            _ if history.has_new_save(statuses) => (Vec::new(), None),
            Verdict::Whole | Verdict::WholeUpTo(_) => {
                (self.0.values().map(other_items).collect(), self.doubt())
            }
        };
        let (entries, history) = (entries_of(&parts), history.after(statuses, verdict));
        let last = parts.len() - 1;
        others
            .into_iter()
            .enumerate()
            .for_each(|(node, it)| parts[node.min(last)].items.extend(it));
        for (node, Contents { items, manifest }) in (0..).zip(&mut parts) {
            manifest.latest.take_if(|_| items.iter().all(|it| it.path() != Path::new(LATEST)));
            (manifest.node, manifest.entries) = (node, entries.clone());
            let gang = manifest.gang.get_or_insert_default();
            (gang.attempt, gang.history, gang.doubt) =
                (attempt.to_string(), history.clone(), doubt.clone());
            (gang.status, gang.is_released) = (None, false);
        }
        Ok(Some((Trees((0..).zip(parts).into_map()), verdict.clone())))
    }

    pub fn doubt(&self) -> Option<String> {
        self.0.values().find_map(|it| it.manifest.gang.as_ref()?.doubt.clone())
    }

    /// Whether there are files that are not restored.
    pub fn has_others(&self) -> bool {
        let mut items = self.0.values().flat_map(|it| &it.items);
        items.any(|it| it.section() == Section::Other && it.entry.kind != Kind::Directory)
    }

    /// Drops those files, and the advice to copy them.
    pub fn drop_others(&mut self) {
        for Contents { items, manifest } in self.0.values_mut() {
            items.retain(|it| it.section() != Section::Other);
            let doubt = manifest.gang.as_mut().and_then(|it| it.doubt.as_mut());
            doubt.into_iter().for_each(|it| it.truncate(it.find(';').unwrap_or(it.len())));
        }
    }

    pub async fn write(&self, store: &Arc<dyn ChunkStore>) -> blob::Result<Vec<NodeRoot>> {
        let all =
            try_join_all(self.0.values().map(|it| it.clone().write(store, BlobKind::Checkpoint)))
                .await?;
        Ok(self.0.keys().zip(all).map(|(node, root)| NodeRoot { node: *node, root }).collect())
    }

    fn is_released(&self) -> bool {
        self.0.len() > 1 && self.0.values().any(|it| it.manifest.is_released())
    }

    /// Returns the restorable files of one of `count` nodes. The first node takes over those of any further nodes.
    pub fn files_of(&self, node: usize, count: usize, attempt: AttemptId) -> Contents {
        let mut own = self.0.get(&(node as u32)).cloned().unwrap_or_default();
        let further = self.0.range(count as u32..).filter(|_| node == 0).flat_map(|it| &it.1.items);
        let mut paths = BTreeSet::new();
        own.items.extend(further.filter(|it| it.section() != Section::Results).cloned());
        own.items.retain(|it| it.section() != Section::Other && paths.insert(it.path().to_owned()));
        if own.manifest.gang.as_ref().is_none_or(|it| it.attempt != attempt.to_string()) {
            let times = paths.iter().map(|it| (path_id(it), KEPT)).into_map();
            *own.changes() = Changes { times, ..Changes::default() };
        }
        own
    }

    /// Returns this snapshot, with what the nodes that have `answered` wrote to their `parts` set aside in it.
    fn beside(
        mut self,
        parts: Vec<Contents>,
        answered: impl Iterator<Item = bool>,
        doubt: String,
    ) -> Trees {
        let is_released = self.is_released();
        self.0.values_mut().for_each(|it| it.items.retain(|it| it.section() != Section::Other));
        for ((node, mut part), _) in (0..).zip(parts).zip(answered).filter(|it| it.1) {
            let changes = part.changes().clone();
            part.items.retain(|it| changes.time(it.path()) != KEPT);
            let manifest =
                Manifest { node, location: part.manifest.location, ..Manifest::default() };
            self.0
                .entry(node)
                .or_insert(Contents { items: Vec::new(), manifest })
                .items
                .extend(set_aside(part.items));
        }
        if self.0.is_empty() {
            self.0.insert(0, Contents::default());
        }
        for it in self.0.values_mut() {
            let gang = it.manifest.gang.get_or_insert_default();
            (gang.doubt, gang.is_released) = (Some(doubt.clone()), is_released);
        }
        self
    }
}

/// Moves `items` into [`SNAPSHOT_OTHER`]. Results are left out, because they can hold secrets.
fn set_aside(items: Vec<Item>) -> Vec<Item> {
    let moved = |it: Item| {
        let path = Path::new(SNAPSHOT_OTHER).join(it.path());
        it.at(path)
    };
    items.into_iter().filter(|it| it.section() != Section::Results).map(moved).collect()
}

fn other_items(contents: &Contents) -> Vec<Item> {
    contents.items.iter().filter(|it| it.section() == Section::Other).cloned().collect()
}

/// Returns the [entries](Manifest::entries) of all nodes together. With the same list in each tree, a released worker removes no steps.
fn entries_of(parts: &[Contents]) -> Vec<(String, SystemTime)> {
    let paths =
        parts.iter().flat_map(|it| &it.items).filter_map(|it| blob::checkpoint_path(it.path()));
    let paths = paths.flat_map(Path::ancestors);
    let (paths, mut entries) = (paths.map(Path::to_string_lossy).into_set(), BTreeMap::new());
    for (name, at) in
        parts.iter().flat_map(|it| &it.manifest.entries).filter(|it| paths.contains(&*it.0))
    {
        let latest = entries.entry(name.clone()).or_insert(*at);
        *latest = (*at).max(*latest);
    }
    let mut entries = Vec::from_iter(entries);
    entries.order_by_key(|it| it.1);
    entries
}

fn describe(nodes: &BTreeSet<usize>) -> String {
    let numbers = Vec::from_iter(nodes.iter().map(usize::to_string)).join(", ");
    format!("{} {numbers}", if nodes.len() == 1 { "node" } else { "the nodes" })
}
