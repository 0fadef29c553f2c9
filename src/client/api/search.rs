//! Finds jobs by their text. It reads ordinary lists, so it cannot match what is hidden from the caller.

use super::{Api, ApiError, Consistency, JobFilter, JobPage, JobView, MAX_PAGE_SIZE, level};
use drigs_core::level::RESUME_AND_GRANTS;

/// Maximum number of jobs that one search reads.
pub const MAX_SEARCHED: usize = 100_000;

pub struct Found {
    /// It has a `next` if older jobs were not searched.
    pub page: JobPage,
    /// Whether a sweep may be missing, because the leader is too old to list the values of sweeps.
    pub may_miss_sweeps: bool,
}

/// Lists the jobs of `filter`. With `text`, lists only those whose name, command, project or sweep has each of its words, in any case.
///
/// # Errors
/// A list cannot be read.
pub async fn jobs(
    api: &dyn Api,
    mut filter: JobFilter,
    text: Option<&str>,
    consistency: Consistency,
) -> Result<Found, ApiError> {
    let Some(text) = text.map(str::to_lowercase) else {
        return Ok(Found { page: api.jobs(filter, consistency).await?, may_miss_sweeps: false });
    };
    let (limit, mut jobs, mut searched) = (filter.limit as usize, Vec::new(), 0);
    let mut may_miss_sweeps = false;
    loop {
        let page = api.jobs(filter.clone(), consistency).await?;
        // An older leader lists no commands.
        if searched == 0 && !page.jobs.is_empty() && page.jobs.iter().all(|it| it.command.is_none())
        {
            level::require(api, "a search", RESUME_AND_GRANTS).await?;
        }
        searched += page.jobs.len();
        may_miss_sweeps |= page
            .jobs
            .iter()
            .any(|it| it.is_array && it.command.is_some() && it.sweep_values.is_none());
        jobs.extend(page.jobs.into_iter().filter(|it| matches(it, &text)));
        if jobs.len() > limit {
            jobs.truncate(limit);
            let page = JobPage { next: jobs.last().map(|it| it.job_id), jobs };
            return Ok(Found { page, may_miss_sweeps });
        }
        if page.next.is_none() || jobs.len() == limit || searched >= MAX_SEARCHED {
            return Ok(Found { page: JobPage { jobs, next: page.next }, may_miss_sweeps });
        }
        (filter.before, filter.limit) = (page.next, (filter.limit * 4).min(MAX_PAGE_SIZE));
    }
}

fn matches(job: &JobView, lowercase: &str) -> bool {
    let fields =
        [Some(&job.name), job.command.as_ref(), job.project.as_ref(), job.sweep_values.as_ref()];
    let fields = Vec::from_iter(fields.into_iter().flatten().map(|it| it.to_lowercase()));
    lowercase.split_whitespace().all(|word| fields.iter().any(|it| it.contains(word)))
}
