//! Finds and lists the artifacts or checkpoints that a job has uploaded to the blob store.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use futures::{StreamExt as _, TryStreamExt as _, future, stream, stream::BoxStream};
use serde::Serialize;
use utoipa::ToSchema;

use super::copy::Source;
use super::entry::{Entry, Kind};
use super::error::{Error, Result};
use super::tree::{Selection, Store, Tree};
use crate::api::{Api, ApiError, BlobFilter, BlobView, Consistency, ErrorKind, blob::Scope};
use drigs_core::model::{BlobHash, BlobKey, BlobKind, Collect as _, JobId, Timestamp};

const CONCURRENT_TREES: usize = 8;

/// Selects which of a job's uploaded artifacts or checkpoints to read. By default it selects all tasks and nodes, and the latest
/// attempt that uploaded something.
#[derive(Clone, Copy, Debug)]
pub struct StoredFilter {
    pub job: JobId,
    pub kind: BlobKind,
    pub task: Option<u32>,
    pub attempt: Option<u32>,
    pub node: Option<u32>,
}

/// A job's uploaded directory snapshots that match a filter, ordered by task and node.
pub struct StoredFiles {
    store: Store,
    filter: StoredFilter,
    trees: Vec<(BlobKey, BlobHash)>,
    /// Whether the files come from a whole job array, rather than from a single task.
    pub is_array: bool,
    /// When the oldest of the snapshots was stored.
    pub stored_at: Option<Timestamp>,
    /// The uploads that a later attempt of the same task hides.
    earlier: Vec<(BlobKey, BlobHash)>,
    /// The tasks with an upload that is not [complete](drigs_core::model::BlobRef::complete).
    partial: BTreeSet<u32>,
}

/// A file, directory or symbolic link that a job has stored.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Artifact {
    pub task: u32,
    pub attempt: u32,
    pub node: u32,
    /// Relative to the job's working or checkpoint directory. Bytes that are not UTF-8 appear as U+FFFD.
    pub path: String,
    /// `file`, `directory` or `symlink`.
    #[serde(rename = "type")]
    pub kind: &'static str,
    pub size_bytes: u64,
    pub link_target: Option<String>,
}

impl StoredFilter {
    pub fn new(job: JobId, kind: BlobKind) -> StoredFilter {
        StoredFilter { job, kind, task: None, attempt: None, node: None }
    }
}

impl StoredFiles {
    /// Looks up the job's uploaded directory snapshots that match `filter`. There may be none.
    ///
    /// # Errors
    /// The job is unknown or belongs to another user, or the cluster is unreachable.
    pub async fn find(
        api: &dyn Api,
        filter: StoredFilter,
        consistency: Consistency,
    ) -> Result<StoredFiles> {
        // All tasks, attempts and nodes of a job get the same submitted files.
        let is_for_job = filter.kind == BlobKind::Files;
        let filter = if is_for_job { StoredFilter::new(filter.job, filter.kind) } else { filter };
        let StoredFilter { job, kind, task, attempt, node } = filter;
        let mut all =
            list_all(api, BlobFilter { task, ..BlobFilter::new(job, kind) }, consistency).await?;
        let is_array = task.is_none() && !is_for_job && all.iter().any(|it| it.blob.array);
        all.retain(|it| attempt.is_none_or(|attempt| attempt == it.key.attempt));
        // The list is sorted by task and attempt, so the last entry for a key is the latest.
        let last_attempts = all.iter().map(|it| (it.key.task, it.key.attempt)).into_map();
        let mut latest = all.iter().map(|it| ((it.key.task, it.key.node), it)).into_map();
        let is_earlier = |it: &BlobView| it.key.attempt < last_attempts[&it.key.task];
        // Each node keeps its checkpoint until it syncs a newer one, but artifacts of different attempts must not mix.
        latest.retain(|_, it| {
            (kind == BlobKind::Checkpoint || !is_earlier(it))
                && node.is_none_or(|node| node == it.key.node)
        });
        let earlier = all
            .iter()
            .filter(|it| kind == BlobKind::Artifacts && is_earlier(it) && it.blob.tree.size.0 > 0);
        Ok(StoredFiles {
            store: api.blobs().chunks(Scope::Job(job)),
            filter,
            trees: latest.values().map(|it| (it.key, it.blob.tree.root)).collect(),
            is_array,
            stored_at: latest.values().map(|it| it.blob.at).min(),
            earlier: earlier.map(|it| (it.key, it.blob.tree.root)).collect(),
            partial: latest.values().filter(|it| !it.blob.complete).map(|it| it.key.task).collect(),
        })
    }

    /// Like [`find`](Self::find) for artifacts, but returns the job's stored output files if it has no artifacts and the caller owns it.
    ///
    /// # Errors
    /// As for [`find`](Self::find).
    pub async fn find_or_output(
        api: &dyn Api,
        filter: StoredFilter,
        consistency: Consistency,
    ) -> Result<StoredFiles> {
        let found = StoredFiles::find(api, filter, consistency).await?;
        if filter.kind != BlobKind::Artifacts || !found.trees.is_empty() {
            return Ok(found);
        }
        let output = StoredFiles::find_output(api, filter, consistency).await?;
        Ok(output.and_then(StoredFiles::only_complete).unwrap_or(found))
    }

    /// Returns the stored output files that match `filter`, whatever its kind, if there are any and the caller may read them.
    ///
    /// # Errors
    /// The cluster is unreachable.
    pub async fn find_output(
        api: &dyn Api,
        filter: StoredFilter,
        consistency: Consistency,
    ) -> Result<Option<StoredFiles>> {
        let filter = StoredFilter { kind: BlobKind::Output, ..filter };
        match StoredFiles::find(api, filter, consistency).await {
            // Only the job's owner may list this kind.
            Err(Error::Store(error)) if error.kind == ErrorKind::Denied => Ok(None),
            found => found.map(|it| Some(it).filter(|it| !it.trees.is_empty())),
        }
    }

    /// Leaves out the tasks of which only some output files are stored. Returns `None` if that leaves nothing.
    pub fn only_complete(mut self) -> Option<StoredFiles> {
        self.trees.retain(|(key, _)| !self.partial.contains(&key.task));
        Some(self).filter(|it| !it.trees.is_empty())
    }

    /// Returns a note if an earlier attempt has stored other artifacts than the selected one, unless the job's artifacts have
    /// continued across its attempts.
    pub async fn earlier_attempts(
        &self,
        api: &dyn Api,
        consistency: Consistency,
    ) -> Option<String> {
        let note = self.describe_earlier()?;
        // Artifacts can outlive the job's record.
        let job = api.job(self.filter.job, consistency).await;
        (!job.is_ok_and(|it| it.spec.remote().checkpoint_sync)).then_some(note)
    }

    fn describe_earlier(&self) -> Option<String> {
        let differs = |(key, root): &&(BlobKey, BlobHash)| {
            self.trees_of(key.task).iter().all(|it| it.1 != *root)
        };
        let mut others = self.earlier.iter().filter(differs);
        let (BlobKey { job, task, attempt, .. }, _) = others.next_back()?;
        let id = if self.is_array || self.filter.task.is_some() {
            format!("{job}.{task}")
        } else {
            job.to_string()
        };
        let more = if others.any(|(it, _)| (it.task, it.attempt) != (*task, *attempt)) {
            ", and so did further attempts"
        } else {
            ""
        };
        Some(format!(
            "attempt {attempt} of job {id} stored other artifacts than its last attempt{more}; get them with `drigs cp --attempt {attempt} {id}: DIR`. With --checkpoint-sync, artifacts continue across attempts"
        ))
    }

    /// Checks that the job has stored something.
    ///
    /// # Errors
    /// The job has no matching stored files. The message gives the possible reasons.
    pub fn require_any(&self) -> Result<()> {
        if !self.trees.is_empty() {
            return Ok(());
        }
        let StoredFilter { job, kind, task, attempt, node } = self.filter;
        let part = |prefix, number: Option<u32>| number.map(|number| format!("{prefix}{number}"));
        let task = part(".", task).unwrap_or_default();
        let origin: String = [part(" from attempt ", attempt), part(" on node ", node)]
            .into_iter()
            .flatten()
            .collect();
        let (what, upload_hint) = match kind {
            BlobKind::Files => {
                ("stored code", "a job submitted with --project or --files uploads its directory")
            }
            BlobKind::Checkpoint => (
                "synced checkpoint",
                "a job submitted with --checkpoint-sync uploads each complete checkpoint that it writes to $DRIGS_CHECKPOINT_DIR",
            ),
            BlobKind::Artifacts | BlobKind::Log | BlobKind::Output => (
                "artifacts",
                "a job submitted with --artifacts PATH uploads the files at PATH when it ends, and `drigs update JOB --artifacts PATH` does so afterwards",
            ),
        };
        Err(Error::NotFound(format!(
            "job {job}{task} has no {what}{origin}; {upload_hint}. Uploaded files also expire after the retention period"
        )))
    }

    /// Lists the job's stored files, directories and links at and below `path`, which must be normalized.
    pub fn list(&self, path: PathBuf) -> BoxStream<'static, Result<Artifact>> {
        let lists = self.open().map_ok(move |(key, tree)| {
            let path = path.clone();
            let entries = tree.entries().try_filter_map(move |listed| {
                let is_selected = listed.entry.path.starts_with(&path);
                future::ok(is_selected.then(|| Artifact::new(key, &listed.entry)))
            });
            entries.boxed()
        });
        lists.try_flatten().boxed()
    }

    /// Searches the job's uploaded directory snapshots for `path`. Returns the first snapshot that has it, and the location of its
    /// data.
    ///
    /// # Errors
    /// No tree has the path, or one cannot be read.
    pub async fn select(&self, path: &Path) -> Result<(Tree, Selection)> {
        Ok(self.select_all(path, 1).await?.swap_remove(0))
    }

    /// Like [`select`](Self::select), and returns up to `max` snapshots that have `path`.
    ///
    /// # Errors
    /// No tree has the path, or one cannot be read.
    pub async fn select_all(&self, path: &Path, max: usize) -> Result<Vec<(Tree, Selection)>> {
        self.require_any()?;
        let (mut trees, mut found) = (self.open(), Vec::new());
        while found.len() < max
            && let Some((_, tree)) = trees.try_next().await?
        {
            match tree.select(path).await {
                Err(Error::NotFound(_)) => {}
                selection => found.push((tree, selection?)),
            }
        }
        if found.is_empty() { Err(not_stored(self.filter, path)) } else { Ok(found) }
    }

    /// Prepares to copy `path` from each directory snapshot that the job has uploaded. The returned stream yields one reader per
    /// snapshot, or a `NotFound` error for a snapshot that lacks the path.
    pub fn sources(&self, path: PathBuf) -> BoxStream<'static, Result<Source>> {
        self.sources_with(path, 0)
    }

    /// Returns the [`sources`](Self::sources) of one task, or the reason why it has none. An empty snapshot lacks every path.
    pub async fn task_sources(&self, task: u32, path: &Path) -> Vec<Result<Source>> {
        let (store, trees) = (self.store.clone(), self.trees_of(task).to_vec());
        let named = self.filter.task.or(self.is_array.then_some(task));
        let filter = StoredFilter { task: named, ..self.filter };
        let files = StoredFiles {
            store,
            filter,
            trees,
            earlier: Vec::new(),
            partial: BTreeSet::new(),
            ..*self
        };
        match files.require_any() {
            Ok(()) => files.sources_with(path.to_owned(), 1).collect().await,
            Err(error) => vec![Err(error)],
        }
    }

    /// Returns the indices of the tasks that have stored something, once for each node.
    pub fn tasks(&self) -> impl Iterator<Item = u32> + '_ {
        self.trees.iter().map(|(key, _)| key.task)
    }

    /// Returns the number of the attempt that stored the files of `task`.
    pub fn attempt_of(&self, task: u32) -> Option<u32> {
        self.trees_of(task).iter().map(|(key, _)| key.attempt).max()
    }

    fn trees_of(&self, task: u32) -> &[(BlobKey, BlobHash)] {
        let start = self.trees.partition_point(|(key, _)| key.task < task);
        &self.trees[start..self.trees.partition_point(|(key, _)| key.task <= task)]
    }

    /// A snapshot with fewer entries than `min_entries` counts as lacking `path`.
    fn sources_with(&self, path: PathBuf, min_entries: u64) -> BoxStream<'static, Result<Source>> {
        let (filter, is_array) = (self.filter, self.is_array);
        let sources = self.open().and_then(move |(key, tree)| {
            let (path, task) = (path.clone(), is_array.then_some(key.task));
            let filter = StoredFilter { task: task.or(filter.task), ..filter };
            async move {
                match tree.select(&path).await {
                    Err(Error::NotFound(_)) => Err(not_stored(filter, &path)),
                    _ if tree.summary().entries < min_entries => Err(not_stored(filter, &path)),
                    selection => Ok(Source::stored(&tree, selection?, task)),
                }
            }
        });
        sources.boxed()
    }

    fn open(&self) -> BoxStream<'static, Result<(BlobKey, Tree)>> {
        let store = self.store.clone();
        let opening = stream::iter(self.trees.clone()).map(move |(key, root)| {
            let store = store.clone();
            async move {
                let tree = Tree::open(&store, root).await?;
                Ok((key, if key.kind == BlobKind::Files { tree } else { tree.describe().await?.0 }))
            }
        });
        opening.buffered(CONCURRENT_TREES).boxed()
    }
}

impl Artifact {
    fn new(BlobKey { task, attempt, node, .. }: BlobKey, entry: &Entry) -> Artifact {
        let (kind, link_target) = match &entry.kind {
            Kind::Directory => ("directory", None),
            Kind::File { .. } => ("file", None),
            Kind::Symlink { target } => ("symlink", Some(target.display().to_string())),
        };
        let path = entry.path.display().to_string();
        Artifact { task, attempt, node, path, kind, size_bytes: entry.size(), link_target }
    }
}

/// Returns the uploads of all pages.
pub async fn list_all(
    api: &dyn Api,
    mut filter: BlobFilter,
    consistency: Consistency,
) -> std::result::Result<Vec<BlobView>, ApiError> {
    let mut all = Vec::new();
    loop {
        let page = api.list_blobs(filter.clone(), consistency).await?;
        all.extend(page.blobs);
        filter.after = page.next;
        if page.next.is_none() {
            return Ok(all);
        }
    }
}

fn not_stored(StoredFilter { job, task, kind, .. }: StoredFilter, path: &Path) -> Error {
    let id = task.map_or_else(|| job.to_string(), |task| format!("{job}.{task}"));
    let flag = if kind == BlobKind::Checkpoint { " --checkpoint" } else { "" };
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    Error::NotFound(format!(
        "`{}` is not in the {} of job {id}; see `drigs artifacts {id}{flag}`",
        path.display(),
        kind.as_str()
    ))
}
