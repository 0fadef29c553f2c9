//! Writes the files that were submitted with a job into its working directory.

use std::sync::Arc;

use anyhow::Context as _;

use super::{continuation::Continuation, write::restore};
use crate::agent::staging::plan::Plan;
use crate::agent::staging::{cache::Cache, draft::Draft, user::io_error};
use crate::data::attempt_dir::given;
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, Dir, Extractor, FileTimes, Layer, Limits, Tree};
use drigs_client::spawn_blocking;
use drigs_core::model::{Bytes, JobSpec};

/// Maximum unpacked size of a job's `--files`, when they are embedded in the job spec as a compressed archive.
const MAX_INLINE_SIZE: Bytes = Bytes::from_gib(16);

/// Downloads the files that were submitted with the job, and gives them the times that they had at the submitter, as far as those are
/// not in the future here.
pub async fn fetch(
    spec: &JobSpec,
    draft: &Arc<Draft>,
    store: &Arc<dyn ChunkStore>,
    cache: Option<(&Arc<Cache>, &str)>,
    continuation: &Arc<Continuation>,
    plan: &Plan,
) -> anyhow::Result<()> {
    let own = draft.clone();
    if let Some(packed) = spec.files.as_ref().and_then(|files| files.packed.clone()) {
        blob::on_thread(move || unpack(&packed, &own.enter_files()?))
            .await
            .context("cannot unpack the job's files")?;
    }
    if let Some(files) = spec.remote().files {
        let target = draft.target_at(draft.target().files());
        let fetch = async {
            restore(Layer::listed(Tree::open(store, files.root).await?).await?, &target, cache)
                .await
        };
        fetch.await.context("cannot download the job's files")?;
    }
    let times = match spec.remote().file_times {
        Some(tree) => FileTimes::read(store, tree)
            .await
            .context("cannot download the times of the job's files")?,
        None => FileTimes::default(),
    };
    let (continuation, draft, inputs) = (continuation.clone(), draft.clone(), plan.inputs.clone());
    let seen = plan.seen_dir().cloned().unwrap_or_default();
    let date = move || {
        let mut limited = times.clone();
        if !limited.0.is_empty() {
            // The clock of the file system lags behind the system's.
            limited.limit_to(draft.path().metadata()?.modified()?);
            given::set_times(draft.path(), &|path| limited.0.get(path).copied())?;
        }
        continuation.date_upload(draft.path(), &seen, inputs, times)
    };
    spawn_blocking(date).await?.context("cannot set the times of the job's files")
}

fn unpack(packed: &[u8], dir: &Dir) -> blob::Result<()> {
    let limits = Limits::with_size(MAX_INLINE_SIZE.0);
    let mut archive = zstd::Decoder::new(packed).map_err(io_error("decompress", "--files"))?;
    let mut extractor = Extractor::new(dir, limits)?.allow_external_links();
    blob::read_tar_with_times(&mut archive, limits, &mut extractor)?;
    extractor.finish()
}
