//! The request and response of the call that lists a job's stored data.

use serde::{Deserialize, Serialize};

use super::jobs::MAX_PAGE_SIZE;
use super::views::BlobView;
use drigs_core::model::{BlobKey, BlobKind, JobId};

/// Selects among a job's uploads: its stored files, artifacts, checkpoints and logs. An unset field matches every upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobFilter {
    pub job: JobId,
    pub kind: Option<BlobKind>,
    pub task: Option<u32>,
    /// Pagination cursor: the `next` field of the previous page.
    pub after: Option<BlobKey>,
    /// Maximum number of uploads; 1 to 10,000.
    pub limit: u32,
}

impl BlobFilter {
    /// Returns a filter for the first page of a job's uploads, with the largest page size.
    pub fn new(job: JobId, kind: impl Into<Option<BlobKind>>) -> BlobFilter {
        BlobFilter { job, kind: kind.into(), task: None, after: None, limit: MAX_PAGE_SIZE }
    }
}

/// A page of uploads, sorted by kind, task, attempt and node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobPage {
    pub blobs: Vec<BlobView>,
    pub next: Option<BlobKey>,
}
