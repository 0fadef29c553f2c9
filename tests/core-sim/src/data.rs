//! The machines' side of jobs with data: slow and failing transfers, setups, and disks that fill up.

use std::cell::RefCell;

use drigs_core::level::FEATURE_LEVEL;
use drigs_core::model::{
    Assignment, AttemptId, BlobHash, Bytes, Capabilities, DatasetChange, DatasetSource, DatasetUse,
    EndReason, Ending, JobSpec, Millis, NewDataset, Timestamp, TreeRef,
};
use drigs_core::scheduler::handover::Datasets;
use drigs_core::state::{Batch, Command};
use drigs_worker::agent::attempts::lifecycle::{Event, Stage};
use drigs_worker::data::attempt_dir::Intent;
use drigs_worker::data::room::{self, order::Cost, order::Stores as _};
use drigs_worker::system::space::Resource;

use super::machine::gpu;
use super::storage::{Key, Listing, MINIMUM, Stored};
use super::world::{MINUTE, SECOND, SimEvent, Time, World};

const DATASET_SIZES: [u64; 6] = [10, 40, 100, 150, 300, 400];
const DATASET_CACHE_SIZE: u64 = 350;
/// The model of the four GPUs of machine 0, which no other machine has.
pub const RARE_MODEL: &str = "Rare";
/// The longest upload once the faults have stopped.
pub const MAX_UPLOAD: Time = 15 * SECOND;

#[derive(Debug)]
pub enum DataEvent {
    /// The agent with the given incarnation learns how one of its actions has ended.
    Answer {
        machine: usize,
        incarnation: u64,
        attempt: AttemptId,
        answer: Box<Answer>,
    },
    TrimDue,
    ForecastDue,
}

#[derive(Debug)]
pub enum Answer {
    Event(Event),
    DownloadFailed(Ending),
    Diagnosed(Ending),
    Uploaded(Ending),
}

/// Returns a number from the job's environment, which describes how the job behaves.
pub fn parameter(spec: &JobSpec, name: &str) -> Option<u64> {
    spec.env.get(name).map(|it| it.parse().expect("a number"))
}

/// Returns the job's datasets and their sizes.
pub fn datasets(spec: &JobSpec) -> impl Iterator<Item = (Key, u64)> {
    let used = spec.project().datasets.iter().flat_map(|it| &it.resolved);
    used.map(|it| (Key::Dataset(it.directory_name()), it.tree().expect("it is stored").size.0))
}

impl World {
    /// Lets jobs have datasets, setups and artifacts. Call it before the run starts.
    pub fn with_data(mut self) -> World {
        let mut commands = vec![Command::RaiseFeatureLevel { level: FEATURE_LEVEL }];
        for (index, size) in (0..).zip(DATASET_SIZES) {
            let tree = TreeRef { root: BlobHash([index; 32]), size: Bytes(size) };
            let (name, source) =
                (format!("d{index}"), DatasetSource::Stored { tree, path: String::new() });
            let dataset = NewDataset {
                key: name.as_str().into(),
                name,
                source,
                shared: true,
                contents: String::new(),
            };
            let change = DatasetChange::Create { owner: "ada".into(), dataset, gc_epoch: Some(0) };
            commands.push(Command::ChangeDatasets(change));
        }
        self.append(Batch { at: Timestamp(0), commands });
        for machine in &mut self.machines {
            machine.capabilities =
                Capabilities::BLOBS | Capabilities::PROJECTS | Capabilities::PREPARATION;
            machine.capabilities = machine.capabilities | Capabilities::GANGS;
            machine.disk.storage.foreign = self.rng.pick(&[0, 0, 200, 700]);
        }
        self.machines[0].gpus = (0..4).map(|index| gpu(0, index, RARE_MODEL)).collect();
        self.has_data = true;
        self.after(1, SimEvent::Data(DataEvent::TrimDue));
        self.after(1, SimEvent::Data(DataEvent::ForecastDue));
        self
    }

    /// Gives a job random datasets, a setup of at most `max_setup`, and artifacts.
    pub fn add_data(&mut self, spec: &mut JobSpec, max_setup: Time) {
        let first = self.rng.below(DATASET_SIZES.len() as u64) as usize;
        for index in (first..DATASET_SIZES.len()).take(self.rng.pick(&[0, 1, 1, 2])) {
            let reference = format!("ada/d{index}").parse().expect("a valid name");
            spec.project_mut().datasets.push(DatasetUse { reference, dir: None, resolved: None });
        }
        if self.rng.one_in(3) {
            spec.project_mut().setup = Some(String::from("make"));
            spec.env.insert("SETUP_MS".into(), self.rng.between(1, max_setup).to_string());
        }
        if self.rng.one_in(2) {
            spec.remote_mut().artifacts.push(String::from("model.pt"));
        }
        spec.preemptible = self.rng.one_in(4);
    }

    pub fn on_data_event(&mut self, event: DataEvent) {
        match event {
            DataEvent::Answer { machine, incarnation, attempt, answer } => {
                if self.agent(machine).is_some_and(|it| it.incarnation == incarnation) {
                    self.on_answer(machine, attempt, *answer);
                    self.reconcile_worker(machine);
                    self.report(machine);
                }
            }
            DataEvent::TrimDue => {
                self.after(20 * SECOND, SimEvent::Data(DataEvent::TrimDue));
                (0..self.machines.len()).for_each(|machine| self.trim(machine));
            }
            DataEvent::ForecastDue => {
                self.after(15 * SECOND, SimEvent::Data(DataEvent::ForecastDue));
                self.forecast();
            }
        }
    }

    /// The answer also arrives if the action is cancelled meanwhile.
    pub fn answer_after(
        &mut self,
        delay: Time,
        machine: usize,
        attempt: AttemptId,
        answer: Answer,
    ) {
        let (incarnation, answer) = (self.machines[machine].agents, Box::new(answer));
        self.after(
            delay,
            SimEvent::Data(DataEvent::Answer { machine, incarnation, attempt, answer }),
        );
    }

    pub fn on_answer(&mut self, machine: usize, attempt: AttemptId, answer: Answer) {
        let attempts = &self.agent(machine).expect("only an agent acts").attempts;
        let (stage, is_ours) = (attempts.stage(attempt).clone(), attempts.is_ours(attempt));
        let event = match (answer, stage) {
            (Answer::Event(event), _) => event,
            (Answer::Diagnosed(outcome), _) => Event::Diagnosed { outcome, is_ours },
            (Answer::DownloadFailed(outcome), Stage::Downloading) => Event::Finished(outcome),
            (Answer::Uploaded(outcome), Stage::Uploading { .. }) => {
                let has_failed = !self.faults_stopped && self.rng.one_in(4);
                self.cover(if has_failed { "upload failed" } else { "upload" });
                self.files(machine, attempt).expect("it has run").has_unsaved_results = has_failed;
                Event::Finished(outcome)
            }
            (Answer::DownloadFailed(_) | Answer::Uploaded(_), _) => return,
        };
        self.tell_agent(machine, attempt, event);
        self.record_unstarted(machine);
    }

    pub fn download(&mut self, machine: usize, order: &Assignment) {
        let (attempt, now) = (order.attempt, self.now);
        self.cover(if attempt.is_preparation() { "preparation" } else { "download" });
        let (mut missing, mut ready_at) = (Vec::new(), now + 1);
        for (key, size) in datasets(&order.spec) {
            match self.machines[machine].disk.storage.stored.get_mut(&key) {
                Some(stored) => {
                    stored.attempts.push(attempt);
                    (stored.used_at, ready_at) = (now, ready_at.max(stored.ready_at));
                }
                None => missing.push((key, size)),
            }
        }
        let failure = Ending::new(EndReason::NodeLost, Timestamp(0));
        if !self.make_room(machine, attempt, missing.iter().map(|it| it.1).sum()) {
            let failure = Ending { lacks_room: true, ..failure };
            return self.answer_after(1, machine, attempt, Answer::DownloadFailed(failure));
        }
        for (key, size) in missing {
            ready_at += size * self.rng.pick(&[1, 20, 500]);
            let stored = Stored {
                size,
                used_at: now,
                ready_at,
                attempts: vec![attempt],
                ..Stored::default()
            };
            self.machines[machine].disk.storage.stored.insert(key, stored);
        }
        let mut answer = Answer::Event(Event::Downloaded);
        if !self.faults_stopped && self.rng.one_in(15) {
            self.cover("download failed");
            answer = Answer::DownloadFailed(failure);
        }
        self.answer_after(ready_at - now, machine, attempt, answer);
    }

    /// Returns whether `size` is free now. Asserts that it is, if that costs no output files.
    fn make_room(&mut self, machine: usize, attempt: AttemptId, size: u64) -> bool {
        self.with_listing(machine, |listing| {
            let free = || listing.space().free.bytes;
            if attempt.is_preparation() {
                return size < free().saturating_sub(MINIMUM) / 2;
            }
            if size > free() {
                room::for_attempt(listing, size - free(), 1);
            }
            let fits = size <= free();
            assert!(
                fits || size > free() + listing.expendable(),
                "{attempt} fits, but finds no room"
            );
            fits
        })
    }

    /// Writes the files of an attempt that has started. If they fill the disk, the worker stops it.
    pub fn write_files(&mut self, machine: usize, order: &Assignment) {
        let (attempt, storage) = (order.attempt, &mut self.machines[machine].disk.storage);
        let wanted = parameter(&order.spec, "WRITES").unwrap_or(0);
        let size = wanted.min(storage.free());
        let stored = Stored {
            size,
            used_at: self.now,
            attempts: vec![attempt],
            owner: order.user.as_ref().map(ToString::to_string),
            has_unsaved_results: !order.spec.remote().artifacts.is_empty(),
            // Until it ends otherwise, because a power cut leaves no record.
            has_not_succeeded: true,
            ..Stored::default()
        };
        storage.stored.insert(Key::Attempt(attempt), stored);
        if size < wanted {
            let (reason, by) = (EndReason::DiskFull, String::new());
            let intent = Intent { reason, by, notice: Millis(0), grace: Millis(5 * SECOND) };
            self.answer_after(SECOND, machine, attempt, Answer::Event(Event::Enforce(intent)));
        }
    }

    pub fn files(&mut self, machine: usize, attempt: AttemptId) -> Option<&mut Stored> {
        self.machines[machine].disk.storage.stored.get_mut(&Key::Attempt(attempt))
    }

    pub fn has_unsaved_results(&mut self, machine: usize, attempt: AttemptId) -> bool {
        self.files(machine, attempt).is_some_and(|it| it.has_unsaved_results)
    }

    pub fn upload(&mut self, machine: usize, attempt: AttemptId, outcome: Ending) {
        let length =
            self.rng.pick(&[100, if self.faults_stopped { MAX_UPLOAD } else { 2 * MINUTE }]);
        let (captured, rest) = (self.rng.between(1, 50), self.rng.below(length - 50));
        self.answer_after(captured, machine, attempt, Answer::Event(Event::Captured));
        self.answer_after(captured + rest, machine, attempt, Answer::Uploaded(outcome));
    }

    /// Someone fills or frees the disk by hand.
    pub fn change_foreign_files(&mut self, machine: usize) {
        let storage = &mut self.machines[machine].disk.storage;
        storage.foreign = self.rng.pick(&[0, 300, u64::MAX]).min(storage.foreign + storage.free());
    }

    pub fn dataset_report(&self, machine: usize) -> Datasets {
        let mut report = Datasets::default();
        for (key, stored) in &self.machines[machine].disk.storage.stored {
            let Key::Dataset(name) = key else { break };
            report.slow.extend((stored.ready_at > self.now + 30 * SECOND).then(|| name.clone()));
            report.complete.extend((stored.ready_at <= self.now).then(|| name.clone()));
        }
        report
    }

    /// Applies the limit of the dataset cache and the retention period, and makes room if the disk is low.
    fn trim(&mut self, machine: usize) {
        let it = &mut self.machines[machine];
        let Some(agent) = &it.agent else { return };
        for (key, _) in agent.attempts.assigned().flat_map(|it| datasets(&it.spec)) {
            it.disk.storage.stored.entry(key).and_modify(|it| it.used_at = self.now);
        }
        let excess =
            it.disk.storage.total(|it| it.owner.is_none()).saturating_sub(DATASET_CACHE_SIZE);
        self.with_listing(machine, |listing| {
            if excess > 0 {
                room::shrink(listing, listing.list(Resource::Bytes, Cost::IdleCache), excess);
            }
            listing.expire();
            room::for_low_disk(listing);
        });
    }

    fn with_listing<T>(&mut self, machine: usize, work: impl FnOnce(&Listing) -> T) -> T {
        let it = &mut self.machines[machine];
        let live = it.agent.iter().flat_map(|it| it.attempts.live()).map(|(id, _)| id);
        let listing = Listing {
            unfinished: live.chain(it.disk.results.keys().copied()).collect(),
            storage: RefCell::new(&mut it.disk.storage),
            now: self.now,
            plant: self.plant,
            covered: RefCell::default(),
        };
        let result = work(&listing);
        listing.covered.into_inner().into_iter().for_each(|what| self.cover(what));
        result
    }
}
