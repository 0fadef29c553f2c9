//! Uploads a [tree](drigs_core::model::TreeRef), sending only the chunks that the blob store lacks.

use std::{
    collections::BTreeMap,
    mem,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::entry::{Entry, Kind, Sink};
use super::error::{Error, Result};
use super::format::Summary;
use super::pack::{Chunk, Packer, Sequence};
use super::thread::on_thread;
use super::tree::{Store, Tree};
use drigs_core::model::BlobHash;

/// A batch of chunks is uploaded once it has this many compressed bytes.
const BATCH_BYTES: usize = 2 << 20;
/// A batch of chunks is also uploaded once it holds this many uncompressed bytes, so that uploads of highly compressible files show
/// progress and can be cancelled.
const BATCH_INPUT_BYTES: u64 = 16 << 20;
const CONCURRENT_BATCHES: usize = 3;

/// Byte counts of a running upload.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    sent: AtomicU64,
}

#[derive(Default)]
struct Batch {
    chunks: BTreeMap<BlobHash, Bytes>,
    len: usize,
    input_len: u64,
}

impl Progress {
    /// Returns the upload's progress in uncompressed bytes, including data that the blob store already had.
    pub fn done(&self) -> u64 {
        self.done.load(Relaxed)
    }

    /// Returns how many compressed bytes were sent.
    pub fn sent(&self) -> u64 {
        self.sent.load(Relaxed)
    }
}

/// Uploads the files that the callback `fill` supplies, as one directory snapshot. `fill` runs on a thread of its own. Repeating an
/// interrupted upload resumes it.
///
/// # Errors
/// `fill` fails, an entry is unsafe, or the store refuses a chunk.
pub async fn upload<T: Send + 'static>(
    store: &Store,
    progress: &Progress,
    fill: impl FnOnce(&mut dyn Sink) -> Result<T> + Send + 'static,
) -> Result<(Summary, T)> {
    let (sender, receiver) = mpsc::channel(1);
    let packing = on_thread(move || {
        let send = |batch: Batch| sender.blocking_send(batch).map_err(|_| Error::Cancelled);
        let mut batch = Batch::default();
        let mut output = |chunk| batch.push(chunk).map_or(Ok(()), send);
        let mut packer = Packer::new(Sequence::default(), &mut output)?;
        let value = fill(&mut packer)?;
        let summary = packer.finish()?;
        send(batch)?;
        Ok((summary, value))
    });
    let ((), packed) = futures::try_join!(send_all(store, progress, receiver), packing)?;
    Ok(packed)
}

/// Appends `data` to a stored file, such as a log. The file is stored as a directory snapshot that contains only that file.
///
/// Uploads a new snapshot, given the root hash of the `previous` one, if any. Only the last chunks of the previous snapshot are
/// read and rewritten.
///
/// # Errors
/// The previous snapshot cannot be read, or the store refuses a chunk.
pub async fn append(
    store: &Store,
    previous: Option<BlobHash>,
    name: &str,
    data: Bytes,
) -> Result<Summary> {
    let (mut size, mut contents) = (data.len() as u64, Sequence::default());
    if let Some(root) = previous {
        let tree = Tree::open(store, root).await?;
        size += tree.summary().size;
        contents = tree.reopen_contents().await?;
    }
    let (mut batches, mut batch) = (Vec::new(), Batch::default());
    let summary = {
        let mut output = |chunk| {
            batches.extend(batch.push(chunk));
            Ok(())
        };
        let mut packer = Packer::new(contents, &mut output)?;
        let kind = Kind::File { size, executable: false };
        packer.write_entry(&Entry { path: name.into(), kind })?;
        packer.write_contents(&data)?;
        packer.finish()?
    };
    batches.push(batch);
    // Appended chunks are almost always new, so asking for the missing ones would only add a round trip.
    for batch in batches {
        if !batch.chunks.is_empty() {
            store.put(batch.chunks.into_values().collect()).await?;
        }
    }
    Ok(summary)
}

fn send_all<'a>(
    store: &'a Store,
    progress: &'a Progress,
    batches: mpsc::Receiver<Batch>,
) -> BoxFuture<'a, Result<()>> {
    let send = move |batch: Batch| batch.send_missing(store, progress);
    ReceiverStream::new(batches).map(Ok).try_for_each_concurrent(CONCURRENT_BATCHES, send).boxed()
}

impl Batch {
    /// Adds a chunk. If that fills the batch, returns it and starts a new one.
    fn push(&mut self, chunk: Chunk) -> Option<Batch> {
        self.len += chunk.bytes.len();
        self.input_len += chunk.input_len;
        self.chunks.insert(chunk.hash, chunk.bytes);
        (self.len >= BATCH_BYTES || self.input_len >= BATCH_INPUT_BYTES).then(|| mem::take(self))
    }

    async fn send_missing(mut self, store: &Store, progress: &Progress) -> Result<()> {
        let hashes: Vec<BlobHash> = self.chunks.keys().copied().collect();
        let missing = store.missing(hashes).await?;
        let chunks: Vec<Bytes> = missing.iter().filter_map(|it| self.chunks.remove(it)).collect();
        let len: usize = chunks.iter().map(Bytes::len).sum();
        if !chunks.is_empty() {
            store.put(chunks).await?;
        }
        progress.sent.fetch_add(len as u64, Relaxed);
        progress.done.fetch_add(self.input_len, Relaxed);
        Ok(())
    }
}
