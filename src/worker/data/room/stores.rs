//! Lists and deletes the data that a worker keeps between jobs. Everything here blocks.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use tracing::warn;

use super::order::{Cost, Item, Stores};
use crate::data::attempt_dir::{Archived, DataDir, remove_tree};
use crate::data::cache::{self, Kind};
use crate::data::settings::setup::Entry;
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
        let device = |path: &std::path::Path| {
            path.metadata().ok().map(|it| std::os::unix::fs::MetadataExt::dev(&it))
        };
        let mut in_tmp = cache::list(self, Kind::InTmp);
        in_tmp.retain(|it| device(it.path()) == device(self.root()));
        items.extend(
            entries.into_iter().flatten().chain(in_tmp).filter_map(|it| cache(it, resource, up_to)),
        );
        if up_to >= Cost::JobFiles {
            let archived = self.archive().list().inspect_err(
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
            Key::Attempt(archived) if item.cost == Cost::JobFiles => self.archive().strip(archived),
            Key::Attempt(archived) => self.archive().remove(archived.dir.path()),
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
    let mut add = |cost, size| {
        items.push(item(Key::Attempt(archived.clone()), cost, resource.of(size), archived.age))
    };
    if !archived.strippable.is_zero() {
        add(Cost::JobFiles, archived.strippable);
    }
    if !archived.has_output {
        add(Cost::JobOutput, archived.stripped_size());
    }
}

fn item(key: Key, cost: Cost, size: u64, age: Duration) -> Item<Key> {
    Item { key, cost, size, age }
}

fn list(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}
