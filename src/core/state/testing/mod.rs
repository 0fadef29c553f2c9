//! A script language for state and scheduler tests. Each line is a command; its events are printed and all invariants are
//! checked.
//!
//! ```text
//! worker a cpus 8 mem 16G gpus 2xA100:80G label rack=1
//! job sweep array 0-9%2 gpus 1 prio 5 after ok 1
//! place 1.0 on a gpu 0
//! start 1.0.1
//! +10s
//! end 1.0.1 exit 3
//! show
//! ```

mod parse;
mod recorder;
mod show;

use std::{borrow::Borrow, collections::BTreeMap};

use expect_test::Expect;
use proptest::test_runner::{Config, FileFailurePersistence};

use self::parse::Line;
pub use self::recorder::RECORD_DIR;
use self::recorder::Recorder;
use self::show::show_state;
pub use self::show::{clock, show_slice};
use crate::{
    model::{Account, ClusterEvent, MilliCpus, Timestamp, Usage, WorkerId},
    state::{Change, Changes, Command, Outcome, State, Table},
};

/// The start time of every test scenario.
pub const NOON: Timestamp = Timestamp(12 * 3_600_000);

/// Runs a test script and compares its output.
#[track_caller]
pub fn check(script: &str, expected: Expect) {
    let mut world = World::default();
    let mut printed = String::new();
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        printed += &world.run(line);
    }
    expected.assert_eq(&printed);
}

/// Returns the settings of a property test whose failing seeds are kept in `tests/regressions/NAME.txt`.
pub fn property_config(name: &str, cases: u32) -> Config {
    let file = format!("{}/../../tests/regressions/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let persistence = FileFailurePersistence::Direct(file.leak());
    Config { cases, failure_persistence: Some(Box::new(persistence)), ..Config::default() }
}

/// Parses a script line that is a command.
pub fn parse_command(line: &str, state: &State) -> Command {
    let Line::Command { command, .. } = parse::line(line, state, NOON) else {
        panic!("`{line}` is not a command")
    };
    *command
}

/// Two replicas and a simulated store that all receive the same commands.
#[derive(Debug)]
pub struct World {
    pub state: State,
    replica: State,
    stored: Stored,
    recorder: Recorder,
    pub now: Timestamp,
}

impl Default for World {
    fn default() -> Self {
        let mut world = World {
            state: State::default(),
            replica: State::default(),
            stored: Stored::default(),
            recorder: Recorder::new(),
            now: NOON,
        };
        world.advance(NOON);
        world
    }
}

impl World {
    /// Runs one script line and returns its output. Accepted setup commands print nothing.
    pub fn run(&mut self, line: &str) -> String {
        match parse::line(line, &self.state, self.now) {
            Line::Command { command, is_setup } => match self.apply(*command) {
                Ok(_) if is_setup => String::new(),
                Ok(events) if events.is_empty() => format!("{line}: nothing\n"),
                Ok(events) => events.iter().map(|it| show::event(it, &self.state) + "\n").collect(),
                Err(rejection) => format!("{line}: NO, {rejection}\n"),
            },
            Line::Time(at) => {
                self.advance(at);
                String::new()
            }
            Line::Show => show_state(&self.state),
            Line::Usage => show::usage(&self.stored.usage),
            Line::ClusterEvents => std::mem::take(&mut self.stored.cluster_events)
                .iter()
                .map(show::cluster_events)
                .collect(),
        }
    }

    pub fn advance(&mut self, at: Timestamp) {
        self.now = self.now.max(at);
        self.state.advance(at);
        self.replica.advance(at);
        self.check();
    }

    /// Applies the command to both replicas, and checks that they agree and that the invariants hold.
    pub fn apply(&mut self, command: Command) -> Outcome {
        self.recorder.record(self.now + self.state.counters.time_shifts.set_back, &command);
        let before = self.state.clone();
        let may_overload =
            matches!(command, Command::RegisterWorker(_) | Command::UpdateGpus { .. });
        let outcome = self.state.apply_and_emit(command.clone());
        assert_eq!(outcome, self.replica.apply(command.clone()), "replica results differ");
        if outcome.is_err() {
            assert!(self.state == before, "a rejected command changed the state: {command:?}");
        }
        self.now = self.now.before(before.counters.now.since(self.state.counters.now));
        if !may_overload {
            check_nothing_is_overloaded(&before, &self.state);
        }
        self.check();
        outcome
    }

    fn check(&mut self) {
        self.state.check_invariants();
        assert!(self.state == self.replica, "the replicas differ");
        self.replica.take_changes();
        let changes = self.state.take_changes();
        self.stored.write(&self.state, changes);
        let mut loaded = self.stored.load();
        loaded.counters = self.state.counters.clone();
        loaded.rebuild();
        loaded.check_invariants();
        assert!(loaded == self.state, "a change did not reach the store");
    }
}

/// Checks that no worker became more overcommitted. Only a worker's own report of less capacity may cause that.
fn check_nothing_is_overloaded(before: &State, after: &State) {
    for id in after.workers.keys() {
        let (was, is) = (overload(before, *id), overload(after, *id));
        assert!(is.0 <= was.0 && is.1 <= was.1, "{id} was overcommitted");
    }
}

/// Returns the overcommitted CPUs, and the overcommitted bytes of memory plus VRAM.
fn overload(state: &State, id: WorkerId) -> (MilliCpus, u64) {
    let Some(worker) = state.workers.get(&id) else { return Default::default() };
    let (cpus, memory) = state.held(id);
    let mut bytes = (memory - worker.memory).0;
    for gpu in &worker.gpus {
        let holders = state.holders_of(id, &gpu.uuid);
        let shared: u64 = holders.iter().filter_map(|(_, share)| *share).map(|it| it.0).sum();
        bytes += shared.saturating_sub(gpu.memory.0);
    }
    (cpus - worker.cpus, bytes)
}

/// A simulated store, built only from the changes that the state reports.
#[derive(Debug, Default)]
struct Stored {
    rows: Option<State>,
    usage: BTreeMap<Account, Usage>,
    cluster_events: Vec<ClusterEvent>,
}

impl Stored {
    fn write(&mut self, state: &State, changes: Changes) {
        let rows = self.rows.get_or_insert_with(State::empty);
        write(&mut rows.jobs, &state.jobs, changes.jobs);
        write(&mut rows.tasks, &state.tasks, changes.tasks);
        write(&mut rows.workers, &state.workers, changes.workers);
        write(&mut rows.queues, &state.queues, changes.queues);
        write(&mut rows.keys, &state.keys, changes.keys);
        write(&mut rows.tokens, &state.tokens, changes.tokens);
        write(&mut rows.blobs, &state.blobs, changes.blobs);
        write(&mut rows.retained_jobs, &state.retained_jobs, changes.retained_jobs);
        write(&mut rows.secrets, &state.secrets, changes.secrets);
        write(&mut rows.datasets, &state.datasets, changes.datasets);
        write(&mut rows.shares, &state.shares, changes.shares);
        write(&mut rows.destinations, &state.destinations, changes.destinations);
        write(&mut rows.outbox, &state.outbox, changes.outbox);
        write(&mut rows.machines, &state.machines, changes.machines);
        for (account, usage) in changes.usage {
            *self.usage.entry(account).or_default() += usage;
        }
        self.cluster_events.extend(changes.told);
    }

    fn load(&self) -> State {
        self.rows.clone().unwrap_or_else(State::empty)
    }
}

fn write<K: Ord + Clone, V: Clone, S: Borrow<V> + From<V>>(
    stored: &mut Table<K, V, S>,
    table: &Table<K, V, S>,
    changes: BTreeMap<K, Change<V>>,
) {
    for (key, change) in changes {
        match change {
            Change::Put => {
                stored.insert(key.clone(), table.get(&key).expect("a written row exists").clone());
            }
            Change::Archive(_) | Change::Delete => stored.delete(&key),
        }
    }
}
