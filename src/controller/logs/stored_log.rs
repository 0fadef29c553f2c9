//! Serves the output that workers have uploaded, for attempts whose worker is gone or has deleted it.

use std::time::Duration;

use futures::{StreamExt as _, stream};

use crate::blobs::Storage;
use drigs_client::api::{ApiError, ErrorKind, LogChunk, LogRequest, LogStream};
use drigs_client::blob::{self, Tree, log::Log};
use drigs_core::model::{AttemptId, BlobKind, BlobRef};
use drigs_core::state::State;

/// Maximum time to find the requested position in a stored log.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// The logs that workers uploaded to blob storage for one attempt, one for each selected node.
pub struct StoredLog {
    pub attempt: AttemptId,
    nodes: Vec<BlobRef>,
}

impl StoredLog {
    /// Finds the uploaded logs of a task's newest attempt (run) among the given attempt numbers. If a node index is given,
    /// considers only that node's log.
    pub fn find(
        state: &State,
        request: &LogRequest,
        attempts: std::ops::RangeInclusive<u32>,
        node: Option<u32>,
    ) -> Option<StoredLog> {
        let all = state.task_blobs(request.task, BlobKind::Log).rev();
        let mut logs = all
            .filter(|(key, _)| {
                !key.is_named_results()
                    && attempts.contains(&key.attempt)
                    && node.is_none_or(|it| it == key.node)
            })
            .peekable();
        let attempt = logs.peek()?.0.attempt_id();
        let nodes = logs.take_while(|(key, _)| key.attempt == attempt.number);
        Some(StoredLog { attempt, nodes: nodes.map(|(_, log)| log.clone()).collect() })
    }

    /// Whether every node's log was uploaded to its end.
    pub fn is_complete(&self) -> bool {
        self.nodes.iter().all(|log| log.complete)
    }

    /// Streams the requested job output from the uploaded logs. If the end of the output was never uploaded, appends the notice
    /// that the caller passes as `unfinished`.
    pub async fn open(
        &self,
        storage: &Storage,
        request: &LogRequest,
        unfinished: String,
    ) -> Result<LogStream, ApiError> {
        let opened =
            tokio::time::timeout(OPEN_TIMEOUT, Box::pin(self.read(storage, request, unfinished)))
                .await;
        let timed_out =
            |_| ApiError::new(ErrorKind::Unavailable, "reading the stored output timed out");
        Ok(opened.map_err(timed_out)??)
    }

    async fn read(
        &self,
        storage: &Storage,
        request: &LogRequest,
        unfinished: String,
    ) -> blob::Result<LogStream> {
        let (attempt, LogRequest { rank, from, tail, times, .. }) = (self.attempt, request.clone());
        for BlobRef { owner, tree, complete, .. } in &self.nodes {
            let log =
                Log::open(Tree::open(&storage.reader(owner.clone()), tree.root).await?).await?;
            if rank.is_some_and(|rank| !log.has_rank(rank)) {
                continue;
            }
            let note = if *complete { String::new() } else { unfinished };
            let (mut end, mut ends_line) = (from, true);
            let records = log.read(rank, from, tail).await?.map(Some).chain(stream::iter([None]));
            let to_chunk = move |record: Option<blob::Result<blob::log::Record>>| {
                let mut chunk = LogChunk {
                    attempt,
                    offset: end,
                    bytes: Vec::new(),
                    dropped: 0,
                    times: Vec::new(),
                };
                if let Some(record) = record.transpose()? {
                    end = record.offset + record.bytes.len() as u64;
                    ends_line = record.bytes.ends_with(b"\n");
                    (chunk.offset, chunk.bytes) = (record.offset, record.bytes);
                    chunk.times = if times { record.times } else { Vec::new() };
                } else if !note.is_empty() {
                    chunk.bytes =
                        format!("{}{note}", if ends_line { "" } else { "\n" }).into_bytes();
                }
                Ok::<_, ApiError>(chunk)
            };
            return Ok(records.map(to_chunk).boxed());
        }
        Err(blob::Error::NotFound(format!(
            "no output of the requested rank is stored for attempt {attempt}"
        )))
    }
}
