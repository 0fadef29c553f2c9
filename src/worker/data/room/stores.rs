//! Lists and deletes the data that a worker keeps between jobs. Everything here blocks.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use tracing::warn;

use super::order::{Cost, Item, Stores};
use crate::data::attempt_dir::{Archived, DataDir, Loss, remove_tree};
use crate::data::cache::{self, Kind};
use crate::data::settings::setup::Entry;
use crate::system::env::JOB_USER;
use crate::system::space::{Amount, Resource, Space};
use crate::system::tree;

/// The directory of the [chunk cache](crate::agent::staging::Cache).
pub const CHUNKS: &str = "cache";
const BLOCK_SIZE: u64 = 4096;

#[derive(Debug)]
pub enum Key {
    Path(PathBuf),
    Cache(Entry),
    Attempt(Archived),
}

impl Stores for DataDir {
    type Key = Key;

    fn list(&self, resource: Resource, up_to: Cost) -> Vec<Item<Key>> {
        let mut items = chunks(self, resource);
        let entries = [Kind::Users, Kind::Datasets, Kind::Images].map(|it| cache::list(self, it));
        items.extend(entries.into_iter().flatten().filter_map(|it| cache(it, resource, up_to)));
        if up_to >= Cost::JobFiles {
            let archived = Archived::list(self).inspect_err(
                |error| warn!(%error, "cannot list the directories of finished attempts"),
            );
            archived.into_iter().flatten().for_each(|it| add_attempt(&mut items, it, resource));
        }
        items
    }

    fn delete(&self, item: &Item<Key>) -> bool {
        match &item.key {
            Key::Path(path) => remove_tree(path).is_ok(),
            Key::Cache(entry) => entry.evict(),
            Key::Attempt(archived) if item.cost == Cost::OnlyCopy => {
                let path = archived.dir.path();
                warn!(path = %path.display(), "files that are stored nowhere else fill the disk; deleting some");
                Loss::Evicted.delete(self, archived)
            }
            Key::Attempt(archived) => archived.remove(),
        }
    }

    fn space(&self) -> Space {
        Space::of(self.root()).unwrap_or_default()
    }
}

pub fn chunks(dir: &DataDir, resource: Resource) -> Vec<Item<Key>> {
    let describe = |file: fs::DirEntry| {
        let metadata = file.metadata().ok()?;
        let size = Amount { bytes: metadata.len().next_multiple_of(BLOCK_SIZE), inodes: 1 };
        let age = metadata.modified().ok()?.elapsed().unwrap_or_default();
        Some(item(Key::Path(file.path()), Cost::Copy, resource.of(size), age))
    };
    list(&dir.root().join(CHUNKS))
        .flat_map(|owner| list(&owner.path()))
        .filter_map(describe)
        .collect()
}

/// Describes a cache entry, unless a job uses it or it costs more than `up_to`.
pub fn cache(entry: Entry, resource: Resource, up_to: Cost) -> Option<Item<Key>> {
    let age = entry.idle_for()?;
    let cost = match entry.is_obsolete() {
        true => Cost::Copy,
        false if age < cache::WANTED_FOR => Cost::WantedCache,
        false => Cost::IdleCache,
    };
    let size = (cost <= up_to).then(|| match resource {
        Resource::Bytes => entry.size(),
        Resource::Inodes => tree::usage(entry.path()).map_or(0, |it| it.inodes),
    })?;
    Some(item(Key::Cache(entry), cost, size, age))
}

fn add_attempt(items: &mut Vec<Item<Key>>, archived: Archived, resource: Resource) {
    let (size, age) = (resource.of(archived.size), archived.age);
    if archived.is_only_copy() {
        let owner = archived.dir.prepared().ok().and_then(|mut it| it.launch.env.remove(JOB_USER));
        return items
            .push(Item { owner, ..item(Key::Attempt(archived), Cost::OnlyCopy, size, age) });
    }
    let mut rest = size;
    for path in archived.dir.own_dirs() {
        let size = tree::usage(&path).map_or(0, |it| resource.of(it));
        rest = rest.saturating_sub(size);
        items.push(item(Key::Path(path), Cost::JobFiles, size, age));
    }
    items.push(item(Key::Attempt(archived), Cost::JobOutput, rest, age));
}

fn item(key: Key, cost: Cost, size: u64, age: Duration) -> Item<Key> {
    Item { key, cost, size, age, owner: None }
}

fn list(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}
