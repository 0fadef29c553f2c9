//! Loads and indexes the record of a run.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{BufRead as _, BufReader},
    path::Path,
    sync::Arc,
};

use anyhow::{Context as _, ensure};
use serde::de::DeserializeOwned;

use super::model::{Batch, Command};
use crate::history::{
    Committed, End, HistoryEvent, Micros, Node, Op, Outcome, POWER_OFF, Position, Record,
    SMALL_LAB, VOTER_LOSS, WitnessRecord,
};

/// The contents of a run's record files.
#[derive(Clone, Debug, Default)]
pub struct Run {
    pub history: Vec<Record>,
    pub witnesses: Vec<WitnessRecord>,
    /// The log of each replica. Equal entries share their memory.
    pub logs: BTreeMap<Node, Vec<Arc<Committed>>>,
    pub end: End,
    /// The contents of `run.json`, if present. Only the kind of run, the seed, the command and the list of nemeses are used.
    pub about: serde_json::Value,
}

/// A client call and its outcome.
#[derive(Clone, Debug)]
pub struct Call {
    pub id: u64,
    pub client: u32,
    pub op: Op,
    pub invoked: Micros,
    /// Return time and outcome. A call that never returned may take effect at any time.
    pub returned: Option<(Micros, Outcome)>,
}

/// An injected fault, from its start until it was healed.
#[derive(Clone, Debug)]
pub struct Injection {
    pub fault: u64,
    pub nemesis: String,
    pub target: String,
    pub at: Micros,
    pub evidence: Option<String>,
    /// When the machine that the fault had suspended resumed.
    pub resumed: Option<Micros>,
    pub healed: Option<Micros>,
}

impl Run {
    /// # Errors
    /// Fails if a file is missing, or a line of one cannot be read.
    pub fn load(dir: &Path) -> anyhow::Result<Run> {
        let end = fs::read(dir.join("end.json"))
            .context("cannot read end.json; the run did not finish")?;
        let mut logs = BTreeMap::new();
        let mut known = BTreeMap::new();
        let listed = fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
        for entry in listed {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let number = name.strip_prefix("log-").and_then(|it| it.strip_suffix(".jsonl"));
            if let Some(node) = number.and_then(|number| number.parse().ok()) {
                let shared = |entry| share(&mut known, entry);
                logs.insert(node, lines(&dir.join(name), shared)?);
            }
        }
        ensure!(!logs.is_empty(), "{} has no log of any controller", dir.display());
        let about = fs::read(dir.join("run.json")).ok();
        Ok(Run {
            history: lines(&dir.join("history.jsonl"), |it| it)?,
            witnesses: lines(&dir.join("witness.jsonl"), |it| it)?,
            logs,
            end: serde_json::from_slice(&end).context("end.json")?,
            about: about.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default(),
        })
    }

    pub fn calls(&self) -> Vec<Call> {
        let mut calls: BTreeMap<u64, Call> = BTreeMap::new();
        for record in &self.history {
            match &record.what {
                HistoryEvent::Invoke { call, client, op, .. } => {
                    let (id, client, op, invoked) = (*call, *client, op.clone(), record.at);
                    calls.insert(id, Call { id, client, op, invoked, returned: None });
                }
                HistoryEvent::Return { call, outcome } => {
                    if let Some(call) = calls.get_mut(call) {
                        call.returned = Some((record.at, outcome.clone()));
                    }
                }
                HistoryEvent::Fault { .. }
                | HistoryEvent::Met { .. }
                | HistoryEvent::Resumed { .. }
                | HistoryEvent::Healed { .. }
                | HistoryEvent::Health { .. }
                | HistoryEvent::Status { .. }
                | HistoryEvent::Trial { .. }
                | HistoryEvent::Data(_)
                | HistoryEvent::AllHealed => {}
            }
        }
        calls.into_values().collect()
    }

    pub fn injections(&self) -> Vec<Injection> {
        let mut injections: BTreeMap<u64, Injection> = BTreeMap::new();
        for record in &self.history {
            match &record.what {
                HistoryEvent::Fault { fault, nemesis, target } => {
                    let injection = Injection {
                        fault: *fault,
                        nemesis: nemesis.clone(),
                        target: target.clone(),
                        at: record.at,
                        evidence: None,
                        resumed: None,
                        healed: None,
                    };
                    injections.insert(*fault, injection);
                }
                HistoryEvent::Met { fault, evidence } => {
                    if let Some(injection) = injections.get_mut(fault) {
                        injection.evidence = Some(evidence.clone());
                    }
                }
                HistoryEvent::Resumed { fault } => {
                    if let Some(injection) = injections.get_mut(fault) {
                        injection.resumed = Some(record.at);
                    }
                }
                HistoryEvent::Healed { fault } => {
                    if let Some(injection) = injections.get_mut(fault) {
                        injection.healed = Some(record.at);
                    }
                }
                HistoryEvent::Invoke { .. }
                | HistoryEvent::Return { .. }
                | HistoryEvent::Health { .. }
                | HistoryEvent::Status { .. }
                | HistoryEvent::Trial { .. }
                | HistoryEvent::Data(_)
                | HistoryEvent::AllHealed => {}
            }
        }
        injections.into_values().collect()
    }

    pub fn is_small_lab(&self) -> bool {
        self.about["kind"] == SMALL_LAB
    }

    pub fn all_healed(&self) -> Option<Micros> {
        let is_it = |record: &&Record| record.what == HistoryEvent::AllHealed;
        self.history.iter().find(is_it).map(|record| record.at)
    }

    /// Returns the union of all replicas' entries, by index. The `replicas` checker verifies that they agree.
    pub fn log(&self) -> BTreeMap<u64, &Committed> {
        let mut all = BTreeMap::new();
        for entry in self.logs.values().flatten() {
            all.entry(entry.index).or_insert(entry.as_ref());
        }
        all
    }
}

impl Injection {
    pub fn names_worker(&self, worker: &str) -> bool {
        self.target.split(|c: char| !c.is_ascii_alphanumeric()).any(|word| word == worker)
    }

    /// Returns whether this is a power cut within another fault or a trial, which does not count as a fault of the run.
    pub fn is_step(&self) -> bool {
        [POWER_OFF, VOTER_LOSS].contains(&self.nemesis.as_str())
    }

    pub fn is_observed(&self) -> bool {
        self.evidence.as_ref().is_some_and(|evidence| !evidence.trim().is_empty())
    }
}

impl Call {
    /// Returns the time, log position and response of a successful call.
    pub fn done(&self) -> Option<(Micros, Position, &crate::history::Answer)> {
        match &self.returned {
            Some((at, Outcome::Done { at: position, answer })) => Some((*at, *position, answer)),
            Some((_, Outcome::Refused { .. } | Outcome::Unknown { .. })) | None => None,
        }
    }

    pub fn is_stale_read(&self) -> bool {
        matches!(self.op, Op::Read { stale: true, .. })
    }

    pub fn is_read(&self) -> bool {
        matches!(self.op, Op::Read { .. })
    }

    /// Formats the call as evidence for a violation.
    pub fn show(&self) -> String {
        let op = serde_json::to_string(&self.op).unwrap_or_default();
        match &self.returned {
            None => format!(
                "call {} of client {} at {}: {op} never returned",
                self.id, self.client, self.invoked
            ),
            Some((at, outcome)) => {
                let outcome = serde_json::to_string(outcome).unwrap_or_default();
                format!(
                    "call {} of client {} from {} to {at}: {op} -> {outcome}",
                    self.id, self.client, self.invoked
                )
            }
        }
    }
}

/// Bounds on each entry's commit time, derived from outside observations instead of the cluster's clocks.
#[derive(Clone, Debug, Default)]
pub struct Bounds {
    /// By index: the first time that this or a later entry was observed.
    latest: BTreeMap<u64, Micros>,
    /// By index: the latest request time among the commands up to this entry.
    earliest: BTreeMap<u64, Micros>,
}

impl Bounds {
    pub fn new(run: &Run, calls: &[Call], batches: &BTreeMap<u64, Batch>) -> Bounds {
        let mut seen: BTreeMap<u64, Micros> = BTreeMap::new();
        let mut note = |index: u64, at: Micros| {
            let time = seen.entry(index).or_insert(at);
            *time = at.min(*time);
        };
        for (at, position, _) in calls.iter().filter_map(Call::done) {
            note(position.index, at);
        }
        for record in &run.history {
            if let HistoryEvent::Health { applied, .. } = record.what {
                note(applied, record.at);
            }
        }
        let mut minimum = Micros::MAX;
        let mut latest = BTreeMap::new();
        for (index, at) in seen.into_iter().rev() {
            minimum = minimum.min(at);
            latest.insert(index, minimum);
        }
        let mut requested: BTreeMap<String, Micros> = BTreeMap::new();
        for call in calls {
            let at = requested.entry(call_key(call)).or_insert(call.invoked);
            *at = call.invoked.min(*at);
        }
        let mut max = 0;
        let mut earliest = BTreeMap::new();
        for (index, batch) in batches {
            let names = batch.commands.iter().filter_map(command_key);
            max = names.filter_map(|name| requested.get(&name)).copied().fold(max, Micros::max);
            earliest.insert(*index, max);
        }
        Bounds { latest, earliest }
    }

    /// Returns the latest possible commit time of an entry.
    pub fn latest(&self, index: u64) -> Micros {
        self.latest.range(index..).next().map_or(Micros::MAX, |(_, at)| *at)
    }

    /// Returns the earliest possible commit time of an entry.
    pub fn earliest(&self, index: u64) -> Micros {
        self.earliest.range(..=index).next_back().map_or(0, |(_, at)| *at)
    }
}

/// Returns a key that matches a call with its command in the log.
fn call_key(call: &Call) -> String {
    match &call.op {
        Op::Submit { key, .. } => format!("submit {key}"),
        Op::Cancel { job } => format!("cancel {job}"),
        Op::Hold { job } => format!("hold {job}"),
        Op::Release { job } => format!("release {job}"),
        Op::Read { .. } => String::from("read"),
    }
}

fn command_key(command: &Command) -> Option<String> {
    match command.inner() {
        Command::SubmitJob { key, .. } => Some(format!("submit {key}")),
        Command::CancelTasks { target, .. } => Some(format!("cancel {}", target.job())),
        Command::HoldJob { job } => Some(format!("hold {job}")),
        Command::ReleaseJob { job } => Some(format!("release {job}")),
        _ => None,
    }
}

/// Deduplicates equal entries, because separate copies of a long log would not fit in memory.
fn share(known: &mut BTreeMap<u64, Arc<Committed>>, entry: Committed) -> Arc<Committed> {
    let first = known.entry(entry.index).or_insert_with(|| Arc::new(entry.clone()));
    match **first == entry {
        true => first.clone(),
        false => Arc::new(entry),
    }
}

fn lines<T: DeserializeOwned, K>(
    path: &Path,
    mut keep: impl FnMut(T) -> K,
) -> anyhow::Result<Vec<K>> {
    let context = || format!("cannot read {}", path.display());
    let file = File::open(path).with_context(context)?;
    let mut kept = Vec::new();
    for (number, line) in BufReader::new(file).lines().enumerate() {
        let read = serde_json::from_str(&line.with_context(context)?);
        kept.push(keep(read.with_context(|| format!("{}, line {}", path.display(), number + 1))?));
    }
    Ok(kept)
}
