//! Copies a file or directory from several tasks or nodes of a job, and merges the copies into one destination.

use std::{
    collections::HashSet,
    hash::BuildHasher as _,
    io::{self, Read},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::BoxStream};
use tokio::sync::mpsc;

use super::entry::{Entry, Kind, Sink, Validator};
use super::error::{Error, Result};
use super::links::skipped_link;
use super::live::receive_files;
use super::thread::blocking_reader;
use super::tree::{Selection, Tree};
use super::walk::{Walked, note};

/// One source of a copy: the requested file or directory on one of the job's nodes.
pub struct Source {
    reader: Reader,
    feed: BoxFuture<'static, ()>,
}

/// A blocking queue that supplies the files of each of the job's nodes, one node at a time, to the thread that writes the copy.
pub struct Sources(mpsc::Receiver<Option<Result<Reader>>>);

/// The names that a copied file or directory gets, relative to the destination directory.
#[derive(Clone, Debug, Default)]
pub struct Placement {
    /// The directory that receives the whole copy. If several tasks are copied, each gets a numbered subdirectory.
    pub parent: PathBuf,
    /// The name to give a copied directory. If empty, only the directory's contents are copied.
    pub directory: PathBuf,
    /// The name to give a copied file.
    pub file: PathBuf,
}

type ReadEntries = Box<dyn FnOnce(&mut dyn Sink) -> Result<Walked> + Send>;

struct Reader {
    /// The path of the file or directory to copy, as named by the source (a worker or a stored snapshot).
    path: PathBuf,
    /// The task's index, if several tasks are copied.
    task: Option<u32>,
    read: ReadEntries,
}

/// Merges the files from several nodes of a job into one destination, and maps each source path to its destination path.
struct Merger<'a> {
    sink: &'a mut dyn Sink,
    placement: &'a Placement,
    source_path: PathBuf,
    task: Option<u32>,
    validator: Validator,
    /// Hashes of the paths already copied for the current task, to detect files that several nodes have.
    seen: HashSet<u64>,
    is_file: bool,
    report: Walked,
}

impl Placement {
    /// Returns the path below the copied one of what is placed at `path`. `has_tasks` says that each task has a subdirectory, and
    /// `is_file` that a single file is copied.
    pub(super) fn below<'a>(
        &self,
        path: &'a Path,
        has_tasks: bool,
        is_file: bool,
    ) -> Option<&'a Path> {
        let mut rest = path.strip_prefix(&self.parent).ok()?.components();
        if has_tasks {
            rest.next();
        }
        rest.as_path().strip_prefix(if is_file { &self.file } else { &self.directory }).ok()
    }
}

impl Source {
    /// Returns a source that copies a stored file or directory. `task` is its index if several tasks are copied.
    pub fn stored(tree: &Tree, selection: Selection, task: Option<u32>) -> Source {
        let path = selection.path.clone();
        let (download, feed) = tree.start_download(selection);
        let read: ReadEntries =
            Box::new(move |sink| download.copy_to(sink).map(|()| Walked::default()));
        Source { reader: Reader { path, task, read }, feed }
    }

    /// Returns a source that copies `path` from a job's working directory. `bytes` is the stream on which the job's worker sends the files.
    pub fn live(path: PathBuf, bytes: BoxStream<'static, Result<Bytes>>) -> Source {
        let (mut input, feed) = blocking_reader(bytes);
        let read: ReadEntries = Box::new(move |sink| receive_files(&mut input, sink));
        Source { reader: Reader { path, task: None, read }, feed }
    }

    /// Makes the source that of the array task `task`, and passes the result of reading it through `map`.
    pub fn map(
        self,
        task: Option<u32>,
        map: impl FnOnce(Result<Walked>) -> Result<Walked> + Send + 'static,
    ) -> Source {
        let Source { reader: Reader { path, read, .. }, feed } = self;
        let read: ReadEntries = Box::new(move |sink| map(read(sink)));
        Source { reader: Reader { path, task, read }, feed }
    }
}

impl Sources {
    /// Lets a blocking thread read an async stream of copy sources, which must be ordered by task and node. Returns the blocking
    /// reader, and a future that must be polled to supply it with data.
    pub fn new(mut sources: BoxStream<'_, Result<Source>>) -> (Sources, BoxFuture<'_, ()>) {
        let (sender, receiver) = mpsc::channel(1);
        let feed = async move {
            while let Ok(permit) = sender.reserve().await {
                match sources.next().await {
                    Some(Ok(Source { reader, feed })) => {
                        permit.send(Some(Ok(reader)));
                        feed.await;
                    }
                    Some(Err(error)) => permit.send(Some(Err(error))),
                    None => return permit.send(None),
                }
            }
        };
        (Sources(receiver), feed.boxed())
    }

    /// Copies the requested file or directory to `sink` from every node that has it. The files of a task's nodes are merged; if
    /// several have the same name, the first wins.
    ///
    /// # Errors
    /// No source has the path, a source cannot be read, or the sink fails.
    pub fn copy_to(mut self, placement: &Placement, sink: &mut dyn Sink) -> Result<Walked> {
        let mut merger = Merger {
            sink,
            placement,
            source_path: PathBuf::new(),
            task: None,
            validator: Validator::default(),
            seen: HashSet::new(),
            is_file: false,
            report: Walked::default(),
        };
        let (mut is_found, mut absent) = (false, Vec::new());
        while let Some(reader) = self.0.blocking_recv().ok_or(Error::Cancelled)? {
            match reader.and_then(|reader| merger.copy(reader)) {
                Ok(()) if merger.is_file && merger.task.is_none() => return Ok(merger.report),
                Ok(()) => is_found = true,
                Err(Error::NotFound(message)) => note(&mut absent, message),
                Err(error) => return Err(error),
            }
        }
        if !is_found {
            return Err(Error::NotFound(absent.into_iter().next().unwrap_or_default()));
        }
        // It is normal for only one node to write a result, but not for only some tasks of an array.
        if merger.task.is_some() {
            merger.report.skipped.extend(absent);
        }
        Ok(merger.report)
    }
}

impl Merger<'_> {
    fn copy(&mut self, reader: Reader) -> Result<()> {
        if reader.task != self.task {
            self.seen.clear();
        }
        (self.source_path, self.task) = (reader.path, reader.task);
        if self.source_path.as_os_str().is_empty() {
            self.add(&Entry::new("", Kind::Directory), &mut io::empty())?;
        }
        let walked = (reader.read)(self)?;
        self.report.refused.extend(walked.refused);
        self.report.skipped.extend(walked.skipped);
        self.report.changed.extend(walked.changed);
        Ok(())
    }
}

impl Sink for Merger<'_> {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> Result<()> {
        // Sources follow a link at the requested path. Accepting one would let it point at the destination's other files.
        let is_top_link =
            entry.path == self.source_path && matches!(entry.kind, Kind::Symlink { .. });
        let below = entry.path.strip_prefix(&self.source_path).ok().filter(|_| !is_top_link);
        let below = below.ok_or_else(|| {
            Error::Refused(format!(
                "copy aborted: the source sent `{}`, which is outside the requested path",
                entry.path.display()
            ))
        })?;
        let mut renamed = entry.at(below);
        if let Kind::Symlink { target } = &entry.kind
            && renamed.link_destination().is_err()
        {
            note(&mut self.report.skipped, skipped_link(&entry.path, target));
            return Ok(());
        }
        self.is_file = below.as_os_str().is_empty() && entry.kind != Kind::Directory;
        let Placement { parent, directory, file } = self.placement;
        let task = self.task.map(|task| task.to_string()).unwrap_or_default();
        let name = if self.is_file { file } else { directory };
        let parts = [parent.as_path(), Path::new(&task), name.as_path(), below];
        renamed.path = parts.into_iter().flatten().collect();
        if renamed.path.as_os_str().is_empty() {
            return Ok(());
        }
        if !self.seen.insert(self.seen.hasher().hash_one(below)) {
            if entry.kind != Kind::Directory {
                let message = format!(
                    "several nodes of the job have a file at `{}`; copied only the first node's file. Select another node with --node",
                    entry.path.display()
                );
                note(&mut self.report.skipped, message);
            }
            return Ok(());
        }
        self.validator.check(&renamed)?;
        self.sink.add(&renamed, contents)
    }
}
