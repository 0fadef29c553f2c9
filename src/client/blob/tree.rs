//! Reads a [tree](drigs_core::model::TreeRef), and verifies every chunk against its hash.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::{Bytes, BytesMut};
use futures::{
    StreamExt as _, TryFutureExt as _, TryStreamExt as _, future::BoxFuture, stream,
    stream::BoxStream,
};
use tokio_util::task::AbortOnDropHandle;

use super::download::Download;
use super::entry::{Attributes, Description, Kind, Sink as _, Validator, relative_path};
use super::error::{Error, Result};
use super::format::{self, ChunkRef, Listed, Root, Summary, ensure};
use super::layer::{trailer, v1};
use super::pack::{Chunk, Packer, Sequence};
use super::thread::{on_thread, run_with};
use crate::api::blob::ChunkStore;
use drigs_core::model::BlobHash;

/// Number of chunks that a download fetches ahead of the one being read.
const PREFETCH_CHUNKS: usize = 16;
/// Size in bytes below which a stored file's last chunk is merged with newly appended data. Without merging, many small appends
/// would leave many small chunks.
const MIN_FINAL_CHUNK_SIZE: u64 = 16 << 10;
/// How many symbolic links a path may pass through.
const MAX_LINKS: usize = 8;

pub type Store = Arc<dyn ChunkStore>;

#[derive(Clone, derive_more::Debug)]
#[debug("Tree({summary:?})")]
pub struct Tree {
    store: Store,
    root: Arc<Root>,
    summary: Summary,
    /// Whether the last entry is a manifest of release 0.7.0, which is not listed.
    has_old_manifest: bool,
    /// One for each entry, once the tree is [described](Self::describe).
    attributes: Arc<[Option<Attributes>]>,
}

/// The result of looking up a path in a stored snapshot: a file or directory, and where its data is.
#[derive(Clone, Debug)]
pub struct Selection {
    /// The path after following symbolic links.
    pub path: PathBuf,
    pub is_file: bool,
    /// Those of a file.
    pub attributes: Option<Attributes>,
    /// The byte range of the selected files within the concatenation of all files in the snapshot.
    pub range: Range<u64>,
}

/// A tree that is derived from a stored one, and is not stored itself.
#[derive(Debug)]
pub struct Subset {
    pub summary: Summary,
    /// The chunks with the contents of its files.
    pub contents: Vec<ChunkRef>,
    /// All its other chunks, and those of `contents` that the stored tree lacks.
    pub made: BTreeMap<BlobHash, Bytes>,
}

impl Tree {
    /// Opens a stored directory snapshot by fetching its root chunk.
    ///
    /// # Errors
    /// The chunk is unavailable, or is not a root in a known format.
    pub async fn open(store: &Store, hash: BlobHash) -> Result<Tree> {
        let root = Root::decode(&fetch(store.clone(), hash).await?)?;
        let summary = root.summary(hash);
        Ok(Tree {
            store: store.clone(),
            summary,
            root: Arc::new(root),
            has_old_manifest: false,
            attributes: Arc::default(),
        })
    }

    /// Reads the trailer of a layer, so that its entries have their attributes. Not for an upload, whose last file could pass for an
    /// old manifest.
    ///
    /// # Errors
    /// The listing or the trailer cannot be read.
    pub async fn describe(mut self) -> Result<(Tree, Description)> {
        let (mut entries, mut last, mut count, size) = (self.entries(), None, 0, self.summary.size);
        while let Some(listed) = entries.try_next().await? {
            (last, count) = (Some(listed), count + 1);
        }
        let read = |start: u64| {
            let pieces = self.read(start..size.min(start + trailer::MAX_BYTES));
            pieces.map_ok(Vec::from).try_concat()
        };
        let end = last.as_ref().map_or(0, |it| it.offset + it.entry.size());
        let found = match last {
            _ if count < self.summary.entries && end == size => None,
            _ if count < self.summary.entries => {
                let invalid = || Error::Corrupt("the description of the files is not valid".into());
                Some(trailer::decode(&read(end).await?).ok_or_else(invalid)?)
            }
            Some(Listed { entry, offset }) if v1::may_be_manifest(&entry) => {
                let entries: Vec<_> = self.entries().map_ok(|it| it.entry).try_collect().await?;
                let found = v1::convert(&entries, &read(offset).await?);
                self.has_old_manifest = found.is_some();
                found
            }
            _ => None,
        };
        let (description, attributes) = found.unwrap_or_default();
        Ok((Tree { attributes: attributes.into(), ..self }, description))
    }

    pub fn summary(&self) -> Summary {
        self.summary
    }

    /// Lists the snapshot's files, directories and links in stored order. Fails at one that would be unsafe to extract.
    pub fn entries(&self) -> BoxStream<'static, Result<Listed>> {
        let listing = Listing {
            source: self.read_sequence(&self.root.listing, 0..u64::MAX),
            buffer: BytesMut::new(),
            validator: Validator::default(),
            expected: self.summary,
            has_old_manifest: self.has_old_manifest,
            attributes: self.attributes.clone(),
            peeked: None,
        };
        stream::try_unfold(listing, Listing::next).boxed()
    }

    /// Looks up a file or directory, following symbolic links. The empty path selects the whole tree.
    ///
    /// # Errors
    /// The path is invalid or does not exist, or the listing cannot be read.
    pub async fn select(&self, requested: &Path) -> Result<Selection> {
        let mut path = relative_path(requested)?;
        'lookup: for _ in 0..=MAX_LINKS {
            if path.as_os_str().is_empty() {
                return Ok(Selection {
                    path,
                    is_file: false,
                    attributes: None,
                    range: 0..self.summary.size,
                });
            }
            let (mut range, mut is_file, mut attributes) = (None::<Range<u64>>, false, None);
            let mut entries = self.entries();
            while let Some(Listed { entry, offset }) = entries.try_next().await? {
                if let Ok(rest) = path.strip_prefix(&entry.path)
                    && let Some(destination) = entry.link_destination()?
                {
                    path = relative_path(&destination.join(rest))?;
                    continue 'lookup;
                }
                if entry.path.starts_with(&path) {
                    is_file = entry.path == path && entry.kind != Kind::Directory;
                    attributes = entry.attributes.filter(|_| is_file);
                    let start = range.filter(|_| !is_file).map_or(offset, |range| range.start);
                    range = Some(start..offset + entry.size());
                }
            }
            let missing = || Error::NotFound(format!("`{}` does not exist", path.display()));
            return Ok(Selection { range: range.ok_or_else(missing)?, is_file, attributes, path });
        }
        Err(Error::Refused(format!(
            "`{}` passes through more than {MAX_LINKS} symbolic links",
            requested.display()
        )))
    }

    /// Downloads the file or directory at `path`. `receive` consumes the download on a thread of its own.
    ///
    /// # Errors
    /// The path does not exist, a chunk is unavailable or corrupt, or `receive` fails.
    pub async fn download<T: Send + 'static>(
        &self,
        path: &Path,
        receive: impl FnOnce(Download) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (download, feed) = self.start_download(self.select(path).await?);
        run_with(feed, on_thread(move || receive(download))).await
    }

    /// Lists the chunks that hold `range` of the contents, each with the part of it that does.
    pub(super) fn chunks_of(
        &self,
        range: &Range<u64>,
    ) -> BoxStream<'static, Result<(ChunkRef, Range<u64>)>> {
        self.chunks_in(&self.root.contents, range)
    }

    /// Returns the files and directories that `other` has too, in the same chunks. Reads no contents.
    ///
    /// # Errors
    /// A listing or an index cannot be read.
    pub async fn common_paths(&self, other: &Tree) -> Result<HashSet<PathBuf>> {
        let mut found = Vec::new();
        for tree in [self, other] {
            let chunks: Vec<_> = tree.chunks_of(&(0..tree.summary.size)).try_collect().await?;
            let (mut rest, mut start) = (&chunks[..], 0);
            let describe = |Listed { entry, offset }| {
                while let Some(((_, part), later)) = rest.split_first()
                    && start + part.end <= offset
                {
                    (rest, start) = (later, start + part.end);
                }
                let (mut end, size) = (start, entry.size());
                let used = rest.iter().take_while(|(_, part)| {
                    let begin = end;
                    end += part.end;
                    size > 0 && begin < offset + size
                });
                let hashes = Vec::from_iter(used.map(|it| it.0.hash));
                (entry.path, (entry.kind, hashes.first().map(|_| offset - start), hashes))
            };
            found.push(tree.entries().map_ok(describe).try_collect::<HashMap<_, _>>().await?);
        }
        let (mut own, other) = (found.remove(0), &found[0]);
        own.retain(|path, it| other.get(path) == Some(it));
        Ok(own.into_keys().collect())
    }

    /// Reads part of the concatenated contents of the files. The range may extend past their end.
    pub fn read(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
        self.read_sequence(&self.root.contents, range)
    }

    /// Returns chunks that hold exactly `range` of the contents, for use in another tree. Stores new ones for its ends if needed.
    ///
    /// # Errors
    /// A chunk cannot be read or stored.
    pub async fn reuse(&self, range: Range<u64>) -> Result<Vec<ChunkRef>> {
        let mut made = BTreeMap::new();
        let chunks = self.cut(range, &mut made).await?;
        for chunk in made.into_values() {
            self.store.put(vec![chunk]).await?;
        }
        Ok(chunks)
    }

    /// Derives the tree without the entries that `is_left_out` selects, or returns `None` if there are none. No chunk of the result
    /// has any of their bytes. Of the contents, only the chunks that they share with other files are read.
    ///
    /// # Errors
    /// A chunk cannot be read.
    pub async fn without(
        &self,
        is_left_out: &(dyn Fn(&Path) -> bool + Sync),
    ) -> Result<Option<Subset>> {
        let (mut entries, mut kept, mut ranges) =
            (self.entries(), Vec::new(), Vec::<Range<u64>>::new());
        while let Some(Listed { entry, offset }) = entries.try_next().await? {
            if !is_left_out(&entry.path) {
                let start = ranges.pop_if(|last| last.end == offset).map_or(offset, |it| it.start);
                ranges.push(start..offset + entry.size());
                kept.push(entry);
            }
        }
        if kept.len() as u64 == self.summary.entries {
            return Ok(None);
        }
        let (mut contents, mut made) = (Vec::new(), BTreeMap::new());
        for range in ranges {
            contents.extend(self.cut(range, &mut made).await?);
        }
        on_thread(move || {
            let mut output = |chunk: Chunk| {
                made.insert(chunk.hash, chunk.bytes);
                Ok(())
            };
            let mut packer = Packer::new(Sequence::default(), &mut output)?;
            packer.add_stored(&Vec::from_iter(&kept), &contents)?;
            Ok(Some(Subset { summary: packer.finish()?, contents, made }))
        })
        .await
    }

    /// Returns chunks that hold exactly `range` of the contents, and adds the new ones for its ends to `made`.
    async fn cut(
        &self,
        range: Range<u64>,
        made: &mut BTreeMap<BlobHash, Bytes>,
    ) -> Result<Vec<ChunkRef>> {
        let (mut parts, mut chunks) = (self.chunks_of(&range), Vec::new());
        while let Some((mut chunk, part)) = parts.try_next().await?.filter(|_| !range.is_empty()) {
            if part != (0..chunk.size) {
                let data = fetch_data(self.store.clone(), chunk).await?;
                let bytes = format::encode_data(
                    &data[part.start as usize..part.end as usize],
                    &mut Default::default(),
                );
                chunk = ChunkRef {
                    hash: BlobHash::of(&bytes),
                    size: part.end - part.start,
                    stored: bytes.len() as u32,
                };
                made.insert(chunk.hash, bytes.into());
            }
            chunks.push(chunk);
        }
        Ok(chunks)
    }

    /// Lists the hash and declared stored size of every chunk of the snapshot, in batches; a chunk may appear more than once.
    /// Fetches only the index chunks, not the data.
    pub fn chunks(&self) -> BoxStream<'static, Result<Vec<(BlobHash, u32)>>> {
        let root = vec![(self.summary.root, self.root.encode().len() as u32)];
        let store = self.store.clone();
        let indexes = [&self.root.listing[..], &self.root.contents[..]].concat();
        let batches = stream::iter(indexes).then(move |index| {
            let chunks = fetch_index(store.clone(), index);
            async move {
                let chunks = chunks.await?.into_iter().chain([index]);
                Ok(chunks.map(|chunk| (chunk.hash, chunk.stored)).collect())
            }
        });
        stream::iter([Ok(root)]).chain(batches).boxed()
    }

    /// Starts downloading `selection`. Returns the download, to be read on a blocking thread, and a future that must be polled to
    /// supply it with data.
    pub(super) fn start_download(
        &self,
        selection: Selection,
    ) -> (Download, BoxFuture<'static, ()>) {
        let Selection { path, range, .. } = selection;
        Download::new(path, self.entries(), range.start, self.read(range))
    }

    /// Loads the end of a stored snapshot's file data, so that more data can be appended. Downloads only the chunks that an append
    /// rewrites: the last index chunk (a list of data chunks) and, if it is small, the last data chunk.
    pub(super) async fn reopen_contents(&self) -> Result<Sequence> {
        let (indexes, stored) = (self.root.contents.clone(), self.root.stored);
        let mut sequence = Sequence { indexes, stored, ..Sequence::default() };
        if let Some(index) = sequence.indexes.pop() {
            sequence.chunks = fetch_index(self.store.clone(), index).await?;
        }
        if let Some(last) = sequence.chunks.pop_if(|last| last.size < MIN_FINAL_CHUNK_SIZE) {
            sequence.buffer = fetch_data(self.store.clone(), last).await?.into();
            sequence.stored = stored.saturating_sub(last.stored.into());
        }
        Ok(sequence)
    }

    /// Lists the data chunks that hold `range` of a sequence, each with the part of it that does.
    fn chunks_in(
        &self,
        indexes: &[ChunkRef],
        range: &Range<u64>,
    ) -> BoxStream<'static, Result<(ChunkRef, Range<u64>)>> {
        let store = self.store.clone();
        let chunks = stream::iter(overlapping(indexes, range)).then(move |(index, range)| {
            let chunks = fetch_index(store.clone(), index);
            async move {
                let chunks = chunks.await?;
                Ok::<_, Error>(stream::iter(overlapping(&chunks, &range)).map(Ok::<_, Error>))
            }
        });
        chunks.try_flatten().boxed()
    }

    fn read_sequence(
        &self,
        indexes: &[ChunkRef],
        range: Range<u64>,
    ) -> BoxStream<'static, Result<Bytes>> {
        let store = self.store.clone();
        let pieces = self.chunks_in(indexes, &range).map_ok(move |(chunk, range)| {
            let part = range.start as usize..range.end as usize;
            fetch_data(store.clone(), chunk).map_ok(move |data| data.slice(part))
        });
        pieces.try_buffered(PREFETCH_CHUNKS).boxed()
    }
}

/// Decodes a snapshot's file listing, and checks it against the totals that the root chunk declares.
struct Listing {
    source: BoxStream<'static, Result<Bytes>>,
    buffer: BytesMut,
    validator: Validator,
    expected: Summary,
    has_old_manifest: bool,
    attributes: Arc<[Option<Attributes>]>,
    peeked: Option<Listed>,
}

impl Listing {
    /// Returns the next entry that is not part of the [`trailer`].
    async fn next(mut self) -> Result<Option<(Listed, Listing)>> {
        let next = match self.peeked.take() {
            Some(peeked) => Some(peeked),
            None => self.decode().await?,
        };
        let Some(listed) = next else { return Ok(None) };
        let is_own = match self.expected.entries - self.validator.entries {
            0 => self.has_old_manifest,
            1 if trailer::has_name(&listed.entry) && listed.entry.size() == 0 => {
                self.peeked = self.decode().await?;
                self.peeked.as_ref().is_some_and(|it| trailer::has_name(&it.entry))
            }
            _ => false,
        };
        if is_own {
            // Checks the end of the listing.
            return self.decode().await.map(|_| None);
        }
        Ok(Some((listed, self)))
    }

    async fn decode(&mut self) -> Result<Option<Listed>> {
        let Summary { size, entries, .. } = self.expected;
        let offset = self.validator.size;
        loop {
            if let Some(mut entry) = format::decode_entry(&mut self.buffer)? {
                entry.attributes =
                    self.attributes.get(self.validator.entries as usize).copied().flatten();
                self.validator.check(&entry)?;
                let fits = self.validator.size <= size && self.validator.entries <= entries;
                ensure(
                    fits,
                    "the uploaded files are larger or more numerous than the upload's header says",
                )?;
                return Ok(Some(Listed { entry, offset }));
            }
            let Some(piece) = self.source.try_next().await? else { break };
            self.buffer.extend_from_slice(&piece);
        }
        let is_complete = offset == size && self.validator.entries == entries;
        ensure(is_complete && self.buffer.is_empty(), "the upload's list of files is truncated")?;
        Ok(None)
    }
}

/// Finds the chunks needed to read a byte range of stored data. Returns each with the part of it to read, relative to its start.
fn overlapping(chunks: &[ChunkRef], range: &Range<u64>) -> Vec<(ChunkRef, Range<u64>)> {
    let mut start = 0;
    let overlaps = chunks.iter().filter_map(|chunk| {
        let end = range.end.saturating_sub(start).min(chunk.size);
        let overlap = range.start.saturating_sub(start)..end;
        start += chunk.size;
        (!overlap.is_empty()).then_some((*chunk, overlap))
    });
    overlaps.collect()
}

async fn fetch_data(store: Store, chunk: ChunkRef) -> Result<Bytes> {
    format::decode_data(&fetch(store, chunk.hash).await?, chunk.size)
}

async fn fetch_index(store: Store, index: ChunkRef) -> Result<Vec<ChunkRef>> {
    format::decode_index(&fetch(store, index.hash).await?, index.size)
}

/// Fetches and verifies a chunk. The request runs as a task, so that it does not time out or block its connection while a slow
/// reader is not polling.
async fn fetch(store: Store, hash: BlobHash) -> Result<Bytes> {
    let request = AbortOnDropHandle::new(crate::spawn(store.get(hash)));
    let chunk = request.await.map_err(|_| Error::Cancelled)??;
    if BlobHash::of(&chunk) != hash {
        return Err(Error::Corrupt(format!(
            "the content of data chunk {hash} does not match its hash"
        )));
    }
    Ok(chunk)
}
