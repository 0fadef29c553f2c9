//! Finds the job that a name in a request's path stands for. Only the caller's own jobs with exactly that name count.

use super::Problem;
use drigs_client::api::{Api, ApiError, Consistency, ErrorKind, JobFilter, TargetRef};
use drigs_core::model::JobId;

/// The most IDs that the error for an ambiguous name lists.
const MAX_LISTED: usize = 5;

/// Which older jobs make a name ambiguous. It always means the newest job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unique {
    No,
    AmongUnfinished,
    AmongAll,
}

/// Returns the job of `owner` that is named `text`. `NAME.3` is also a task of job `NAME`.
pub(super) async fn resolve(
    api: &dyn Api,
    text: &str,
    owner: &str,
    unique: Unique,
) -> Result<TargetRef, Problem> {
    let task =
        text.rsplit_once('.').and_then(|(name, index)| Some((name, Some(index.parse().ok()?))));
    let mut found = Vec::new();
    for (name, index) in [(text, None)].into_iter().chain(task) {
        let mut jobs = Vec::new();
        if found.is_empty() {
            jobs = find(api, name, owner, true, 1).await?;
        }
        if unique != Unique::No {
            jobs.extend(find(api, name, owner, unique == Unique::AmongAll, MAX_LISTED).await?);
            jobs.dedup();
        }
        let target = |job| TargetRef::new(job, index);
        found.extend(jobs.into_iter().map(target));
    }
    match found[..] {
        [] => {
            let detail = format!("you have no job named `{text}`; `drigs jobs -a` lists all IDs");
            Err(Problem::new(ErrorKind::NotFound, detail))
        }
        [target] => Ok(target),
        _ => {
            let ids =
                Vec::from_iter(found.iter().take(MAX_LISTED).map(TargetRef::to_string)).join(", ");
            let detail = format!("`{text}` fits several of your jobs, such as {ids}; give an ID");
            Err(Problem::new(ErrorKind::Conflict, detail).with_reason("AMBIGUOUS_NAME"))
        }
    }
}

/// Returns the newest `wanted` jobs with exactly this name and owner. Includes finished jobs only with `finished`.
async fn find(
    api: &dyn Api,
    name: &str,
    owner: &str,
    finished: bool,
    wanted: usize,
) -> Result<Vec<JobId>, ApiError> {
    let mut filter = JobFilter {
        user: Some(owner.to_owned()),
        name: Some(name.to_owned()),
        finished,
        limit: 100,
        ..JobFilter::default()
    };
    let mut ids = Vec::new();
    loop {
        let page = api.jobs(filter.clone(), Consistency::Linearizable).await?;
        let exact = page.jobs.iter().filter(|job| job.name == name && job.user.as_str() == owner);
        ids.extend(exact.map(|job| job.job_id).take(wanted - ids.len()));
        if ids.len() == wanted || page.next.is_none() {
            return Ok(ids);
        }
        filter.before = page.next;
    }
}
