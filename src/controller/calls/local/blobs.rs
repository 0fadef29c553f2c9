//! API calls that list and delete the records of stored job data.

use std::{ops::Bound, time::Duration};

use crate::calls::replica::Replica;
use drigs_client::api::{
    ApiError, BlobFilter, BlobPage, BlobView, ErrorKind, MAX_PAGE_SIZE, StorageUsage,
};
use drigs_core::model::{BlobChange, BlobKey, BlobKind, Collect as _, JobId, Millis, UserName};
use drigs_core::state::{Command, Rejection, State};

pub fn list(state: &State, filter: &BlobFilter) -> Result<BlobPage, ApiError> {
    let BlobFilter { job, kind, task, after, limit } = *filter;
    if job.0 > state.counters.jobs_submitted {
        return Err(Rejection::UnknownJob(job).into());
    }
    let of_kind = |kind: BlobKind| {
        let first = BlobKey { job, kind, task: task.unwrap_or(0), attempt: 0, node: 0 };
        let start =
            after.filter(|after| *after >= first).map_or(Bound::Included(first), Bound::Excluded);
        state.blobs.range((start, Bound::Unbounded)).take_while(move |(key, _)| {
            (key.job, key.kind) == (job, kind) && task.is_none_or(|task| task == key.task)
        })
    };
    let kinds = BlobKind::ALL.into_iter().filter(|it| kind.is_none_or(|kind| kind == *it));
    let uploads = kinds.flat_map(of_kind).filter(|(key, _)| {
        !key.is_part()
            && !key.is_named_results()
            && !key.is_output_copy()
            && **key != BlobKey::file_times(job)
    });
    let mut found = uploads.map(|(key, blob)| BlobView { key: *key, blob: blob.clone() });
    let blobs: Vec<BlobView> =
        found.by_ref().take(limit.clamp(1, MAX_PAGE_SIZE) as usize).collect();
    let next = found.next().and(blobs.last()).map(|last| last.key);
    Ok(BlobPage { blobs, next })
}

/// Deletes the data that a job has uploaded. A large job array takes several Raft commands, because each deletes a limited number
/// of uploads.
pub async fn delete(replica: &Replica, job: JobId, kind: Option<BlobKind>) -> Result<(), ApiError> {
    let count = || replica.raft.read(|state| state.blobs_of(job, kind).count());
    loop {
        let before = count();
        replica.propose(Command::ChangeBlobs(BlobChange::Delete { job, kind })).await?;
        match count() {
            0 => return Ok(()),
            left if left < before => {}
            // The call is a repeat, and must not delete what the job has stored since.
            _ => {
                let message = format!(
                    "the deletion was interrupted, and job {job} still has data; run the command again"
                );
                return Err(ApiError::new(ErrorKind::Conflict, message));
            }
        }
    }
}

pub fn preview_retention(replica: &Replica, retention: Duration) -> (u64, u64) {
    let (retention, now) = (Millis(retention.as_millis() as u64), replica.clock.now());
    let (jobs, size) = replica.raft.read(|state| state.expiring_under(retention, now));
    (jobs, size.0)
}

pub fn usage(state: &State) -> Vec<StorageUsage> {
    let settings = state.settings();
    let owners = state.storage_totals().map(|(user, _)| user);
    let users = owners.chain(settings.user_storage_quotas.keys()).into_set();
    let usage = |user: &UserName| StorageUsage {
        user: user.clone(),
        used: state.stored_by(user),
        quota: settings.quota_of(user),
    };
    users.into_iter().map(usage).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::state::testing::World;

    #[test]
    fn pages_list_each_matching_upload_once() {
        let mut world = World::default();
        for line in ["level 9", "worker a capable", "job j array 0-2", "job other files x 1M"] {
            world.run(line);
        }
        for task in 0..3 {
            world.run(&format!("place 1.{task} on a"));
            world.run(&format!("blob artifacts 1.{task}.1 x 1M"));
            world.run(&format!("blob log 1.{task}.1 y 1M"));
        }
        let pages = |kind, task| {
            let mut filter = BlobFilter { job: JobId(1), kind, task, after: None, limit: 2 };
            let mut pages = Vec::new();
            while pages.is_empty() || filter.after.is_some() {
                let page = list(&world.state, &filter).unwrap();
                let names = page.blobs.iter().map(|it| format!("{} {}", it.key.kind, it.key.task));
                pages.push(names.collect::<Vec<_>>().join(", "));
                filter.after = page.next;
            }
            pages
        };
        assert_eq!(
            pages(None, None),
            ["artifacts 0, artifacts 1", "artifacts 2, log 0", "log 1, log 2"]
        );
        assert_eq!(pages(Some(BlobKind::Log), None), ["log 0, log 1", "log 2"]);
        assert_eq!(pages(None, Some(1)), ["artifacts 1, log 1"]);
    }

    #[test]
    fn a_list_of_all_kinds_has_the_output_files() {
        let mut world = World::default();
        for line in ["level 31", "worker a capable", "job j", "place 1.0 on a"] {
            world.run(line);
        }
        world.run("blob output 1.0.1 x 1M");
        let page = list(&world.state, &BlobFilter::new(JobId(1), None)).unwrap();
        assert_eq!(Vec::from_iter(page.blobs.iter().map(|it| it.key.kind)), [BlobKind::Output]);
    }
}
