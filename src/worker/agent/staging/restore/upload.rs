//! Writes the files that were submitted with a job into its working directory.

use std::sync::Arc;

use anyhow::Context as _;
use tokio::sync::Mutex;

use super::lenders::{Borrowed, Lenders, Project};
use super::{continuation::Continuation, write::restore};
use crate::agent::staging::plan::Plan;
use crate::agent::staging::{cache::Cache, draft::Draft, user::io_error};
use crate::data::attempt_dir::given;
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, Content, Dir, Extractor, FileTimes, Layer, Limits, Tree};
use drigs_client::spawn_blocking;
use drigs_core::model::{AttemptId, Bytes, JobSpec};

/// Maximum unpacked size of a job's `--files`, when they are embedded in the job spec as a compressed archive.
const MAX_INLINE_SIZE: Bytes = Bytes::from_gib(16);

/// Downloads the files that were submitted with the job, and gives them the times that they had at the submitter, as far as those are
/// not in the future here. With `lenders`, first borrows what it can. Returns the stored tree.
pub async fn fetch(
    spec: &JobSpec,
    draft: &Arc<Draft>,
    store: &Arc<dyn ChunkStore>,
    (cache, turn): (Option<(&Arc<Cache>, &str)>, &Mutex<()>),
    lenders: Option<(&Arc<Lenders>, (AttemptId, &Project))>,
    continuation: &Arc<Continuation>,
    plan: &Plan,
) -> anyhow::Result<Option<Tree>> {
    let (own, mut upload, mut borrowed) = (draft.clone(), None, Borrowed::default());
    if let Some(packed) = spec.files.as_ref().and_then(|files| files.packed.clone()) {
        blob::on_thread(move || unpack(&packed, &own.enter_files()?))
            .await
            .context("cannot unpack the job's files")?;
    }
    if let Some(files) = spec.remote().files {
        let target = draft.target_at(draft.target().files());
        let fetch = async {
            let tree = Tree::open(store, files.root).await?;
            if let Some((lenders, borrower)) = lenders {
                borrowed = lenders.borrow(borrower, (&tree, store), draft).await?;
            }
            if !borrowed.is_all {
                let mut layer = Layer::listed(tree.clone()).await?;
                borrowed.paths.iter().for_each(|it| _ = layer.items.remove(it));
                let has_files =
                    layer.items.values().any(|it| matches!(it.content, Content::File(_)));
                // The files that arrive now still need their times.
                borrowed.times.take_if(|_| has_files);
                let _turn = turn.lock().await;
                restore(layer, &target, cache).await?;
            }
            Ok::<_, blob::Error>(tree)
        };
        upload = Some(fetch.await.context("cannot download the job's files")?);
    }
    if borrowed.times.is_some()
        && borrowed.times == spec.remote().file_times
        && continuation.is_new()
    {
        return Ok(upload);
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
        if !limited.0.is_empty() || !borrowed.paths.is_empty() {
            // The clock of the file system lags behind the system's.
            let now = draft.path().metadata()?.modified()?;
            limited.limit_to(now);
            let otherwise = (!borrowed.paths.is_empty()).then_some(now);
            given::set_times(draft.path(), &|path| limited.0.get(path).copied().or(otherwise))?;
        }
        continuation.date_upload(draft.path(), &seen, inputs, times)
    };
    spawn_blocking(date).await?.context("cannot set the times of the job's files")?;
    Ok(upload)
}

fn unpack(packed: &[u8], dir: &Dir) -> blob::Result<()> {
    let limits = Limits::with_size(MAX_INLINE_SIZE.0);
    let mut archive = zstd::Decoder::new(packed).map_err(io_error("decompress", "--files"))?;
    let mut extractor = Extractor::new(dir, limits)?.allow_external_links();
    blob::read_tar_with_times(&mut archive, limits, &mut extractor)?;
    extractor.finish()
}
