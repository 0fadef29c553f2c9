//! Gives all attempts of a job the same [`PackageList`], and lets only one of them resolve it.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{calls::replica::Replica, history::runs};
use drigs_client::api::{
    ApiError,
    blob::{PackageAnswer, PackageQuery},
};
use drigs_core::model::{AttemptId, Dataset, Job, JobId, PackageList, WorkerId};
use drigs_core::state::Command;

/// Time after which the other attempts resolve too, because the first may be unable to reach the index.
const CLAIM_TIME: Duration = Duration::from_secs(30);
/// Maximum number of reruns of reruns, none of which has started, through which a list is found.
const MAX_RERUNS: usize = 100;

/// The attempt and worker that resolve a list, and since when.
type Claim = (AttemptId, WorkerId, Instant);

/// The claim on each list of a job. A new leader has none, which only costs a resolution.
#[derive(Default)]
pub struct Resolvers(Mutex<BTreeMap<(JobId, String), Claim>>);

impl Resolvers {
    /// Call it on the leader, for an attempt that is assigned to `worker`.
    pub async fn answer(
        &self,
        replica: &Replica,
        worker: WorkerId,
        query: PackageQuery,
    ) -> Result<PackageAnswer, ApiError> {
        if query.key.starts_with(Dataset::CONTENTS_KEY) {
            return super::dataset_contents::answer(replica, worker, query).await;
        }
        let PackageQuery { attempt, key, proposal, .. } = query;
        let own = |job: &Job| PackageAnswer {
            list: job.package_list(&key).cloned(),
            ..PackageAnswer::default()
        };
        let job = runs::job(&replica.raft, attempt.task.job).await?;
        if job.package_list(&key).is_some() {
            return Ok(own(&job));
        }
        if let Some(list) = inherited(replica, &job, &key).await?.or(proposal) {
            let list = PackageList { key: key.clone(), ..list };
            replica.propose(Command::RecordPackages { attempt, list }).await?;
            self.0.lock().remove(&(attempt.task.job, key.clone()));
            return Ok(own(&runs::job(&replica.raft, attempt.task.job).await?));
        }
        Ok(replica.raft.read(|state| {
            let mut claims = self.0.lock();
            claims.retain(|_, (attempt, ..)| state.live_attempt(*attempt).is_some());
            let claim = claims.entry((attempt.task.job, key.clone())).or_insert((
                attempt,
                worker,
                Instant::now(),
            ));
            let must_wait =
                (claim.0, claim.1) != (attempt, worker) && claim.2.elapsed() < CLAIM_TIME;
            let last = (!must_wait).then(|| state.last_package_list(&job, &key).cloned()).flatten();
            PackageAnswer { list: None, last, must_wait }
        }))
    }
}

/// Returns the list of the job that `job` repeats.
async fn inherited(
    replica: &Replica,
    job: &Job,
    key: &str,
) -> Result<Option<PackageList>, ApiError> {
    let original = |job: &Job| job.spec.project().environment.as_ref()?.rerun_of;
    let mut next = original(job);
    for _ in 0..MAX_RERUNS {
        let Some(id) = next else { break };
        let earlier = match runs::job(&replica.raft, id).await {
            Err(error) if error.kind == drigs_client::api::ErrorKind::NotFound => break,
            found => found?,
        };
        if earlier.user != job.user {
            break;
        }
        if let Some(list) = earlier.package_list(key) {
            return Ok(Some(list.clone()));
        }
        next = original(&earlier);
    }
    Ok(None)
}
