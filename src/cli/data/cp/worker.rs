//! Reads an attempt's working directory through streams to its workers.

use std::{path::PathBuf, time::Duration};

use futures::{StreamExt as _, stream, stream::BoxStream};
use tokio::time::timeout;

use drigs_client::api::stream::{Duplex, StreamRequest, StreamTarget};
use drigs_client::api::{Api, ApiError, ErrorKind};
use drigs_client::blob::{self, Source};
use drigs_core::model::AttemptId;

/// How long a worker may send nothing before the copy fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a source of `path` for each of the attempt's `nodes`, or for `only` that node.
pub fn worker_sources(
    api: &dyn Api,
    attempt: AttemptId,
    nodes: u32,
    only: Option<u32>,
    path: PathBuf,
) -> BoxStream<'_, blob::Result<Source>> {
    let nodes = only.map_or_else(|| (0..nodes).collect(), |node| vec![node]);
    let sources = stream::iter(nodes).then(move |node| {
        let path = path.clone();
        let text = path.to_str().filter(|text| !text.is_empty()).unwrap_or(".");
        let target = StreamTarget::Files(text.to_owned());
        let opening = api.open_stream(StreamRequest { attempt, node, target });
        async move { Ok(Source::live(path, stream::try_unfold(opening.await?, receive).boxed())) }
    });
    sources.boxed()
}

async fn receive(stream: Duplex) -> blob::Result<Option<(bytes::Bytes, Duplex)>> {
    let received = timeout(IDLE_TIMEOUT, stream.recv()).await.map_err(|_| {
        let message = format!(
            "the copy timed out: the worker sent nothing for {} s; retry",
            IDLE_TIMEOUT.as_secs()
        );
        ApiError::new(ErrorKind::Unavailable, message)
    })?;
    Ok(received?.map(|bytes| (bytes, stream)))
}
