//! Passes downloaded files from an async task to the blocking thread that writes them.

use std::{
    io::{self, Read as _},
    path::PathBuf,
};

use bytes::Bytes;
use futures::{FutureExt as _, future, future::BoxFuture, stream::BoxStream};
use tokio::sync::mpsc;

use super::entry::Sink;
use super::error::{Error, Result};
use super::format::Listed;
use super::thread::{BlockingReader, blocking_reader, forward};

const QUEUED_ENTRIES: usize = 256;

/// A download in progress of one file or directory from a [tree](drigs_core::model::TreeRef). It is read on a blocking thread.
#[derive(Debug)]
pub struct Download {
    path: PathBuf,
    entries: mpsc::Receiver<Option<Result<Listed>>>,
    contents: BlockingReader,
    /// The offset of the next byte to read, within the concatenated contents of all files in the snapshot.
    position: u64,
}

impl Download {
    /// Creates a download of one file or directory from a stored directory snapshot. Returns the download, and a future that the
    /// caller must poll to keep the data flowing.
    ///
    /// A snapshot stores the contents of all its files as one byte sequence. The `contents` stream must yield that sequence,
    /// starting at the byte offset `position`.
    pub(super) fn new(
        path: PathBuf,
        listing: BoxStream<'static, Result<Listed>>,
        position: u64,
        contents: BoxStream<'static, Result<Bytes>>,
    ) -> (Download, BoxFuture<'static, ()>) {
        let (sender, entries) = mpsc::channel(QUEUED_ENTRIES);
        let (contents, feed) = blocking_reader(contents);
        let feed = future::join(forward(listing, sender), feed).map(|_| ()).boxed();
        (Download { path, entries, contents, position }, feed)
    }

    /// Adds the downloaded files, directories and links to `sink`, under their full paths in the snapshot.
    ///
    /// # Errors
    /// The tree cannot be read, or the sink fails.
    pub fn copy_to(mut self, sink: &mut dyn Sink) -> Result<()> {
        while let Some(listed) = self.entries.blocking_recv().ok_or(Error::Cancelled)? {
            let Listed { entry, offset } = listed?;
            if !entry.path.starts_with(&self.path) || offset < self.position {
                continue;
            }
            io::copy(&mut self.contents.by_ref().take(offset - self.position), &mut io::sink())
                .map_err(|error| Error::reading(&entry.path, error))?;
            let mut contents = self.contents.by_ref().take(entry.size());
            sink.add(&entry, &mut contents)?;
            self.position = offset + entry.size() - contents.limit();
        }
        Ok(())
    }
}
