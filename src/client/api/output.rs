//! Reads the outputs of all ranks or nodes of a task as one stream, for `drigs logs` and the HTTP API.

mod merger;
mod terminal;

use std::{future::ready, ops::Deref, time::Duration};

use futures::{
    Stream, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream, select_all},
};

pub use self::merger::{Merger, Redraws};
use crate::api::{Api, ApiError, ErrorKind, LogChunk, LogRequest, LogStream};
use drigs_core::model::{Backend, JobSpec, Launcher};

/// Maximum number of ranks or nodes whose output is merged into one stream.
pub const MAX_PARTS: u32 = 64;
/// Maximum number of times that `drigs logs --follow` tries to open the output of one rank (process) of a distributed job. The
/// first try can fail because the ranks on some workers start a little later than others.
const MAX_OPEN_TRIES: u32 = 20;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Whether a job writes one output stream per rank or one per node.
#[derive(Clone, Copy, Debug)]
pub enum Part {
    Rank,
    Node,
}

/// One item of a merged log stream: the label of a rank or node, and its next chunk of output, or `None` if its output has ended.
pub type Piece = (String, Option<Result<LogChunk, ApiError>>);

impl Part {
    pub fn name(self) -> &'static str {
        match self {
            Part::Rank => "rank",
            Part::Node => "node",
        }
    }

    /// Returns the log request restricted to the rank or node with the given number.
    pub fn of(self, request: LogRequest, number: u32) -> LogRequest {
        match self {
            Part::Rank => LogRequest { rank: Some(number), ..request },
            Part::Node => LogRequest { node: number, ..request },
        }
    }
}

/// Returns whether a job has one output stream per rank or per node, and how many streams it has. Ranks that a launcher starts
/// share the output of their node. A job with steps has output only on its first node.
pub fn parts(spec: &JobSpec) -> (Part, u32) {
    if spec.batch().steps.is_some() {
        return (Part::Node, 1);
    }
    match (spec.backend, spec.launcher()) {
        (Backend::Distributed, Launcher::Drigs) => (Part::Rank, spec.world_size()),
        (Backend::Distributed, Launcher::Torchrun | Launcher::Command)
        | (Backend::Native | Backend::Docker, _) => (Part::Node, spec.nodes()),
    }
}

/// Pairs each chunk of one output stream with `label`, and appends an item that marks the end of the stream.
pub fn pieces<'a>(
    label: String,
    chunks: impl Stream<Item = Result<LogChunk, ApiError>> + Send + 'a,
) -> BoxStream<'a, Piece> {
    let all = chunks.map(Some).chain(stream::once(ready(None)));
    all.map(move |piece| (label.clone(), piece)).boxed()
}

/// Merges the output of a task's ranks or nodes (at most [`MAX_PARTS`]) into one stream, labelling each chunk with its rank or node
/// number. The outputs are interleaved when following a running task, and otherwise come one after the other.
pub fn all_parts<'a, A: Api + ?Sized + 'a>(
    api: impl Deref<Target = A> + Clone + Send + 'a,
    request: &LogRequest,
    part: Part,
    count: u32,
) -> BoxStream<'a, Piece> {
    let count = count.min(MAX_PARTS);
    let width = count.saturating_sub(1).to_string().len();
    let read = |number| {
        let (api, request) = (api.clone(), part.of(request.clone(), number));
        let chunks = stream::once(async move { open(&*api, request).await }).try_flatten();
        pieces(format!("{number:>width$}"), chunks)
    };
    let streams: Vec<_> = (0..count).map(read).collect();
    match request.follow {
        true => select_all(streams).boxed(),
        false => stream::iter(streams).flatten().boxed(),
    }
}

/// Opens the output stream of one rank or node, and waits for its first chunk.
///
/// # Errors
/// The output does not exist or cannot be read.
pub async fn open(api: &(impl Api + ?Sized), request: LogRequest) -> Result<LogStream, ApiError> {
    let mut tries = 0;
    loop {
        tries += 1;
        let opened = match api.logs(request.clone()).await {
            Ok(mut stream) => match stream.next().await.transpose() {
                Ok(first) => Ok(stream::iter(first.map(Ok)).chain(stream).boxed()),
                Err(error) => Err(error),
            },
            Err(error) => Err(error),
        };
        match opened {
            Err(error)
                if error.kind == ErrorKind::NotFound
                    && request.follow
                    && tries < MAX_OPEN_TRIES =>
            {
                tokio::time::sleep(OPEN_RETRY_DELAY).await;
            }
            opened => return opened,
        }
    }
}
