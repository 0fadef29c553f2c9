//! Records the [`PackageList`]s of jobs, and finds them for later ones.

use std::sync::Arc;

use crate::model::{AttemptId, Job, PackageList};
use crate::state::{Outcome, Rejection, State};

/// Number of the newest jobs in which [`State::last_package_list`] looks.
const MAX_SEARCHED: usize = 100_000;

impl State {
    /// Does nothing if the job has a list with that key, or has no room for another.
    pub(super) fn record_packages(&mut self, attempt: AttemptId, list: PackageList) -> Outcome {
        self.live_attempt(attempt).ok_or(Rejection::StaleAttempt(attempt))?;
        let job = self.job(attempt.task.job)?;
        let size: usize = job.package_lists().iter().chain([&list]).map(PackageList::size).sum();
        if job.package_list(&list.key).is_none() && size <= PackageList::MAX_BYTES {
            let packages = Some(Arc::new([job.package_lists(), &[list]].concat()));
            self.put_job(attempt.task.job, Job { packages, ..job.clone() });
        }
        Ok(Vec::new())
    }

    /// Returns the list with this `key` that the user of `job` has resolved for the latest time, up to that of `job`.
    pub fn last_package_list(&self, job: &Job, key: &str) -> Option<&PackageList> {
        let time = |job: &Job| job.spec.project().environment.as_ref()?.resolve_at;
        let lists = self.jobs.iter().rev().take(MAX_SEARCHED).filter_map(|(id, other)| {
            let list = other.package_list(key).filter(|it| !it.is_fallback)?;
            (other.user == job.user && time(other) <= time(job)).then(|| ((time(other), *id), list))
        });
        lists.max_by_key(|it| it.0).map(|it| it.1)
    }
}
