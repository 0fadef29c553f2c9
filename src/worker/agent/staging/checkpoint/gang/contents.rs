//! Reads one node's tree as a list that can be edited, and stores such a list without transferring its files again.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use futures::TryStreamExt as _;

use super::super::{
    changes::{Changes, path_id},
    manifest::{self, Manifest},
    outputs::Output,
};
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, ChunkRef, Entry, Kind, Progress, SNAPSHOT_OTHER, Sink, Tree};
use drigs_core::model::{BlobHash, BlobKind, Sort as _};

#[derive(Clone, Default)]
pub struct Contents {
    pub items: Vec<Item>,
    /// Without the links and attributes, which are in `items`.
    pub manifest: Manifest,
}

/// A file, directory or link.
#[derive(Clone)]
pub struct Item {
    pub entry: Entry,
    pub data: Data,
    /// The modification time and permissions.
    attributes: (SystemTime, u32),
}

#[derive(Clone)]
pub enum Data {
    None,
    Text(String),
    /// At this offset of the tree's contents.
    Stored(Arc<Tree>, u64),
}

/// The parts of a snapshot, in the order of its tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Section {
    Checkpoints,
    Artifacts,
    Results,
    /// See [`SNAPSHOT_OTHER`].
    Other,
}

/// Items whose contents follow one another in a stored tree, or a single other item.
struct Run {
    items: Vec<Item>,
    chunks: Option<Vec<ChunkRef>>,
}

impl Contents {
    /// Reads a tree of a snapshot, or a node's part of either `kind`.
    pub async fn read(
        store: &Arc<dyn ChunkStore>,
        root: BlobHash,
        kind: BlobKind,
    ) -> blob::Result<Contents> {
        let tree = Arc::new(Tree::open(store, root).await?);
        let (mut manifest, mut listed) =
            (Manifest::read(&tree).await?, tree.entries().try_collect::<Vec<_>>().await?);
        // An artifact may have the manifest's name too.
        let own = listed.iter().rposition(|it| it.entry.path == Path::new(manifest::FILE));
        own.into_iter().for_each(|index| _ = listed.remove(index));
        let attributes = [
            std::mem::take(&mut manifest.attributes),
            std::mem::take(&mut manifest.output_attributes),
        ];
        let (mut attributes, mut items) = (attributes.into_iter().flatten(), Vec::new());
        for it in listed {
            let mut item = Item::new(it.entry, Data::Stored(tree.clone(), it.offset));
            if !item.is_link() {
                item.attributes = attributes.next().unwrap_or(item.attributes);
            } else if kind == BlobKind::Checkpoint && item.section() == Section::Checkpoints {
                continue;
            }
            items.push(item);
        }
        let plain = std::mem::take(&mut manifest.links)
            .into_iter()
            .map(|(path, to)| (path.into(), to.into()));
        for (path, target) in plain.chain(std::mem::take(&mut manifest.other_links)) {
            let kind = Kind::Symlink { target: target.into() };
            items.push(Item::new(Entry { path: path.into(), kind }, Data::None));
        }
        Ok(Contents { items, manifest })
    }

    pub fn changes(&mut self) -> &mut Changes {
        &mut self.manifest.gang.get_or_insert_default().changes
    }

    /// Keeps only the items of a snapshot's tree that are artifacts, and moves those of the checkpoint directory to its path `inner`
    /// among them. `is_named` gets the new paths.
    pub fn keep_as_artifacts(&mut self, inner: Option<&Path>, is_named: &dyn Fn(&Path) -> bool) {
        let old = std::mem::take(self.changes());
        let mut changes = Changes { offset: old.offset, ..Changes::default() };
        self.items.retain_mut(|item| {
            let id = path_id(item.path());
            match (item.section(), inner) {
                (Section::Artifacts, _) => {}
                (Section::Checkpoints, Some(inner)) => {
                    let Some(path) = blob::checkpoint_path(item.path()) else { return false };
                    item.entry.path = Output::Artifacts.prefix().join(inner).join(path);
                }
                (Section::Checkpoints | Section::Results | Section::Other, _) => return false,
            }
            changes.times.extend(old.times.get(&id).map(|at| (path_id(item.path()), *at)));
            changes.moved.extend(old.moved.contains(&id).then(|| path_id(item.path())));
            is_named(item.path())
        });
        *self.changes() = changes;
    }

    /// Stores a tree of this `kind`. Only a snapshot has a manifest.
    pub async fn write(
        self,
        store: &Arc<dyn ChunkStore>,
        kind: BlobKind,
    ) -> blob::Result<BlobHash> {
        let Contents { mut items, mut manifest } = self;
        let is_snapshot = kind == BlobKind::Checkpoint;
        if is_snapshot {
            items.order_by_key(Item::section);
            items.iter().for_each(|it| it.describe(&mut manifest));
        }
        items.retain(|it| it.entry.link_destination().is_ok());
        let mut runs = Vec::new();
        for items in Vec::from_iter(items.chunk_by(Item::precedes).map(<[Item]>::to_vec)) {
            let size: u64 = items.iter().map(|it| it.entry.size()).sum();
            let chunks = match &items[0].data {
                Data::Stored(tree, offset) if size > 0 => {
                    Some(tree.reuse(*offset..offset + size).await?)
                }
                Data::Stored(..) | Data::Text(_) | Data::None => None,
            };
            runs.push(Run { items, chunks });
        }
        let fill = move |sink: &mut dyn Sink| {
            runs.iter().try_for_each(|it| it.add_to(sink))?;
            if is_snapshot { manifest.write(sink) } else { Ok(()) }
        };
        Ok(blob::upload(store, &Progress::default(), fill).await?.0.root)
    }
}

impl Item {
    fn new(entry: Entry, data: Data) -> Item {
        let mode = if entry.kind == Kind::Directory { 0o700 } else { 0o600 };
        Item { entry, data, attributes: (SystemTime::UNIX_EPOCH, mode) }
    }

    pub fn path(&self) -> &Path {
        &self.entry.path
    }

    pub fn at(self, path: PathBuf) -> Item {
        Item { entry: Entry { path, ..self.entry }, ..self }
    }

    pub fn section(&self) -> Section {
        let prefixes = [
            (Output::Artifacts.prefix(), Section::Artifacts),
            (Output::Results.prefix(), Section::Results),
            (Path::new(SNAPSHOT_OTHER), Section::Other),
        ];
        prefixes
            .into_iter()
            .find(|it| self.path().starts_with(it.0))
            .map_or(Section::Checkpoints, |it| it.1)
    }

    fn is_link(&self) -> bool {
        matches!(self.entry.kind, Kind::Symlink { .. })
    }

    fn describe(&self, manifest: &mut Manifest) {
        match (self.section(), &self.entry.kind) {
            (Section::Checkpoints, Kind::Symlink { target }) => {
                manifest.add_link(self.path(), target)
            }
            (_, Kind::Symlink { .. }) | (Section::Other, _) => {}
            (Section::Checkpoints, _) => manifest.attributes.push(self.attributes),
            (Section::Artifacts | Section::Results, _) => {
                manifest.output_attributes.push(self.attributes)
            }
        }
    }

    fn precedes(&self, next: &Item) -> bool {
        let (Data::Stored(tree, offset), Data::Stored(other, start)) = (&self.data, &next.data)
        else {
            return false;
        };
        Arc::ptr_eq(tree, other) && offset + self.entry.size() == *start
    }
}

impl Run {
    fn add_to(&self, sink: &mut dyn Sink) -> blob::Result<()> {
        let Some(chunks) = &self.chunks else {
            return self.items.iter().try_for_each(|it| match &it.data {
                Data::Text(text) => sink.add(&it.entry, &mut text.as_bytes()),
                Data::Stored(..) | Data::None => sink.add(&it.entry, &mut io::empty()),
            });
        };
        sink.end_chunk()?;
        sink.add_stored(&Vec::from_iter(self.items.iter().map(|it| &it.entry)), chunks).map(drop)
    }
}
