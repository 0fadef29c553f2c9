//! Remembers whose uploads had no room, and says what they can delete.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};

use drigs_core::model::{Bytes, JobId, Problem, ProblemKind, UserName};
use drigs_core::state::State;

/// The latest refusal of each user, with the number of bytes that the user had stored by then.
#[derive(Default)]
pub struct Refusals(Mutex<BTreeMap<UserName, (Instant, Bytes)>>);

/// A refusal is a problem for this long, or until the user has deleted data.
const LISTED_FOR: Duration = Duration::from_secs(300);

impl Refusals {
    pub fn record(&self, state: &State, user: &UserName) {
        self.current(state).insert(user.clone(), (Instant::now(), state.stored_by(user)));
    }

    pub fn problems(&self, state: &State) -> Vec<Problem> {
        let problem = |user: &UserName| {
            let cause =
                format!("the store had no room for an upload of {user}{}", largest_user(state));
            let remedy = "delete data with `drigs storage delete JOB` or `drigs dataset delete NAME`; `drigs storage status` shows the space";
            Problem::new(ProblemKind::Store, cause, remedy)
        };
        self.current(state).keys().map(problem).collect()
    }

    fn current(&self, state: &State) -> MutexGuard<'_, BTreeMap<UserName, (Instant, Bytes)>> {
        let mut all = self.0.lock();
        all.retain(|user, (at, stored)| {
            at.elapsed() < LISTED_FOR && state.stored_by(user) >= *stored
        });
        all
    }
}

/// Returns the commands that delete the largest job and the largest dataset of `user`.
pub fn remedy(state: &State, user: &UserName) -> String {
    let mut jobs = BTreeMap::<JobId, Bytes>::new();
    for (key, blob) in state.blobs.iter().filter(|(_, it)| it.owner == *user) {
        *jobs.entry(key.job).or_default() += blob.tree.size;
    }
    let jobs = jobs.iter().map(|(id, size)| (*size, *id));
    let finished = jobs.clone().filter(|(_, id)| state.retained_jobs.contains(id)).max();
    let unfinished = jobs.max().filter(|it| Some(*it) != finished);
    let jobs = [(unfinished, " when that job has finished"), (finished, "")].map(|(job, when)| {
        job.map(|(size, id)| format!("`drigs storage delete {id}` ({size}){when}"))
    });
    let datasets = state.all_datasets().filter(|it| it.id.owner == *user);
    let dataset = datasets.filter_map(|it| Some((it.tree()?.size, &it.id))).max();
    let dataset = dataset
        .map(|(size, id)| format!("`drigs dataset delete {}@{}` ({size})", id.name, id.version));
    match Vec::from_iter(jobs.into_iter().flatten().chain(dataset)).join(" or ") {
        none if none.is_empty() => format!(
            "You have no stored data to delete, so upload less or ask an admin{}",
            largest_user(state)
        ),
        commands => format!("To free space, run {commands}{}", largest_user(state)),
    }
}

fn largest_user(state: &State) -> String {
    let largest = state.storage_totals().max_by_key(|(_, size)| *size);
    largest.map_or_else(String::new, |(user, size)| format!("; {user} stores the most, {size}"))
}
