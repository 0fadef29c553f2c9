//! Finds jobs by their text. It reads ordinary lists, so it cannot match what is hidden from the caller.

use super::{Api, ApiError, Consistency, JobFilter, JobPage, JobView, MAX_PAGE_SIZE};

/// Maximum number of jobs that one search reads.
pub const MAX_SEARCHED: usize = 100_000;

/// Lists the jobs of `filter`. With `text`, lists only those whose name, command, project or sweep has each of its words, in any case.
/// The page has a `next` if older jobs were not searched.
///
/// # Errors
/// A list cannot be read.
pub async fn jobs(
    api: &dyn Api,
    mut filter: JobFilter,
    text: Option<&str>,
    consistency: Consistency,
) -> Result<JobPage, ApiError> {
    let Some(text) = text.map(str::to_lowercase) else {
        return api.jobs(filter, consistency).await;
    };
    let (limit, mut jobs, mut searched) = (filter.limit as usize, Vec::new(), 0);
    loop {
        let page = api.jobs(filter.clone(), consistency).await?;
        searched += page.jobs.len();
        jobs.extend(page.jobs.into_iter().filter(|it| matches(it, &text)));
        if jobs.len() > limit {
            jobs.truncate(limit);
            return Ok(JobPage { next: jobs.last().map(|it| it.job_id), jobs });
        }
        if page.next.is_none() || jobs.len() == limit || searched >= MAX_SEARCHED {
            return Ok(JobPage { jobs, next: page.next });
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
