//! Finds the paths in a job's trees that came from an upload: the job's own, or that of a job which it resumes or has as an input.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::TryStreamExt as _;

use super::{node::Node, walk};
use crate::history::runs;
use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::blob::{
    self, Entry, Limits, SNAPSHOT_ARTIFACTS, SNAPSHOT_OTHER, Tree, checkpoint_path,
    edits::synced_dir, relative_path,
};
use drigs_core::model::{BlobHash, BlobKey, BlobKind, Job, JobId, TaskId, UserName};

/// Maximum number of jobs that are examined for one tree. The uploads of further ones count as unknown.
const MAX_JOBS: usize = 1000;

/// What was uploaded into the working directory of one task.
#[derive(Default)]
pub struct UploadedPaths {
    uploads: Vec<(Place, Arc<HashSet<PathBuf>>)>,
    /// The uploads that are no longer stored, and so can have had any path.
    unknown: Vec<(Place, JobId)>,
    /// Where the checkpoint directory has been, if it was in the working directory.
    checkpoint_dirs: BTreeSet<PathBuf>,
}

/// The way from a task's working directory to that of an earlier job. Each step is the directory of an input, with whether each task
/// has a subdirectory in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Place(Vec<(PathBuf, bool)>);

impl UploadedPaths {
    pub async fn of(
        node: &Arc<Node>,
        owner: &UserName,
        task: TaskId,
    ) -> Result<UploadedPaths, ApiError> {
        let (mut found, mut stored) = (UploadedPaths::default(), HashMap::new());
        // Each with whether it is a whole job that is an input.
        let (mut todo, mut seen) = (vec![(task, Place::default(), false)], HashSet::new());
        while let Some((task, mut place, is_whole)) = todo.pop() {
            if !seen.insert((task, place.clone(), is_whole)) {
                continue;
            }
            let job = match runs::job(&node.peers.replica.raft, task.job).await {
                Ok(job) if seen.len() <= MAX_JOBS => job,
                Err(error) if error.kind != ErrorKind::NotFound => return Err(error),
                Ok(_) | Err(_) => {
                    found.unknown.push((place, task.job));
                    continue;
                }
            };
            // The job has only a reader's copy of another user's files.
            if job.user != *owner {
                continue;
            }
            let (spec, remote) = (&job.spec, job.spec.remote());
            match place.0.last_mut() {
                Some((_, has_tasks)) => *has_tasks |= is_whole && spec.array.is_some(),
                None => found.checkpoint_dirs.extend(synced_dir(spec, task.index)),
            }
            if spec.has_files() {
                match list(node, task.job, &job, &mut stored).await? {
                    Some(paths) => found.uploads.push((place.clone(), paths)),
                    None => found.unknown.push((place.clone(), task.job)),
                }
            }
            for input in &remote.inputs {
                let (mut inner, dir) = (place.clone(), input.base_directory());
                inner.0.push((relative_path(Path::new(&dir))?, false));
                todo.push((TaskId { job: input.job, index: 0 }, inner, input.task.is_none()));
            }
            if let Some(resume) = remote.resume {
                let index = resume.task.unwrap_or(task.index);
                todo.push((TaskId { job: resume.job, index }, place, false));
            }
        }
        Ok(found)
    }

    /// Whether the entry `stored` of a tree was uploaded, or is in an input whose upload is unknown.
    ///
    /// # Errors
    /// That depends on the upload of the given job, which is no longer stored.
    pub fn contains(&self, kind: BlobKind, stored: &Path) -> Result<bool, JobId> {
        let paths = self.in_working_dir(kind, stored);
        let is_in = |place: &Place, has: &dyn Fn(&Path) -> bool| {
            paths.iter().filter_map(|it| place.strip(it)).any(has)
        };
        if self.uploads.iter().any(|(place, all)| is_in(place, &|it| all.contains(it))) {
            return Ok(true);
        }
        match self.unknown.iter().find(|(place, _)| is_in(place, &|_| true)) {
            Some((place, job)) if place.is_everywhere() => Err(*job),
            found => Ok(found.is_some()),
        }
    }

    fn in_working_dir(&self, kind: BlobKind, stored: &Path) -> Vec<PathBuf> {
        if kind != BlobKind::Checkpoint {
            return vec![stored.to_owned()];
        }
        let stored = stored.strip_prefix(SNAPSHOT_OTHER).unwrap_or(stored);
        match stored.strip_prefix(SNAPSHOT_ARTIFACTS) {
            Ok(artifact) => vec![artifact.to_owned()],
            Err(_) => {
                let dirs = self.checkpoint_dirs.iter();
                dirs.filter_map(|it| Some(it.join(checkpoint_path(stored)?))).collect()
            }
        }
    }
}

impl Place {
    /// Returns the path that `path` had in the earlier job.
    fn strip<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        self.0.iter().try_fold(path, |path, (dir, has_tasks)| {
            let mut rest = path.strip_prefix(dir).ok()?.components();
            if *has_tasks {
                rest.next()?;
            }
            Some(rest.as_path())
        })
    }

    fn is_everywhere(&self) -> bool {
        self.0.iter().all(|(dir, _)| dir.as_os_str().is_empty())
    }
}

/// Returns the paths of a job's upload, or `None` if it is no longer stored. `stored` has the trees that were already read.
async fn list(
    node: &Arc<Node>,
    id: JobId,
    Job { spec, user, .. }: &Job,
    stored: &mut HashMap<BlobHash, Arc<HashSet<PathBuf>>>,
) -> Result<Option<Arc<HashSet<PathBuf>>>, ApiError> {
    let Some(tree) = spec.remote().files else {
        let Some(packed) = spec.files.as_ref().and_then(|it| it.packed.clone()) else {
            return Ok(None);
        };
        let read = blob::on_thread(move || {
            let mut archive = zstd::Decoder::new(&packed[..])
                .map_err(|it| blob::Error::Corrupt(it.to_string()))?;
            let mut paths = HashSet::new();
            let mut note = |entry: &Entry, contents: &mut dyn Read| {
                paths.insert(entry.path.clone());
                blob::copy_contents(entry, contents, &mut |_| Ok(()))
            };
            blob::read_tar(&mut archive, Limits::default(), &mut note).map(|()| paths)
        });
        return Ok(Some(Arc::new(read.await?)));
    };
    let is_kept = node.peers.replica.raft.read(|state| state.blobs.contains(&BlobKey::files(id)));
    let known = stored.get(&tree.root).cloned();
    if known.is_some() || !is_kept {
        return Ok(known);
    }
    let opened = Tree::open(&walk::reader_of(node.clone(), user.clone()), tree.root).await?;
    let paths: Arc<HashSet<_>> =
        Arc::new(opened.entries().map_ok(|it| it.entry.path).try_collect().await?);
    stored.insert(tree.root, paths.clone());
    Ok(Some(paths))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_uploaded_path_is_found_wherever_a_tree_has_it() {
        let place = |dir: &str, has_tasks| Place(vec![(dir.into(), has_tasks)]);
        let paths = Arc::new(HashSet::from([".env", "ckpt", "ckpt/base"].map(PathBuf::from)));
        let places = [Place::default(), place("in", false), place("sweep", true)];
        let mut uploaded = UploadedPaths {
            uploads: places.map(|it| (it, paths.clone())).into(),
            unknown: vec![(place("old", false), JobId(1))],
            checkpoint_dirs: ["ckpt".into()].into(),
        };
        for (kind, private, public) in [
            (
                BlobKind::Artifacts,
                ".env ckpt/base in/.env sweep/7/.env old/a",
                "ckpt/new a/.env base sweep/.env older",
            ),
            (
                BlobKind::Checkpoint,
                "base .drigs-artifacts/.env .drigs-other/base",
                "new .env .drigs-artifacts/base",
            ),
        ] {
            let all = private.split(' ').chain(public.split(' '));
            let found = all.filter(|it| uploaded.contains(kind, Path::new(it)).unwrap());
            assert_eq!(Vec::from_iter(found).join(" "), private);
        }
        uploaded.unknown.push((Place::default(), JobId(2)));
        uploaded.checkpoint_dirs.clear();
        assert_eq!(uploaded.contains(BlobKind::Artifacts, Path::new("new")), Err(JobId(2)));
        assert_eq!(uploaded.contains(BlobKind::Checkpoint, Path::new("new")), Ok(false));
    }
}
