//! Chooses the workers of a job that runs in its submitter's directory.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{
        Collect as _, DirectoryId, DirectoryMatch, IndexSet, Job, JobId, JobSpec, MissingPaths,
        UserName, WorkerId,
    },
    scheduler::{class::JobClass, format::names, infeasible::infeasible_class},
    state::State,
};

/// What a worker reports about a job's working directory, Python environments and datasets when the leader asks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathAnswer {
    pub missing: MissingPaths,
    /// `None` if the job has no [`DirectoryId`], or the worker is too old to compare it.
    pub directory: Option<DirectoryMatch>,
}

/// Where a new job with a [`DirectoryId`] runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirectoryChoice {
    /// The job's [directory workers](Job::directory_workers). Empty if it may run on any worker.
    pub workers: IndexSet,
    /// Those of `workers` that have the most of the job's cached datasets.
    pub preferred: IndexSet,
    /// Whether any worker has the submitter's directory.
    pub is_known: bool,
    pub warning: Option<String>,
}

type Answers = BTreeMap<WorkerId, PathAnswer>;
type Workers = BTreeSet<WorkerId>;

const REMEDY: &str =
    "add `--files .` to upload a copy, or `--empty-dir` if the job needs none of your files";
const ENVIRONMENT_REMEDY: &str = "add `--project` to build one on the worker, or deactivate yours (or add `-e VIRTUAL_ENV=`) to use the worker's Python";

/// Chooses the workers that have the submitter's directory and Python environment.
///
/// # Errors
/// The job could run only on workers that lack them. The error is a message for the user.
pub fn choose(
    state: &State,
    user: &UserName,
    spec: &JobSpec,
    id: &DirectoryId,
    answers: &Answers,
) -> Result<DirectoryChoice, String> {
    let with = |found| {
        answers.iter().filter(|(_, it)| it.directory == Some(found)).map(|it| *it.0).into_set()
    };
    let candidates = [with(DirectoryMatch::Same), with(DirectoryMatch::SameMachine)];
    let writable = candidates.into_iter().find(|it| !it.is_empty());
    let writable = writable.unwrap_or_else(|| silent_host(state, id, answers));
    let readable = &writable | &with(DirectoryMatch::ReadOnly);
    let is_known = !readable.is_empty();
    if id.allows_copies || (!is_known && (!id.is_environment || answers.is_empty())) {
        return Ok(DirectoryChoice { is_known, ..DirectoryChoice::default() });
    }
    let choice = Choice { state, class: JobClass::new(state, user, spec), answers };
    let all = state.workers.keys().copied().into_set();
    let suitable = all.iter().copied().filter(|it| choice.suits(*it)).into_set();
    let has_code = |it: &WorkerId| {
        answers.get(it).is_none_or(|it| it.directory.is_none() || it.missing.environments == 0)
    };
    // A job cannot run without the datasets that are directories on workers.
    let with_data = choice.best(&answers.keys().copied().into_set(), |it| it.dataset_paths);
    let complete = |workers: &Workers| {
        let has_data = |it: &WorkerId| with_data.contains(it) || !answers.contains_key(it);
        workers.iter().copied().filter(|it| has_code(it) && has_data(it)).into_set()
    };
    let usable = [&writable, &readable].map(complete).into_iter().find(|it| choice.can_run(it));
    let workers = usable.unwrap_or_else(|| complete(&readable));
    // A job that no worker suits, or only one that has not answered, waits for another worker with its directory.
    let silent = all.iter().copied().filter(|it| !answers.contains_key(it)).into_set();
    if workers.is_empty() || (choice.can_run(&all) && !choice.can_run(&(&workers | &silent))) {
        let (path, holders) = (&id.path, names(state, &readable));
        return Err(if !is_known {
            format!("no worker has your Python environment `{path}`; {ENVIRONMENT_REMEDY}")
        } else if id.is_environment {
            format!(
                "your Python environment `{path}` is only on {holders}, where the job cannot run; {ENVIRONMENT_REMEDY}"
            )
        } else if choice.can_run(&readable) && !readable.iter().all(has_code) {
            format!(
                "the job cannot run on a worker that has both your directory and your own Python environment, with its PYTHONPATH; {ENVIRONMENT_REMEDY}"
            )
        } else {
            format!(
                "your directory `{path}` is only on {holders}, where the job cannot run; {REMEDY}"
            )
        });
    }
    let is_connected = |it: &&WorkerId| state.workers.get(*it).is_some_and(|it| it.is_connected());
    let left_out = suitable.difference(&workers).filter(is_connected).copied().into_set();
    Ok(DirectoryChoice {
        preferred: index_set(&choice.best(&workers, |it| it.cached_datasets)),
        warning: choice.warning(id, &(&workers & &suitable), &left_out),
        workers: index_set(&workers),
        is_known,
    })
}

/// Returns the workers that a waiting job gains, because they have turned out to have all of its paths.
pub fn gained(job: &Job, answers: &Answers) -> IndexSet {
    let has_all = |it: &PathAnswer| {
        it.directory == Some(DirectoryMatch::Same)
            && MissingPaths { cached_datasets: 0, ..it.missing } == MissingPaths::default()
    };
    let gained = answers.iter().filter(|(id, it)| has_all(it) && job.lacks_directory_on(**id));
    index_set(&gained.map(|it| *it.0).into_set())
}

/// Returns a warning for the owner of a job whose directory is only on unreachable or removed workers.
pub fn lost_warning(state: &State, id: JobId, job: &Job) -> Option<String> {
    let workers = job.directory_workers().filter(|_| !job.is_finished())?;
    let known = workers.iter().map(|it| WorkerId(it.into()));
    let known = Vec::from_iter(known.filter_map(|it| Some((it, state.workers.get(&it)?))));
    if known.iter().any(|(_, it)| it.is_connected()) {
        return None;
    }
    let who = match known.is_empty() {
        true => String::from("a worker that has left the cluster"),
        false => format!("{}, which cannot be reached", names(state, known.iter().map(|it| &it.0))),
    };
    Some(format!(
        "{} {who}; `drigs release {id}` lets job {id} run elsewhere, in an empty directory",
        Job::WAITS_FOR_DIRECTORY
    ))
}

/// Returns the worker that is named like the submitter's machine, if it could not tell what it has. It may be restarting.
fn silent_host(state: &State, id: &DirectoryId, answers: &Answers) -> Workers {
    let names = [id.host.as_str(), id.host.split('.').next().unwrap_or_default()];
    let worker = names.into_iter().find_map(|name| state.worker_named(name)).map(|it| it.0);
    let is_silent = |it: &WorkerId| answers.get(it).is_none_or(|it| it.directory.is_none());
    worker.into_iter().filter(is_silent).into_set()
}

fn index_set(workers: &Workers) -> IndexSet {
    workers.iter().filter_map(|it| u32::try_from(it.0).ok()).collect()
}

struct Choice<'a> {
    state: &'a State,
    class: JobClass,
    answers: &'a Answers,
}

impl Choice<'_> {
    fn suits(&self, worker: WorkerId) -> bool {
        self.state.workers.get(&worker).is_some_and(|it| self.class.could_take_part(it))
    }

    fn can_run(&self, workers: &Workers) -> bool {
        let mut class = self.class.clone();
        let others = self.state.workers.iter().filter(|(id, _)| !workers.contains(id));
        class.excluded.extend(others.map(|(_, it)| it.name.clone()));
        !workers.is_empty() && infeasible_class(self.state, &class).is_none()
    }

    /// Returns those of `workers` that lack no more than the best one that suits the job.
    fn best(&self, workers: &Workers, count: fn(&MissingPaths) -> u32) -> Workers {
        let lacks = |id: &WorkerId| self.answers.get(id).map_or(0, |it| count(&it.missing));
        let least = workers.iter().filter(|it| self.suits(**it)).map(lacks).min().unwrap_or(0);
        workers.iter().copied().filter(|it| lacks(it) <= least).into_set()
    }

    fn warning(&self, id: &DirectoryId, workers: &Workers, left_out: &Workers) -> Option<String> {
        let found = |id: &WorkerId| self.answers.get(id).and_then(|it| it.directory);
        let list = |workers: &Workers, kind| {
            let workers = Vec::from_iter(workers.iter().filter(|it| found(it) == kind));
            (!workers.is_empty()).then(|| names(self.state, workers))
        };
        let causes = [
            (Some(DirectoryMatch::Copy), "is another directory on"),
            (Some(DirectoryMatch::Missing), "is missing on"),
            (Some(DirectoryMatch::ReadOnly), "is not writable for the job on"),
            (Some(DirectoryMatch::Same), "comes without your Python environment or datasets on"),
            (None, "is not yet confirmed on"),
        ];
        let causes = causes.map(|(kind, text)| Some(format!("{text} {}", list(left_out, kind)?)));
        let causes = Vec::from_iter(causes.into_iter().flatten()).join(", and ");
        let lacks_only_environment =
            left_out.iter().all(|it| found(it) == Some(DirectoryMatch::Same));
        let remedy = if lacks_only_environment || id.is_environment {
            "put those on a shared disk, or add `--project`"
        } else {
            REMEDY
        };
        (!causes.is_empty() && !workers.is_empty()).then(|| {
            let (path, workers) = (&id.path, names(self.state, workers));
            format!("the job runs only on {workers}, because `{path}` {causes}; to use all workers, {remedy}")
        })
    }
}
