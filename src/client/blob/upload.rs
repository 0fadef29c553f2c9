//! Uploads a [tree](drigs_core::model::TreeRef), sending only the chunks that the blob store lacks.
//!
//! Three stages overlap: making chunks, asking the store which of them it lacks, and sending those.

use std::{
    collections::BTreeMap,
    mem,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream::FuturesUnordered,
};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use super::entry::{Entry, Kind, Sink};
use super::error::{Error, Result};
use super::format::Summary;
use super::pack::{Chunk, Packer, Sequence};
use super::thread::on_thread;
use super::tree::{Store, Tree};
use crate::api::blob::MAX_BATCH_CHUNKS;
use drigs_core::model::BlobHash;

/// The compressed size of a batch of chunks, unless the store prefers larger writes and the link is fast.
const BATCH_BYTES: usize = 2 << 20;
/// A batch also ends once it holds this multiple of its size in uncompressed bytes, so that uploads of highly compressible files
/// show progress and can be cancelled.
const INPUT_FACTOR: u64 = 8;
const CONCURRENT_QUERIES: usize = 3;
const CONCURRENT_WRITES: usize = 3;
/// After a write that took longer than this, later ones are smaller.
const SLOW_WRITE: Duration = Duration::from_secs(15);

/// Byte counts of a running upload.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    sent: AtomicU64,
}

#[derive(Default)]
struct Batch {
    chunks: BTreeMap<BlobHash, Chunk>,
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

    /// Counts uncompressed bytes as done because the store already has them.
    pub fn skip(&self, bytes: u64) {
        self.done.fetch_add(bytes, Relaxed);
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
        let mut output = |chunk| batch.push(chunk, BATCH_BYTES).map_or(Ok(()), send);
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
            batches.extend(batch.push(chunk, BATCH_BYTES));
            Ok(())
        };
        let mut packer = Packer::new(contents, &mut output)?;
        let kind = Kind::File { size, executable: false };
        packer.write_entry(&Entry::new(name, kind))?;
        packer.write_contents(&data)?;
        packer.finish()?
    };
    batches.push(batch);
    // Appended chunks are almost always new, so asking for the missing ones would only add a round trip.
    for batch in batches {
        batch.write(store, &Progress::default()).await?;
    }
    Ok(summary)
}

fn send_all<'a>(
    store: &'a Store,
    progress: &'a Progress,
    batches: mpsc::Receiver<Batch>,
) -> BoxFuture<'a, Result<()>> {
    // A query runs as a task, so that it does not time out while the writes are busy.
    let ask = |batch: Batch| {
        let query = store.missing(batch.chunks.keys().copied().collect());
        AbortOnDropHandle::new(crate::spawn(query)).map(|missing| (batch, missing))
    };
    let mut answers = ReceiverStream::new(batches).map(ask).buffered(CONCURRENT_QUERIES).boxed();
    Box::pin(async move {
        let (mut writes, mut next, mut size) =
            (FuturesUnordered::new(), Batch::default(), BATCH_BYTES);
        loop {
            let answer = tokio::select! {
                Some(took) = writes.next() => {
                    let wanted = if took? < SLOW_WRITE { store.put_bytes() } else { size / 2 };
                    size = wanted.max(BATCH_BYTES);
                    continue;
                }
                answer = answers.next(), if writes.len() < CONCURRENT_WRITES => answer,
            };
            let Some((mut batch, missing)) = answer else { break };
            for hash in missing.map_err(|_| Error::Cancelled)?? {
                let Some(chunk) = batch.chunks.remove(&hash) else { continue };
                batch.input_len -= chunk.input_len;
                writes.extend(next.push(chunk, size).map(|full| full.write(store, progress)));
            }
            progress.skip(batch.input_len);
        }
        writes.push(next.write(store, progress));
        writes.map_ok(drop).try_collect().await
    })
}

impl Batch {
    /// Adds a chunk. If the batch then has `size` bytes, returns it and starts a new one.
    fn push(&mut self, chunk: Chunk, size: usize) -> Option<Batch> {
        self.input_len += chunk.input_len;
        self.len += chunk.bytes.len();
        if let Some(duplicate) = self.chunks.insert(chunk.hash, chunk) {
            self.len -= duplicate.bytes.len();
        }
        let is_full = self.len >= size
            || self.input_len >= INPUT_FACTOR * size as u64
            || self.chunks.len() >= MAX_BATCH_CHUNKS;
        is_full.then(|| mem::take(self))
    }

    /// Stores the chunks, and returns how long that took.
    async fn write(self, store: &Store, progress: &Progress) -> Result<Duration> {
        let began = Instant::now();
        if !self.chunks.is_empty() {
            store.put(self.chunks.into_values().map(|chunk| chunk.bytes).collect()).await?;
        }
        progress.sent.fetch_add(self.len as u64, Relaxed);
        progress.done.fetch_add(self.input_len, Relaxed);
        Ok(began.elapsed())
    }
}
