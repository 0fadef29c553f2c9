//! Restores the files that a finished attempt has [lent](super::lenders), when a copy, an artifact or a retry needs them.

use std::{collections::HashSet, path::PathBuf, sync::Arc};

use super::write::{Target, restore};
use crate::agent::staging::{plan::Plan, user};
use crate::data::attempt_dir::given::{GivenFiles, loan::Loan};
use crate::data::attempt_dir::{AttemptDir, DataDir};
use drigs_client::api::{ErrorKind, blob::ChunkStore};
use drigs_client::blob::{self, Layer, Tree};
use drigs_core::model::AttemptId;

/// Keeps two readers from writing the same files.
static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Keeps `attempt` from lending while the result lives. Gets its lent files back from `store`, if that is given and any is at one of the
/// paths. If the upload has expired there, they stay away, as they do after the worker has deleted them.
pub async fn hold(
    data: &DataDir,
    attempt: AttemptId,
    wanted: Option<(Vec<String>, Arc<dyn ChunkStore>)>,
) -> blob::Result<Option<Arc<Loan>>> {
    let (own, (paths, store)) = (data.clone(), wanted.unzip());
    let find = move || {
        // The directory may move to `finished/` during the first try.
        let hold = || own.find(attempt).and_then(|dir| Some((Loan::hold(dir.path())?, dir)));
        let found = hold().or_else(hold);
        Ok(found.map(|(loan, dir)| (Arc::new(loan), paths.is_some_and(|it| lacks(&dir, &it)), dir)))
    };
    let Some((loan, is_needed, dir)) = blob::on_thread(find).await? else { return Ok(None) };
    if let Some(store) = store.filter(|_| is_needed) {
        let _turn = TURN.lock().await;
        match Box::pin(reclaim(data.clone(), dir, loan.clone(), store)).await {
            Err(blob::Error::Store(error)) if error.kind == ErrorKind::Denied => {}
            result => result?,
        }
    }
    Ok(Some(loan))
}

/// Whether a lent file is at one of `paths`. Blocks.
pub fn lacks(dir: &AttemptDir, paths: &[String]) -> bool {
    let (given, top) = (GivenFiles::read(dir), user::WorkingDir::open(&dir.files(), Vec::new()));
    let Ok(top) = top else { return false };
    paths.iter().any(|path| {
        // A path that does not resolve may be a pattern, or lead to a lent file.
        let real = top.root().resolve(path.as_ref()).ok().flatten().unwrap_or_default();
        given.lent().any(|it| it.starts_with(&real))
    })
}

async fn reclaim(
    data: DataDir,
    dir: AttemptDir,
    loan: Arc<Loan>,
    store: Arc<dyn ChunkStore>,
) -> blob::Result<()> {
    let (own, held) = (dir.clone(), loan.clone());
    let read = move || {
        let failed = || user::io_error("read", own.path());
        let account = Plan::read(&own).map_err(failed())?.and_then(|it| it.account);
        let (given, top) = (GivenFiles::read(&own), user::open_dir(&own.files())?);
        let missing = given.lent().filter(|it| top.symlink_metadata(it).is_err());
        let missing = HashSet::<PathBuf>::from_iter(missing.cloned());
        Ok((account, top, missing, held.upload().map_err(failed())?))
    };
    let (account, top, missing, upload) = blob::on_thread(read).await?;
    let mut layer = Layer::listed(Tree::open(&store, upload).await?).await?;
    layer.items.retain(|path, _| missing.contains(path));
    let enter = move || {
        user::switch_thread(account.as_ref())?;
        top.try_clone().map_err(user::io_error("open", "."))
    };
    let (enter, shortfall) = (Arc::new(enter), Arc::default());
    restore(layer, &Target { enter, is_own: false, shortfall, originals: None }, None).await?;
    blob::on_thread(move || {
        loan.settle(&dir).map_err(user::io_error("write", dir.path()))?;
        data.archive().measure(dir.path());
        Ok(())
    })
    .await
}
