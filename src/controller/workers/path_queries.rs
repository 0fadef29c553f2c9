//! Asks the workers which of them have the [`HostPaths`] of a job, so that the job runs on those.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

use crate::raft::Raft;
use drigs_client::rpc::session::{ControllerMessage, PathQuery, PathReport};
use drigs_core::level::SHELL_LEVEL;
use drigs_core::model::submit_context::{DIRECTORY_ID, NEEDS_DIRECTORY};
use drigs_core::model::{
    Capabilities, Collect as _, DirectoryId, DirectoryMatch, HostPaths, IndexSet, JobSpec,
    MissingPaths, UserName, WorkerId, exports, is_default,
};
use drigs_core::scheduler::directory::{self, PathAnswer};
use drigs_core::scheduler::preferred_workers;
use drigs_core::state::State;

/// The recent queries. Submissions of one user with the same paths share one query.
#[derive(Debug, Default)]
pub struct PathQueries(Mutex<Recent>);

/// What the workers are asked about a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    user: UserName,
    paths: HostPaths,
    directory: Option<DirectoryId>,
}

/// The workers that a new job uses.
#[derive(Debug, Default)]
pub struct Preference {
    /// The job's [`preferred`](drigs_core::model::Job::preferred) workers.
    pub preferred: IndexSet,
    /// The job's [`fallback`](drigs_core::model::Job::fallback).
    pub fallback: Option<IndexSet>,
    pub warning: Option<String>,
}

#[derive(Debug, Default)]
struct Recent {
    last_id: u64,
    /// The queries by id, and so from oldest to newest.
    queries: BTreeMap<u64, Query>,
}

#[derive(Debug)]
struct Query {
    question: Question,
    began: Instant,
    answers: watch::Sender<Answers>,
}

#[derive(Debug, Default)]
struct Answers {
    /// When the latest worker was added to `awaited`.
    asked_at: Option<Instant>,
    awaited: BTreeSet<WorkerId>,
    /// Those of `awaited` that had no session, as just after a change of leader.
    unsent: BTreeSet<WorkerId>,
    received: BTreeMap<WorkerId, PathReport>,
}

/// A function that queues a message for a worker, and returns whether it could.
type SendFn<'a> = &'a (dyn Fn(WorkerId, ControllerMessage) -> bool + Sync);
type WorkersFn<'a> = &'a (dyn Fn() -> Vec<WorkerId> + Sync);

/// Maximum time for which a submission waits for the workers' answers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Replaces [`ANSWER_TIMEOUT`] while no worker has confirmed the submitter's directory, and for a question about accounts.
const LONG_TIMEOUT: Duration = Duration::from_secs(3);
const RESEND_INTERVAL: Duration = Duration::from_millis(50);
/// How long the answers to a query are reused.
const MAX_AGE: Duration = Duration::from_secs(5);
const MAX_QUERIES: usize = 256;
/// What a worker counts as lacking if it does not answer, or cannot tell.
const EVERYTHING: MissingPaths = MissingPaths {
    dataset_paths: u32::MAX,
    directory: true,
    environments: u32::MAX,
    cached_datasets: u32::MAX,
};

impl Question {
    pub fn new(state: &State, user: &UserName, spec: &JobSpec) -> Question {
        let mut paths = HostPaths::of(spec);
        for used in &spec.project().datasets {
            state.find_dataset(&used.reference, user).iter().for_each(|it| paths.add_dataset(it));
        }
        Question { user: user.clone(), paths, directory: DirectoryId::of(spec) }
    }

    /// Whether one answer serves both questions. A directory stays the same while its files change.
    pub fn is_like(&self, other: &Question) -> bool {
        let stable = |it: &Question| it.directory.as_ref().map(DirectoryId::without_times);
        self.user == other.user && self.paths == other.paths && stable(self) == stable(other)
    }
}

impl PathQueries {
    /// Chooses the workers for a job that `user` submits, and records in `spec` whether it may use no others.
    ///
    /// # Errors
    /// As for [`directory::choose`].
    pub async fn preferred(
        &self,
        raft: &Raft,
        user: &UserName,
        spec: &mut JobSpec,
        send: SendFn<'_>,
    ) -> Result<Preference, String> {
        let question = raft.read(|state| Question::new(state, user, spec));
        let has_choice = |state: &State| state.workers.keys().nth(1).is_some();
        // A rerun has those of its original.
        spec.env.remove(NEEDS_DIRECTORY);
        if question.directory.is_none() {
            spec.env.remove(DIRECTORY_ID);
            exports::remove_paths(&mut spec.env);
            if is_default(&question.paths) || !raft.read(has_choice) {
                return Ok(raft.read(|state| by_paths(state, user, spec, None)));
            }
        }
        let answers = self.answers(raft, &question, send).await;
        let Some(id) = &question.directory else {
            return Ok(raft.read(|state| by_paths(state, user, spec, Some(&answers))));
        };
        let choice = raft.read(|state| directory::choose(state, user, spec, id, &answers))?;
        // Away from the submitter's directory, that shell's PATH would hide the worker's own programs, such as a notebook's Python.
        if spec.host_directory().is_none() || (id.allows_copies && !choice.is_known) {
            exports::remove_paths(&mut spec.env);
        }
        if choice.workers.is_empty() {
            let preference = raft.read(|state| by_paths(state, user, spec, Some(&answers)));
            let is_absent = |it: &PathAnswer| !id.allows_copies || it.missing.directory;
            if choice.is_known
                || spec.working_dir.is_some()
                || answers.is_empty()
                || !answers.values().all(is_absent)
            {
                return Ok(preference);
            }
            // Otherwise each worker decides, because one that has not answered may have the directory.
            if raft.read(|state| {
                state.counters.feature_level >= SHELL_LEVEL && state.workers.len() == answers.len()
            }) {
                spec.leave_directory_later();
            }
            return Ok(Preference { warning: Some(spec.missing_directory_notice()), ..preference });
        }
        spec.env.insert(NEEDS_DIRECTORY.to_owned(), String::new());
        let fallback = (choice.workers != choice.preferred).then_some(choice.workers);
        Ok(Preference { preferred: choice.preferred, fallback, warning: choice.warning })
    }

    /// Returns the answers that arrive in time.
    pub async fn answers(
        &self,
        raft: &Raft,
        question: &Question,
        send: SendFn<'_>,
    ) -> BTreeMap<WorkerId, PathAnswer> {
        let reports = self
            .ask(question, &|| raft.read(|state| workers_for(state, &question.user)), send)
            .await;
        let answer = |it: PathReport| PathAnswer {
            missing: it.missing.unwrap_or(EVERYTHING),
            directory: it.directory,
        };
        reports.into_iter().map(|(id, it)| (id, answer(it))).into_map()
    }

    /// Returns the names of the workers that [have an account](PathReport::has_account) for `user`.
    pub async fn accounts(&self, raft: &Raft, user: &UserName, send: SendFn<'_>) -> Vec<String> {
        let question =
            Question { user: user.clone(), paths: HostPaths::default(), directory: None };
        let reports =
            self.ask(&question, &|| raft.read(|state| workers_for(state, user)), send).await;
        let found = reports.iter().filter(|(_, it)| it.has_account);
        raft.read(|state| {
            found.filter_map(|(id, _)| Some(state.workers.get(id)?.name.to_string())).collect()
        })
    }

    /// Records a worker's answer, unless the worker was not asked or has answered before.
    pub fn record(&self, worker: WorkerId, report: PathReport) {
        let recent = self.0.lock();
        let Some(query) = recent.queries.get(&report.id) else { return };
        query.answers.send_if_modified(|answers| {
            let is_awaited = answers.awaited.remove(&worker);
            answers.received.extend(is_awaited.then_some((worker, report)));
            is_awaited && answers.awaited.is_empty()
        });
    }

    async fn ask(
        &self,
        question: &Question,
        workers: WorkersFn<'_>,
        send: SendFn<'_>,
    ) -> BTreeMap<WorkerId, PathReport> {
        let (id, mut answers) = self.0.lock().find_or_add(question);
        self.send(id, &workers(), send);
        loop {
            let deadline = answers.borrow_and_update().deadline(question);
            let Some(deadline) = deadline.filter(|it| Instant::now() < *it) else { break };
            let changed =
                timeout_at(deadline.min(Instant::now() + RESEND_INTERVAL), answers.changed());
            match changed.await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => break,
                Err(_) => self.send(id, &[], send),
            }
        }
        answers.borrow().received.clone()
    }

    /// Sends a query to those of `workers` that have not got it, and to the workers that could not get it before.
    fn send(&self, id: u64, workers: &[WorkerId], send: SendFn<'_>) {
        // The lock keeps an answer from arriving before its worker is awaited.
        let recent = self.0.lock();
        let Some(Query { question, answers, .. }) = recent.queries.get(&id) else { return };
        answers.send_if_modified(|answers| {
            for worker in workers.iter().filter(|it| !answers.received.contains_key(it)) {
                if answers.awaited.insert(*worker) {
                    answers.unsent.insert(*worker);
                    answers.asked_at = Some(Instant::now());
                }
            }
            answers.unsent.retain(|worker| {
                let Question { user, paths, directory } = question.clone();
                let directory_id = directory.as_ref().map(DirectoryId::to_json);
                let query = PathQuery { id, user, paths, directory_id };
                !send(*worker, ControllerMessage::CheckPaths(query))
            });
            false
        });
    }
}

impl Answers {
    /// Returns until when further answers are awaited.
    fn deadline(&self, question: &Question) -> Option<Instant> {
        self.awaited.first()?;
        let is_urgent = match question.directory {
            Some(_) => self.received.values().all(|it| it.directory != Some(DirectoryMatch::Same)),
            None => is_default(&question.paths),
        };
        Some(self.asked_at? + if is_urgent { LONG_TIMEOUT } else { ANSWER_TIMEOUT })
    }
}

impl Recent {
    fn find_or_add(&mut self, question: &Question) -> (u64, watch::Receiver<Answers>) {
        let now = Instant::now();
        // A query that is too old for reuse may still have a submission that waits for it.
        self.queries.retain(|_, query| now < query.began + MAX_AGE + LONG_TIMEOUT);
        let is_usable = |it: &Query| now < it.began + MAX_AGE && it.question.is_like(question);
        if let Some((id, query)) = self.queries.iter().find(|(_, it)| is_usable(it)) {
            return (*id, query.answers.subscribe());
        }
        self.last_id += 1;
        let (answers, receiver) = watch::channel(Answers::default());
        self.queries
            .insert(self.last_id, Query { question: question.clone(), began: now, answers });
        if self.queries.len() > MAX_QUERIES {
            self.queries.pop_first();
        }
        (self.last_id, receiver)
    }
}

/// Prefers the workers that lack the fewest paths. `answers` is `None` if they were not asked. For a job that resumes another, the
/// project's own path counts too.
fn by_paths(
    state: &State,
    user: &UserName,
    spec: &JobSpec,
    answers: Option<&BTreeMap<WorkerId, PathAnswer>>,
) -> Preference {
    let resumes = spec.remote().resume.is_some() && spec.has_files() && !spec.uses_container();
    if answers.is_none() && !resumes {
        return Preference::default();
    }
    let lacks = |id: WorkerId| {
        let answer =
            |all: &BTreeMap<_, PathAnswer>| all.get(&id).map_or(EVERYTHING, |it| it.missing);
        let mut missing = answers.map(answer).unwrap_or_default();
        missing.directory |= resumes
            && state
                .workers
                .get(&id)
                .is_none_or(|it| !it.capabilities.contains(Capabilities::PROJECT_PATHS));
        (id, missing)
    };
    let missing = workers_for(state, user).into_iter().map(lacks).into_map();
    let mut essential = missing.clone();
    essential.values_mut().for_each(|it| it.cached_datasets = 0);
    let [preferred, fallback] =
        [&missing, &essential].map(|it| preferred_workers(state, user, spec, it));
    Preference { fallback: (fallback != preferred).then_some(fallback), preferred, warning: None }
}

/// Returns the connected workers that may learn the paths in the user's jobs.
fn workers_for(state: &State, user: &UserName) -> Vec<WorkerId> {
    let workers = state.workers.iter();
    workers
        .filter(|(_, it)| it.is_connected() && it.tenancy.admits(user))
        .map(|(id, _)| *id)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use DirectoryMatch::{Copy, Same};

    /// Submits to `workers`, of which those in `answers` answer query `id`. Returns the answers that count, and the time taken.
    async fn submit(
        queries: &PathQueries,
        (user, changed): (&str, u64),
        workers: u64,
        (id, answers): (u64, &[(u64, DirectoryMatch)]),
    ) -> (Vec<u64>, Duration) {
        let directory = Some(DirectoryId { changed, ..DirectoryId::default() });
        let question = Question { user: user.into(), paths: HostPaths::default(), directory };
        let (workers, send) = (|| (1..=workers).map(WorkerId).collect(), |_, _| true);
        let answer = async {
            for (worker, found) in answers {
                let report =
                    PathReport { id, missing: None, directory: Some(*found), has_account: false };
                queries.record(WorkerId(*worker), report);
            }
        };
        let began = Instant::now();
        let (reports, ()) =
            futures::future::join(queries.ask(&question, &workers, &send), answer).await;
        (reports.keys().map(|it| it.0).collect(), began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn answers_are_reused_briefly_for_the_same_user_and_a_new_worker_is_asked() {
        let (queries, both) = (PathQueries::default(), [(1, Same), (2, Copy)]);
        let at_once = |workers: &[u64]| (workers.to_vec(), Duration::ZERO);
        assert_eq!(submit(&queries, ("ann", 1), 2, (1, &both)).await, at_once(&[1, 2]));
        assert_eq!(submit(&queries, ("ann", 2), 2, (1, &[])).await, at_once(&[1, 2]));
        assert_eq!(submit(&queries, ("ann", 2), 3, (1, &[(3, Same)])).await, at_once(&[1, 2, 3]));
        assert_eq!(submit(&queries, ("bob", 2), 2, (2, &both)).await, at_once(&[1, 2]));
        tokio::time::advance(MAX_AGE).await;
        assert_eq!(submit(&queries, ("ann", 2), 2, (3, &both)).await, at_once(&[1, 2]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_worker_delays_one_submission_and_unasked_workers_do_not_count() {
        let (queries, answers) = (PathQueries::default(), [(1, Same), (2, Copy), (9, Same)]);
        assert_eq!(
            submit(&queries, ("ann", 1), 3, (1, &answers)).await,
            (vec![1, 2], ANSWER_TIMEOUT)
        );
        assert_eq!(submit(&queries, ("ann", 1), 3, (1, &[])).await, (vec![1, 2], Duration::ZERO));
        assert_eq!(
            submit(&queries, ("bob", 1), 3, (2, &[(2, Copy)])).await,
            (vec![2], LONG_TIMEOUT)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_worker_that_reconnects_to_a_new_leader_is_asked() {
        let (queries, began, sent) = (PathQueries::default(), Instant::now(), Mutex::new(0));
        let directory = Some(DirectoryId::default());
        let question = Question { user: "ann".into(), paths: HostPaths::default(), directory };
        let send = |_, _| {
            let has_session = began.elapsed() > ANSWER_TIMEOUT;
            *sent.lock() += u32::from(has_session);
            has_session
        };
        queries.ask(&question, &|| vec![WorkerId(1)], &send).await;
        assert_eq!(*sent.lock(), 1);
    }
}
