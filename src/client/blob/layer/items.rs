//! Reads a stored layer as a list that can be edited and merged, and stores or downloads such a list.

use std::{
    collections::BTreeMap,
    fs::File,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::super::download::Download;
use super::super::entry::{Attributes, Description, Entry, Kind, Sink};
use super::super::error::Result;
use super::super::format::Listed;
use super::super::thread::{on_thread, run_with};
use super::super::tree::{Store, Tree};
use super::super::upload::{Progress, upload};
use super::about::About;
use drigs_core::model::{BlobHash, Sort as _};

#[derive(Clone, Debug, Default)]
pub struct Layer {
    pub items: BTreeMap<PathBuf, Item>,
    pub about: About,
}

#[derive(Clone, Debug)]
pub struct Item {
    pub content: Content,
    pub attributes: Option<Attributes>,
}

#[derive(Clone, Debug)]
pub enum Content {
    Directory,
    File(Extent),
    /// A file that the caller must copy itself, because a layer neither downloads nor stores it.
    Local(LocalFile),
    Symlink(PathBuf),
    Deleted,
}

#[derive(Clone, derive_more::Debug)]
pub struct LocalFile {
    pub size: u64,
    pub executable: bool,
    /// Fails if the file has changed. Blocks.
    #[debug(skip)]
    pub open: Arc<dyn Fn() -> Result<File> + Send + Sync>,
}

/// The contents of a file, as a part of a stored tree.
#[derive(Clone, Debug)]
pub struct Extent {
    tree: Arc<Tree>,
    range: Range<u64>,
    executable: bool,
}

/// Entries whose contents follow one another.
type Run = (Vec<Entry>, Option<Extent>);

impl Layer {
    /// # Errors
    /// The tree cannot be read.
    pub async fn read(store: &Store, root: BlobHash) -> Result<Layer> {
        let (tree, description) = Tree::open(store, root).await?.describe().await?;
        Ok(Layer::listed(tree).await?.described(description))
    }

    /// Adds what a listing cannot hold.
    pub fn described(self, Description { links, deleted, about }: Description) -> Layer {
        let mut items = self.items;
        for (path, target, attributes) in links {
            items
                .insert(path.into(), Item { content: Content::Symlink(target.into()), attributes });
        }
        for path in deleted {
            items
                .entry(path.into())
                .or_insert(Item { content: Content::Deleted, attributes: None });
        }
        Layer { items, about }
    }

    /// Reads only the listing of `tree`, which has neither deletions nor links that lead outside.
    ///
    /// # Errors
    /// The tree cannot be read.
    pub async fn listed(tree: Tree) -> Result<Layer> {
        let tree = Arc::new(tree);
        let item = |Listed { entry: Entry { path, kind, attributes }, offset }| {
            let content = match kind {
                Kind::Directory => Content::Directory,
                Kind::Symlink { target } => Content::Symlink(target),
                Kind::File { size, executable } => Content::File(Extent {
                    tree: tree.clone(),
                    range: offset..offset + size,
                    executable,
                }),
            };
            (path, Item { content, attributes })
        };
        let items: Vec<_> = tree.entries().map_ok(item).try_collect().await?;
        Ok(Layer { items: items.into_iter().collect(), about: About::default() })
    }

    /// Merges the layers of several nodes. What a node has written wins over a deletion, and that over what a node has only inherited.
    /// Otherwise the first layer wins, which also gives the [`About`].
    pub fn merge(layers: impl IntoIterator<Item = Layer>) -> Layer {
        let rank = |it: &Item| match it.content {
            Content::Deleted => 1,
            _ if it.attributes.is_some_and(|it| it.is_inherited) => 0,
            _ => 2,
        };
        let add = |mut all: Layer, next: Layer| {
            for (path, item) in next.items {
                if all.items.get(&path).is_none_or(|old| rank(old) < rank(&item)) {
                    all.items.insert(path, item);
                }
            }
            all
        };
        layers.into_iter().reduce(add).unwrap_or_default()
    }

    /// Returns the items to which `place` gives a path, at that path.
    pub fn select(&self, place: impl Fn(&Path) -> Option<PathBuf>) -> Layer {
        let placed = |(path, item): (&PathBuf, &Item)| {
            Some((place(path).filter(|it| !it.as_os_str().is_empty())?, item.clone()))
        };
        Layer { items: self.items.iter().filter_map(placed).collect(), about: self.about.clone() }
    }

    /// Returns the disk space that the files need.
    pub fn size(&self) -> u64 {
        let size = |it: &Item| {
            let size = match &it.content {
                Content::File(extent) => extent.size(),
                Content::Local(file) => file.size,
                _ => 0,
            };
            size.saturating_sub(it.attributes.map_or(0, |it| it.holes))
        };
        self.items.values().map(size).sum()
    }

    /// Stores the layer without transferring its files again.
    ///
    /// # Errors
    /// A chunk cannot be read or stored.
    pub async fn store(self, store: &Store) -> Result<BlobHash> {
        let (mut runs, mut description) = (Vec::new(), Description::default());
        for (mut entries, extent) in self.runs().into_iter().flatten() {
            entries.retain(|it| description.admit(it));
            let chunks = match extent {
                Some(Extent { tree, range, .. }) => tree.reuse(range).await?,
                None => Vec::new(),
            };
            runs.push((entries, chunks));
        }
        let deleted = self.items.into_iter().filter(|it| matches!(it.1.content, Content::Deleted));
        (description.deleted, description.about) =
            (deleted.map(|it| it.0.into()).collect(), self.about);
        let fill = move |sink: &mut dyn Sink| {
            for (entries, chunks) in runs {
                sink.add_stored(&Vec::from_iter(&entries), &chunks)?;
            }
            if description != Description::default() {
                sink.describe(description);
            }
            Ok(())
        };
        Ok(upload(store, &Progress::default(), fill).await?.0.root)
    }

    /// Downloads everything but the deletions. `receive` consumes the download on a thread of its own.
    ///
    /// # Errors
    /// A chunk is unavailable or corrupt, or `receive` fails.
    pub async fn download<T: Send + 'static>(
        self,
        receive: impl FnOnce(Download) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (entries, extents): (Vec<_>, Vec<_>) =
            self.runs().into_iter().flat_map(in_stored_order).unzip();
        drop(self);
        let listing = entries.into_iter().flatten().scan(0, |end, entry| {
            let offset = std::mem::replace(end, *end + entry.size());
            Some(Ok(Listed { entry, offset }))
        });
        let contents =
            stream::iter(extents.into_iter().flatten()).flat_map(|it| it.tree.read(it.range));
        let (download, feed) =
            Download::new(PathBuf::new(), stream::iter(listing).boxed(), 0, contents.boxed());
        run_with(feed, on_thread(move || receive(download))).await
    }

    /// Groups the entries by their trees, so that those are read one after another.
    fn runs(&self) -> Vec<Vec<Run>> {
        let mut trees = Vec::<(BlobHash, Vec<Run>)>::new();
        let mut last = 0;
        for (path, item) in &self.items {
            let Some(entry) = item.entry(path) else { continue };
            let extent = match &item.content {
                Content::File(it) if it.size() > 0 => Some(it),
                Content::Local(_) => continue,
                _ => None,
            };
            let root = extent.map_or(BlobHash([0; 32]), |it| it.tree.summary().root);
            if extent.is_some() || trees.is_empty() {
                last = trees.iter().position(|it| it.0 == root).unwrap_or(trees.len());
                trees.extend((last == trees.len()).then(|| (root, Vec::new())));
            }
            append(&mut trees[last].1, [entry], extent);
        }
        trees.into_iter().map(|it| it.1).collect()
    }
}

/// Continues the last of `runs`, if `extent` follows it.
fn append(runs: &mut Vec<Run>, more: impl IntoIterator<Item = Entry>, extent: Option<&Extent>) {
    match (runs.last_mut(), extent) {
        (Some((entries, _)), None) => entries.extend(more),
        (Some((entries, Some(all))), Some(next)) if all.range.end == next.range.start => {
            all.range.end = next.range.end;
            entries.extend(more);
        }
        _ => runs.push((Vec::from_iter(more), extent.cloned())),
    }
}

/// Each run reads whole chunks, and a tree that came from a tar archive can have its files in any order.
fn in_stored_order(mut runs: Vec<Run>) -> Vec<Run> {
    runs.order_by_key(|it| it.1.as_ref().map(|it| it.range.start));
    let mut joined = Vec::new();
    runs.into_iter().for_each(|(entries, extent)| append(&mut joined, entries, extent.as_ref()));
    joined
}

impl Item {
    /// Returns `None` for a deletion.
    pub fn entry(&self, path: &Path) -> Option<Entry> {
        let kind = match &self.content {
            Content::Directory => Kind::Directory,
            Content::File(it) => Kind::File { size: it.size(), executable: it.executable },
            Content::Local(it) => Kind::File { size: it.size, executable: it.executable },
            Content::Symlink(target) => Kind::Symlink { target: target.clone() },
            Content::Deleted => return None,
        };
        Some(Entry { path: path.to_owned(), kind, attributes: self.attributes })
    }
}

impl Extent {
    pub fn size(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Returns a hash of the chunks' hashes. Files with the same ID have the same contents, in any tree.
    ///
    /// # Errors
    /// An index cannot be read.
    pub async fn id(&self) -> Result<BlobHash> {
        let (mut chunks, mut hasher) = (self.tree.chunks_of(&self.range), blake3::Hasher::new());
        while let Some((chunk, part)) = chunks.try_next().await? {
            hasher
                .update(&chunk.hash.0)
                .update(&part.start.to_le_bytes())
                .update(&part.end.to_le_bytes());
        }
        Ok(BlobHash(hasher.finalize().into()))
    }

    /// Reads the contents, and returns their hash.
    ///
    /// # Errors
    /// A chunk cannot be read.
    pub async fn hash(&self) -> Result<blake3::Hash> {
        let (mut pieces, mut hasher) = (self.tree.read(self.range.clone()), blake3::Hasher::new());
        while let Some(piece) = pieces.try_next().await? {
            hasher.update(&piece);
        }
        Ok(hasher.finalize())
    }
}
