//! Asks the workers which of them have the [`HostPaths`] of a new job, so that the job can prefer those.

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
use drigs_core::level::EXACT_RESULTS_LEVEL;
use drigs_core::model::{
    Capabilities, Collect as _, HostPaths, IndexSet, JobSpec, MissingPaths, UserName, WorkerId,
    is_default,
};
use drigs_core::scheduler::preferred_workers;
use drigs_core::state::State;

/// The recent queries. Submissions of one user with the same paths share one query.
#[derive(Debug, Default)]
pub struct PathQueries(Mutex<Recent>);

#[derive(Debug, Default)]
struct Recent {
    last_id: u64,
    /// The queries by id, and so from oldest to newest.
    queries: BTreeMap<u64, Query>,
}

#[derive(Debug)]
struct Query {
    user: UserName,
    paths: HostPaths,
    sent_at: Instant,
    answers: watch::Sender<Answers>,
}

#[derive(Debug, Default)]
struct Answers {
    awaited: BTreeSet<WorkerId>,
    missing: BTreeMap<WorkerId, MissingPaths>,
    /// Whether any two values of `missing` differ.
    differ: bool,
    with_account: BTreeSet<WorkerId>,
}

/// A function that queues a message for a worker, and returns whether it could.
type SendFn<'a> = &'a (dyn Fn(WorkerId, ControllerMessage) -> bool + Sync);

/// Maximum time for which a submission waits for the workers' answers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the answers to a query are reused.
const MAX_AGE: Duration = Duration::from_secs(5);
const MAX_QUERIES: usize = 256;
const ACCOUNT_TIMEOUT: Duration = Duration::from_secs(3);

impl PathQueries {
    /// Returns the [preferred workers](drigs_core::model::Job::preferred) of a job that `user` submits, and its
    /// [fallback](drigs_core::model::Job::fallback).
    pub async fn preferred(
        &self,
        raft: &Raft,
        user: &UserName,
        spec: &JobSpec,
        send: SendFn<'_>,
    ) -> (IndexSet, Option<IndexSet>) {
        let mut paths = HostPaths::of(spec);
        for used in &spec.project().datasets {
            raft.read(|state| {
                state
                    .find_dataset(&used.reference, user)
                    .iter()
                    .for_each(|it| paths.add_dataset(it));
            });
        }
        let has_choice = |state: &State| {
            state.counters.feature_level >= EXACT_RESULTS_LEVEL
                && state.workers.keys().nth(1).is_some()
        };
        if is_default(&paths) || !raft.read(has_choice) {
            return (IndexSet::new(), None);
        }
        let missing = self.ask(user, paths, &|| raft.read(capable_workers), send).await;
        let mut essential = missing.clone();
        essential.values_mut().for_each(|it| it.cached_datasets = 0);
        let [preferred, fallback] =
            raft.read(|state| [&missing, &essential].map(|it| preferred_workers(state, spec, it)));
        let fallback = (fallback != preferred).then_some(fallback);
        (preferred, fallback)
    }

    /// Returns the names of the workers that [have an account](PathReport::has_account) for `user`.
    pub async fn accounts(&self, raft: &Raft, user: &UserName, send: SendFn<'_>) -> Vec<String> {
        let (_, mut answers) =
            self.start(user, HostPaths::default(), raft.read(capable_workers), send);
        let complete = async { answers.wait_for(|it| it.awaited.is_empty()).await.is_ok() };
        let _ = tokio::time::timeout(ACCOUNT_TIMEOUT, complete).await;
        let found = answers.borrow().with_account.clone();
        raft.read(|state| {
            found.iter().filter_map(|id| Some(state.workers.get(id)?.name.to_string())).collect()
        })
    }

    /// Records a worker's answer, unless the worker was not asked or has answered before.
    pub fn record(&self, worker: WorkerId, report: PathReport) {
        let recent = self.0.lock();
        let Some(query) = recent.queries.get(&report.id) else { return };
        query.answers.send_if_modified(|answers| {
            let is_awaited = answers.awaited.remove(&worker);
            answers.with_account.extend((is_awaited && report.has_account).then_some(worker));
            if let Some(missing) = report.missing.filter(|_| is_awaited) {
                answers.differ |= answers.missing.values().next().is_some_and(|it| *it != missing);
                answers.missing.insert(worker, missing);
            }
            is_awaited && answers.awaited.is_empty()
        });
    }

    /// Returns what each worker that answers in time lacks. Returns nothing if their answers are all alike.
    async fn ask(
        &self,
        user: &UserName,
        paths: HostPaths,
        workers: &(dyn Fn() -> Vec<WorkerId> + Sync),
        send: SendFn<'_>,
    ) -> BTreeMap<WorkerId, MissingPaths> {
        let found = self.0.lock().find(user, &paths);
        let (sent_at, mut answers) =
            found.unwrap_or_else(|| self.start(user, paths, workers(), send));
        let complete = async { answers.wait_for(|it| it.awaited.is_empty()).await.is_ok() };
        let _ = timeout_at(sent_at + ANSWER_TIMEOUT, complete).await;
        let answers = answers.borrow();
        if answers.differ { answers.missing.clone() } else { BTreeMap::new() }
    }

    fn start(
        &self,
        user: &UserName,
        paths: HostPaths,
        workers: Vec<WorkerId>,
        send: SendFn<'_>,
    ) -> (Instant, watch::Receiver<Answers>) {
        // The lock keeps an answer from arriving before its query is stored.
        let mut recent = self.0.lock();
        if let Some(concurrent) = recent.find(user, &paths) {
            return concurrent;
        }
        recent.last_id += 1;
        let (id, sent_at) = (recent.last_id, Instant::now());
        let query = PathQuery { id, user: user.clone(), paths };
        let is_sent = |it: &WorkerId| send(*it, ControllerMessage::CheckPaths(query.clone()));
        let awaited = workers.into_iter().filter(is_sent).into_set();
        let (answers, receiver) = watch::channel(Answers { awaited, ..Answers::default() });
        recent.queries.insert(id, Query { user: query.user, paths: query.paths, sent_at, answers });
        if recent.queries.len() > MAX_QUERIES {
            recent.queries.pop_first();
        }
        (sent_at, receiver)
    }
}

impl Recent {
    fn find(
        &mut self,
        user: &UserName,
        paths: &HostPaths,
    ) -> Option<(Instant, watch::Receiver<Answers>)> {
        let now = Instant::now();
        self.queries.retain(|_, query| now < query.sent_at + MAX_AGE);
        let query = self.queries.values().find(|it| it.user == *user && it.paths == *paths)?;
        Some((query.sent_at, query.answers.subscribe()))
    }
}

fn capable_workers(state: &State) -> Vec<WorkerId> {
    let capable = state.workers.iter().filter(|(_, worker)| {
        worker.is_connected() && worker.capabilities.contains(Capabilities::EXACT_RESULTS)
    });
    capable.map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOTHING: MissingPaths =
        MissingPaths { directory: false, environments: 0, dataset_paths: 0, cached_datasets: 0 };
    const DIRECTORY: MissingPaths = MissingPaths { directory: true, ..NOTHING };

    /// Submits to the workers 1 to 3, which answer query `id` as listed. Returns the answers that count, and the time taken.
    async fn submit(
        queries: &PathQueries,
        user: &str,
        id: u64,
        answers: &[(u64, Option<MissingPaths>)],
    ) -> (Vec<u64>, Duration) {
        let (user, began) = (UserName::from(user), Instant::now());
        let (workers, send) = (|| [1, 2, 3].map(WorkerId).to_vec(), |_, _| true);
        let ask = queries.ask(&user, HostPaths::default(), &workers, &send);
        let answer = async {
            for (worker, missing) in answers {
                queries.record(
                    WorkerId(*worker),
                    PathReport { has_account: false, id, missing: *missing },
                );
            }
        };
        let (missing, ()) = futures::future::join(ask, answer).await;
        (missing.keys().map(|it| it.0).collect(), began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn answers_are_reused_briefly_for_the_same_user() {
        let queries = PathQueries::default();
        let mixed = [(1, Some(NOTHING)), (2, Some(DIRECTORY)), (3, None)];
        let alike = [1, 2, 3].map(|worker| (worker, Some(DIRECTORY)));
        assert_eq!(submit(&queries, "ann", 1, &mixed).await, (vec![1, 2], Duration::ZERO));
        assert_eq!(submit(&queries, "ann", 2, &alike).await, (vec![1, 2], Duration::ZERO));
        assert_eq!(submit(&queries, "bob", 2, &alike).await, (vec![], Duration::ZERO));
        tokio::time::advance(MAX_AGE).await;
        assert_eq!(submit(&queries, "ann", 3, &alike).await, (vec![], Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_worker_delays_one_submission_and_unasked_workers_do_not_count() {
        let queries = PathQueries::default();
        let answers = [(1, Some(NOTHING)), (2, Some(DIRECTORY)), (9, Some(NOTHING))];
        assert_eq!(submit(&queries, "ann", 1, &answers).await, (vec![1, 2], ANSWER_TIMEOUT));
        assert_eq!(submit(&queries, "ann", 1, &[]).await, (vec![1, 2], Duration::ZERO));
    }
}
