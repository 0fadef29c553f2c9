//! Gives workers the recorded contents of a dataset, and records those of the first worker.

use crate::{calls::replica::Replica, history::runs};
use drigs_client::api::{
    ApiError,
    blob::{PackageAnswer, PackageQuery},
};
use drigs_core::level::SHELL_LEVEL;
use drigs_core::model::{Dataset, DatasetChange, PackageList, Tenancy, WorkerId};
use drigs_core::state::{Command, State};

/// Answers a query whose key starts with [`Dataset::CONTENTS_KEY`]. The contents are the only line of a list. Call it on the leader, for an
/// attempt or preparation that is assigned to `worker`.
pub async fn answer(
    replica: &Replica,
    worker: WorkerId,
    query: PackageQuery,
) -> Result<PackageAnswer, ApiError> {
    let PackageQuery { attempt, key, proposal, .. } = query;
    let job = runs::job(&replica.raft, attempt.task.job).await?;
    let mut datasets = job.spec.project().datasets.iter().flat_map(|it| &it.resolved);
    let name = key.strip_prefix(Dataset::CONTENTS_KEY);
    let Some(Dataset { id, .. }) = datasets.find(|it| name == Some(&it.directory_name())) else {
        return Ok(PackageAnswer::default());
    };
    // Another user's own machine must not decide what the dataset is.
    let may_record = |state: &State| {
        let is_shared = state.workers.get(&worker).is_some_and(|it| it.tenancy == Tenancy::Shared);
        state.counters.feature_level >= SHELL_LEVEL && (is_shared || job.user == id.owner)
    };
    let proposed =
        proposal.and_then(|mut it| it.lines.pop()).filter(|it| it.len() <= Dataset::MAX_CONTENTS);
    if let Some(contents) = proposed.filter(|_| replica.raft.read(may_record)) {
        replica
            .propose(Command::ChangeDatasets(DatasetChange::RecordContents {
                id: id.clone(),
                contents,
            }))
            .await?;
    }
    let contents = replica.raft.read(|state| state.datasets.get(id).map(|it| it.contents.clone()));
    let list = contents.filter(|it| !it.is_empty()).map(|it| PackageList {
        key,
        lines: vec![it],
        is_fallback: false,
    });
    Ok(PackageAnswer { list, ..PackageAnswer::default() })
}
