//! Keeps a copy from putting a job's unchanged upload over a local file that has been edited since the submission.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use cap_std::fs::Dir;

use super::copy::Placement;
use super::edits::Version;
use super::error::{Error, Result};
use super::extract::Extractor;
use super::layer::Layer;
use super::stored::{StoredFiles, StoredFilter};
use crate::api::{Api, BlobFilter, Consistency, ErrorKind};
use drigs_core::model::{BlobKind, JobId};

/// What a caller can know about the files that were submitted with a job.
pub enum Upload {
    /// The job has none.
    Absent,
    Stored(Box<StoredFiles>),
    /// Only the job's owner can read them, or learn whether there are any.
    Private,
    /// They were embedded in the job's record, or were deleted.
    NotStored,
}

/// The part of a job's upload that a copy of `path` can have.
pub struct CopiedUpload {
    pub upload: Upload,
    pub path: PathBuf,
}

impl Upload {
    /// # Errors
    /// The cluster is unreachable.
    pub async fn find(api: &dyn Api, job: JobId, consistency: Consistency) -> Result<Upload> {
        let filter = StoredFilter::new(job, BlobKind::Files);
        let stored = match StoredFiles::find(api, filter, consistency).await {
            Err(Error::Store(error)) if error.kind == ErrorKind::Denied => {
                return Ok(Upload::Private);
            }
            found => found?,
        };
        if stored.require_any().is_ok() {
            return Ok(Upload::Stored(Box::new(stored)));
        }
        // A reader sees a job without its upload, and is refused the list of its output files.
        let output = BlobFilter { limit: 1, ..BlobFilter::new(job, BlobKind::Output) };
        let detail = match api.list_blobs(output, consistency).await {
            Ok(_) => api.job(job, consistency).await,
            Err(error) => Err(error),
        };
        match detail {
            Ok(detail) if detail.spec.has_files() => Ok(Upload::NotStored),
            Ok(_) => Ok(Upload::Absent),
            Err(error) if error.kind == ErrorKind::Denied => Ok(Upload::Private),
            // Stored files can outlive the job's record, and expire together.
            Err(error) if error.kind == ErrorKind::NotFound => Ok(Upload::Absent),
            Err(error) => Err(error.into()),
        }
    }
}

impl CopiedUpload {
    /// Takes those of the `replacing` files out of `extractor` that would undo a local edit, and returns a message that names them.
    /// If the upload cannot be read, those are all that differ. `has_tasks` says that each task has a subdirectory.
    ///
    /// It reads local files, so run it on a thread that may block.
    ///
    /// # Errors
    /// The upload cannot be downloaded, or an extracted file cannot be removed.
    pub async fn keep_edits(
        &self,
        extractor: &Extractor,
        replacing: &[PathBuf],
        (placement, has_tasks): (&Placement, bool),
    ) -> Result<Option<String>> {
        let (local, extracted) = (&extractor.destination, &extractor.temporary);
        let differs = |path: &PathBuf| !is_same(local, extracted, path);
        let all = || Vec::from_iter(replacing.iter().filter(|it| differs(it)));
        let (kept, cause) = match &self.upload {
            _ if replacing.is_empty() => return Ok(None),
            Upload::Absent => return Ok(None),
            Upload::Private => {
                (all(), "only the job's owner can tell whether its version is just its upload")
            }
            Upload::NotStored => {
                (all(), "the job's version may be just its upload, which is not stored")
            }
            Upload::Stored(files) => {
                let (tree, selection) = match files.select(&self.path).await {
                    Err(Error::NotFound(_)) => return Ok(None),
                    selected => selected?,
                };
                let mut copies = BTreeMap::<PathBuf, Vec<&PathBuf>>::new();
                for path in replacing {
                    if let Some(below) = placement.below(path, has_tasks, selection.is_file) {
                        let source = selection.path.iter().chain(below).collect();
                        copies.entry(source).or_default().push(path);
                    }
                }
                let is_wanted =
                    |it: &Path| copies.get(it).is_some_and(|all| all.iter().any(|it| differs(it)));
                let mut kept = Vec::new();
                for (source, item) in Layer::listed(tree).await?.items {
                    if !is_wanted(&source) {
                        continue;
                    }
                    let uploaded = Version::of(&item).await?;
                    let is_unchanged = |it: &PathBuf| version(extracted, it).ok() == uploaded;
                    kept.extend(
                        copies[&source]
                            .iter()
                            .copied()
                            .filter(|it| is_unchanged(it) && differs(it)),
                    );
                }
                (kept, "the job's version is just its unchanged upload")
            }
        };
        for path in &kept {
            extracted.remove_file(path).map_err(|error| Error::writing(path, error))?;
        }
        let names = Vec::from_iter(kept.iter().map(|it| format!("`{}`", it.display()))).join(", ");
        Ok((!kept.is_empty()).then(|| format!("kept your different {names}, because {cause}")))
    }
}

/// A file that cannot be read differs from every other.
fn is_same(local: &Dir, extracted: &Dir, path: &Path) -> bool {
    let compare = || -> io::Result<bool> {
        Ok(local.symlink_metadata(path)?.len() == extracted.symlink_metadata(path)?.len()
            && version(local, path)? == version(extracted, path)?)
    };
    compare().unwrap_or(false)
}

fn version(dir: &Dir, path: &Path) -> io::Result<Version> {
    if dir.symlink_metadata(path)?.is_symlink() {
        return dir.read_link_contents(path).map(Version::Link);
    }
    Ok(Version::File(blake3::Hasher::new().update_reader(dir.open(path)?)?.finalize()))
}
