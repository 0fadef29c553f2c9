//! Chooses whether a retry continues from an earlier directory on this worker or from the snapshot.

use std::{sync::Arc, time::SystemTime};

use anyhow::Context as _;

use super::{lenders::Lenders, reclaim, takeover::Earlier};
use crate::agent::staging::plan::Plan;
use crate::data::attempt_dir::DataDir;
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, Layer, Tree};
use drigs_client::spawn_blocking;
use drigs_core::model::{AttemptId, Downloads, Millis};

/// Returns the directory that the attempt takes over, or adds to `notices` why it does not.
pub async fn find_earlier(
    (data, lenders): (&DataDir, &Lenders),
    attempt: AttemptId,
    plan: &Plan,
    (stored, store): (&Downloads, &Arc<dyn ChunkStore>),
    notices: &mut Vec<String>,
) -> anyhow::Result<Option<Earlier>> {
    let (data, plan) = (data.clone(), plan.clone());
    if !plan.is_resumable || plan.nodes > 1 || attempt.is_preparation() {
        return Ok(None);
    }
    lenders.withdraw(attempt.task);
    let (own, cluster) = (data.clone(), plan.cluster.clone());
    let is_ours =
        move |dir: &_| Plan::read(dir).is_ok_and(|it| it.is_some_and(|it| it.cluster == cluster));
    let newest = move || Earlier::newest(&own, attempt).filter(|it| is_ours(&it.1));
    if let Some((id, _)) = spawn_blocking(newest).await? {
        let whole = Some((vec![String::new()], store.clone()));
        reclaim::hold(&data, id, whole).await.context("cannot restore the uploaded files")?;
    }
    let Some(earlier) = spawn_blocking(move || Earlier::find(&data, attempt, &plan)).await? else {
        return Ok(None);
    };
    let id = earlier.attempt;
    // An attempt in between may have stored a newer state.
    if let Some(tree) = stored.checkpoints.first().filter(|_| id.number + 1 < attempt.number) {
        let taken = async {
            Ok::<_, blob::Error>(
                Tree::open(store, tree.root).await?.describe().await?.1.about.taken,
            )
        };
        if taken
            .await
            .context("cannot read the job's checkpoint")?
            .is_none_or(|it| it.0.task == id.task && it.0 > id)
        {
            return Ok(None);
        }
    }
    let Some(path) = &earlier.cut else { return Ok(Some(earlier)) };
    notices.push(format!(
        "the files of attempt {id} are not used, because `{}` seems unfinished; `drigs cp --attempt {} {}: DIR` copies them",
        path.to_string_lossy().escape_debug(),
        id.number,
        id.task
    ));
    Ok(None)
}

/// Returns the line of the job's output that says what it continues from.
pub fn describe(earlier: Option<&Earlier>, snapshot: Option<&Layer>) -> Option<String> {
    if let Some(Earlier { attempt, changed_at, .. }) = earlier {
        return Some(format!(
            "continuing from the files of attempt {attempt} on this worker, which last changed {} ago",
            age(*changed_at)
        ));
    }
    let taken =
        snapshot?.about.taken.map(|(id, at)| format!(" that attempt {id} took {} ago", age(at)));
    Some(format!("continuing from the snapshot{}", taken.unwrap_or_default()))
}

fn age(at: SystemTime) -> Millis {
    Millis::from_secs(at.elapsed().unwrap_or_default().as_secs())
}
