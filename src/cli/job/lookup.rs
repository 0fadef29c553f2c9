//! Finds the job that a name means: the user's own newest job with exactly that name.

use std::{collections::BTreeMap, fmt::Display, future::ready, str::FromStr};

use futures::{StreamExt as _, TryStreamExt as _};

use crate::{Failure, Session, code, context::pages, setup::whoami};
use drigs_client::api::{Consistency, JobFilter, JobView, TargetRef};
use drigs_client::spec::names::Ids;

/// Maximum number of jobs that the error for an ambiguous name lists.
const MAX_LISTED: usize = 5;

/// An ID of type `T`, or one of the user's own jobs.
#[derive(Clone, Debug, Default)]
pub enum JobArg<T = TargetRef> {
    Id(T),
    /// The newest job with exactly this name. If there is none, `NAME.3` is a task of job `NAME`.
    Name(String),
    #[default]
    Last,
}

/// The jobs that a command can change or enter. It refuses a name that also fits an older one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Among {
    Unfinished,
    All,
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
        self.find(None, session).await
    }

    /// Like [`Self::resolve`], for a command that changes or enters the job.
    pub async fn resolve_unique(
        &self,
        among: Among,
        session: &mut Session<'_>,
    ) -> Result<T, Failure> {
        self.find(Some(among), session).await
    }

    pub async fn resolve_all_unique(
        jobs: &[Self],
        among: Among,
        session: &mut Session<'_>,
    ) -> Result<Vec<T>, Failure> {
        let mut ids = Vec::new();
        for job in jobs {
            ids.push(job.find(Some(among), session).await?);
        }
        Ok(ids)
    }

    pub async fn resolve_all(jobs: &[Self], session: &mut Session<'_>) -> Result<Vec<T>, Failure> {
        let mut ids = Vec::new();
        for job in jobs {
            ids.push(job.resolve(session).await?);
        }
        Ok(ids)
    }

    async fn find(&self, unique: Option<Among>, session: &mut Session<'_>) -> Result<T, Failure> {
        let id = match self {
            JobArg::Id(id) => return Ok(*id),
            JobArg::Name(name) => Box::pin(find(Some(name), unique, session)).await?,
            JobArg::Last => Box::pin(find(None, unique, session)).await?,
        };
        id.parse().map_err(|error: T::Err| Failure::usage(error.to_string()))
    }
}

/// Runs `read`, which asks for the IDs of the jobs that a job's settings name. If it asks for any, it runs again once they are known.
pub async fn with_ids<T>(
    session: &mut Session<'_>,
    read: impl Fn(Ids<'_>) -> T,
) -> Result<T, Failure> {
    let mut ids = BTreeMap::new();
    let first = read(&mut |name| ids.entry(name.to_owned()).or_insert(String::from("1")).clone());
    if ids.is_empty() {
        return Ok(first);
    }
    for (name, id) in &mut ids {
        // Like an unknown ID, an unknown name makes the settings invalid.
        *id = Box::pin(find(Some(name), None, session)).await.map_err(|it| match it.code {
            code::NOT_FOUND => Failure::usage(it.message),
            _ => it,
        })?;
    }
    Ok(read(&mut |name| ids[name].clone()))
}

async fn find(
    name: Option<&str>,
    unique: Option<Among>,
    session: &mut Session<'_>,
) -> Result<String, Failure> {
    let owner = &whoami::fetch(session).await?.job_owner;
    let api = session.api;
    let consistency = unique.map_or(session.consistency, |_| Consistency::Linearizable);
    let task = name.and_then(|it| it.rsplit_once('.')).filter(|it| it.1.parse::<u32>().is_ok());
    let task = task.map(|(job, index)| (Some(job), format!(".{index}")));
    // The first is the job that the name means.
    let mut found: Vec<(String, JobView)> = Vec::new();
    for (name, suffix) in [(name, String::new())].into_iter().chain(task) {
        let list = |finished| {
            let (user, part) = (Some(owner.to_string()), name.map(str::to_owned));
            let filter = JobFilter { user, name: part, finished, limit: 100, ..<_>::default() };
            let fits =
                move |job: &JobView| job.user == *owner && name.is_none_or(|it| it == job.name);
            pages::jobs(api, filter, consistency).try_filter(move |job| ready(fits(job)))
        };
        let mut jobs = Vec::new();
        if found.is_empty() {
            jobs.extend(list(true).try_next().await?);
        }
        if let Some(among) = unique {
            let others: Vec<_> = list(among == Among::All).take(MAX_LISTED).try_collect().await?;
            jobs.extend(others);
            jobs.dedup_by_key(|job| job.job_id);
        }
        found.extend(jobs.into_iter().map(|job| (format!("{}{suffix}", job.job_id), job)));
    }
    let named = name.map(|it| format!(" named `{it}`")).unwrap_or_default();
    match &found[..] {
        [] => Err(Failure::not_found(format!(
            "{owner} has no job{named}; `drigs jobs -a` lists all IDs"
        ))),
        [(id, job)] => {
            session.screen.note(format!("using job {} ({})", job.job_id, job.name));
            Ok(id.clone())
        }
        several => {
            let listed = several.iter().map(|(id, job)| format!("{id} ({})", job.status));
            let listed = Vec::from_iter(listed.take(MAX_LISTED)).join(", ");
            let name = name.unwrap_or_default();
            let message =
                format!("`{name}` fits several of your jobs, such as {listed}; give an ID");
            Err(Failure::usage(message).with_reason("AMBIGUOUS_NAME"))
        }
    }
}
