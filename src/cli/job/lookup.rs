//! Finds the job of a command that only reads. Commands that change a job take only IDs.

use std::{fmt::Display, future::ready, str::FromStr};

use futures::TryStreamExt as _;

use crate::{Failure, Session, context::pages, setup::whoami};
use drigs_client::api::{JobFilter, TargetRef};

/// An ID of type `T`, or one of the user's own jobs.
#[derive(Clone, Debug, Default)]
pub enum JobArg<T = TargetRef> {
    Id(T),
    /// The newest job with exactly this name. If there is none, `NAME.3` is a task of job `NAME`.
    Name(String),
    #[default]
    Last,
}

impl<T: FromStr> FromStr for JobArg<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, T::Err> {
        match text.parse() {
            Err(_) if text.contains(char::is_alphabetic) => Ok(JobArg::Name(text.to_owned())),
            id => id.map(JobArg::Id),
        }
    }
}

impl<T: Copy + FromStr<Err: Display>> JobArg<T> {
    /// Returns the ID. Unless the user gave it, says on stderr which job was chosen.
    pub async fn resolve(&self, session: &mut Session<'_>) -> Result<T, Failure> {
        let id = match self {
            JobArg::Id(id) => return Ok(*id),
            JobArg::Name(name) => Box::pin(find(Some(name), session)).await?,
            JobArg::Last => Box::pin(find(None, session)).await?,
        };
        id.parse().map_err(|error: T::Err| Failure::usage(error.to_string()))
    }

    pub async fn resolve_all(jobs: &[Self], session: &mut Session<'_>) -> Result<Vec<T>, Failure> {
        let mut ids = Vec::new();
        for job in jobs {
            ids.push(job.resolve(session).await?);
        }
        Ok(ids)
    }
}

async fn find(name: Option<&str>, session: &mut Session<'_>) -> Result<String, Failure> {
    let owner = whoami::fetch(session).await?.job_owner;
    let task = name.and_then(|it| it.rsplit_once('.')).filter(|it| it.1.parse::<u32>().is_ok());
    let task = task.map(|(job, index)| (Some(job), format!(".{index}")));
    for (name, suffix) in [(name, String::new())].into_iter().chain(task) {
        let (user, part) = (Some(owner.to_string()), name.map(str::to_owned));
        let filter = JobFilter { user, name: part, finished: true, limit: 100, ..<_>::default() };
        let mut jobs = pages::jobs(session.api, filter, session.consistency)
            .try_filter(|job| ready(job.user == owner && name.is_none_or(|it| it == job.name)));
        if let Some(job) = jobs.try_next().await? {
            session.screen.note(format!("using job {} ({})", job.job_id, job.name));
            return Ok(format!("{}{suffix}", job.job_id));
        }
    }
    let named = name.map(|it| format!(" named `{it}`")).unwrap_or_default();
    Err(Failure::not_found(format!("{owner} has no job{named}; `drigs jobs -a` lists all IDs")))
}
