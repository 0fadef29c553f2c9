//! A controller's simulated disk: plain tables, updated from the state's changes after each batch.

use std::{borrow::Borrow, collections::BTreeMap};

use drigs_core::model::{
    DatasetId, DatasetRecord, IdempotencyKey, Job, JobId, PastUsage, Queue, QueueName, ShareKey,
    Task, TaskId, Worker, WorkerId,
};
use drigs_core::state::{Change, Counters, KeyUse, State, Table};

#[derive(Clone, Debug, Default)]
pub struct Store {
    pub jobs: BTreeMap<JobId, Job>,
    pub tasks: BTreeMap<TaskId, Task>,
    pub workers: BTreeMap<WorkerId, Worker>,
    pub queues: BTreeMap<QueueName, Queue>,
    pub keys: BTreeMap<IdempotencyKey, KeyUse>,
    pub shares: BTreeMap<ShareKey, PastUsage>,
    pub datasets: BTreeMap<DatasetId, DatasetRecord>,
    pub counters: Counters,
}

impl Store {
    /// Returns the store of a new cluster.
    pub fn new(state: &State) -> Self {
        Store {
            queues: state.queues.iter().map(|(name, row)| (name.clone(), row.clone())).collect(),
            counters: state.counters.clone(),
            ..Store::default()
        }
    }

    pub fn write(&mut self, state: &mut State) {
        let changes = state.take_changes();
        write_table(&mut self.jobs, changes.jobs, &state.jobs);
        write_table(&mut self.tasks, changes.tasks, &state.tasks);
        write_table(&mut self.workers, changes.workers, &state.workers);
        write_table(&mut self.queues, changes.queues, &state.queues);
        write_table(&mut self.keys, changes.keys, &state.keys);
        write_table(&mut self.shares, changes.shares, &state.shares);
        write_table(&mut self.datasets, changes.datasets, &state.datasets);
        self.counters = state.counters.clone();
    }

    pub fn load(&self) -> State {
        let mut state = State::empty();
        state.jobs.load(rows(&self.jobs));
        state.tasks.load(rows(&self.tasks));
        state.workers.load(rows(&self.workers));
        state.queues.load(rows(&self.queues));
        state.keys.load(rows(&self.keys));
        state.shares.load(rows(&self.shares));
        state.datasets.load(rows(&self.datasets));
        state.counters = self.counters.clone();
        state.rebuild();
        state
    }
}

fn rows<K: Clone, V: Clone, S: From<V>>(table: &BTreeMap<K, V>) -> Vec<(K, S)> {
    table.iter().map(|(key, row)| (key.clone(), row.clone().into())).collect()
}

/// Archived rows stay in the real store as history, but no state is ever loaded from them.
fn write_table<K: Ord + Clone, V: Clone, S: Borrow<V> + From<V>>(
    rows: &mut BTreeMap<K, V>,
    changes: BTreeMap<K, Change<V>>,
    table: &Table<K, V, S>,
) {
    for (key, change) in changes {
        match change {
            Change::Put => {
                let row = table.get(&key).expect("a row that was put is there").clone();
                rows.insert(key, row);
            }
            Change::Archive(_) | Change::Delete => {
                rows.remove(&key);
            }
        }
    }
}
