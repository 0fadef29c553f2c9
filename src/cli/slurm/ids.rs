//! Slurm's job ids: `12`, `12_3`, `12_[1-4]` and `12.batch`. A plain number can also be the number of one array task.

use std::{fmt, str::FromStr};

use drigs_client::api::{Api, ApiError, Consistency, ErrorKind, JobDetail, JobFilter};
use drigs_core::model::{IndexSet, JobId, ParseIdError};

/// A job id as a user writes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobRef {
    /// The id of a job, or the number of an array task.
    pub number: JobId,
    /// The array indices after `_`. `None` selects all tasks.
    pub indices: Option<IndexSet>,
    /// The step after `.`, such as `0` or `batch`.
    pub step: Option<String>,
}

/// The job and tasks that a [`JobRef`] stands for.
#[derive(Debug)]
pub struct Selection {
    pub job: JobDetail,
    /// `None` selects all tasks. Indices that the job lacks are not removed.
    pub indices: Option<IndexSet>,
}

impl JobRef {
    /// Parses ids that are separated by commas or white space.
    ///
    /// # Errors
    /// One of the ids is malformed.
    pub fn parse_list(list: &str) -> Result<Vec<JobRef>, ParseIdError> {
        super::hostlist::entries(list).map(str::parse).collect()
    }

    /// Fetches the job. An array's own id selects all of its tasks, although it is also the number of its first task.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if no job or task has the number, or the error of a failed call.
    pub async fn resolve(&self, api: &dyn Api) -> Result<Selection, ApiError> {
        let consistency = Consistency::Linearizable;
        let unknown = match api.job(self.number, consistency).await {
            Ok(job) => return Ok(Selection { job, indices: self.indices.clone() }),
            Err(error) if error.kind == ErrorKind::NotFound && self.indices.is_none() => error,
            Err(error) => return Err(error),
        };
        let before = Some(self.number);
        let filter = JobFilter { before, finished: true, limit: 1, ..JobFilter::default() };
        let previous = api.jobs(filter, consistency).await?.jobs.pop();
        let Some(array) = previous.filter(|job| job.is_array) else { return Err(unknown) };
        let job = api.job(array.job_id, consistency).await?;
        let index = job.spec.task_of_number(array.job_id, self.number.0).ok_or(unknown)?;
        Ok(Selection { job, indices: Some(IndexSet::from_range(index, index)) })
    }
}

impl FromStr for JobRef {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<JobRef, ParseIdError> {
        let expected = "a job id (such as 12, 12_3 or 12_[1-4])";
        parse(text).ok_or_else(|| ParseIdError { text: text.to_owned(), expected })
    }
}

impl fmt::Display for JobRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.number)?;
        match &self.indices {
            Some(indices) if indices.len() == 1 => write!(f, "_{indices}")?,
            Some(indices) => write!(f, "_[{indices}]")?,
            None => {}
        }
        self.step.iter().try_for_each(|step| write!(f, ".{step}"))
    }
}

fn parse(text: &str) -> Option<JobRef> {
    let (text, step) = match text.split_once('.') {
        Some((_, "")) => return None,
        Some((text, step)) => (text, Some(step.to_owned())),
        None => (text, None),
    };
    let (number, indices) = match text.split_once('_') {
        Some((number, "*")) => (number, None),
        Some((number, indices)) => (number, Some(parse_indices(indices)?)),
        None => (text, None),
    };
    let number = number.parse().ok().filter(|id| *id != JobId(0) && !number.starts_with('+'))?;
    Some(JobRef { number, indices, step })
}

/// Parses `3` or `[1-4,7]`. The concurrency limit that `squeue` prints, as in `[1-4%2]`, is ignored.
fn parse_indices(text: &str) -> Option<IndexSet> {
    let set = match text.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?.split('%').next()?,
        None => text,
    };
    set.parse().ok().filter(|set: &IndexSet| !set.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_parsed_as_slurm_prints_them() {
        let ids = JobRef::parse_list("12,12_3 12_[1-4,7%2],12_*,12.batch,12_3.0").unwrap();
        let ids: Vec<String> = ids.iter().map(JobRef::to_string).collect();
        assert_eq!(ids, ["12", "12_3", "12_[1-4,7]", "12", "12.batch", "12_3.0"]);
        for text in ["", "0", "x", "-1", "+1", "12_", "12_[]", "12_[1", "12_x", "12.", "_3"] {
            assert!(text.parse::<JobRef>().is_err(), "{text}");
        }
    }
}
