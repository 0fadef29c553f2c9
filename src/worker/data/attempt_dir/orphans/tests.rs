//! Checks on thousands of simulated process tables that only an attempt's own processes are selected for killing.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

/// A small pid range, so that pids are reused during a scan.
const PIDS: i32 = 24;
const INIT: i32 = 1;
/// The finished attempt whose orphans are searched for. The other attempt is still running.
const FINISHED: u8 = 0;
const ATTEMPTS: u8 = 2;

#[derive(Clone, Copy, Debug)]
struct SimProcess {
    start: u64,
    parent: i32,
    zombie: bool,
    /// The attempt that really owns the process, regardless of the visible evidence.
    attempt: Option<u8>,
    nonce: Option<u8>,
    group: Option<u8>,
}

struct Machine {
    rng: StdRng,
    now: u64,
    living: BTreeMap<i32, SimProcess>,
    /// Every process that has existed, with the attempt that owned it.
    owners: BTreeMap<Process, Option<u8>>,
    /// The pid of the scanning process, which may itself belong to the finished attempt.
    own: i32,
    has_groups: bool,
    /// The recorded main processes of the finished attempt.
    known: Vec<Process>,
    /// If set, no process starts or exits.
    frozen: bool,
}

impl Machine {
    fn new(seed: u64) -> Machine {
        let init = SimProcess {
            start: 0,
            parent: 0,
            zombie: false,
            attempt: None,
            nonce: None,
            group: None,
        };
        let mut rng = StdRng::seed_from_u64(seed);
        let mut machine = Machine {
            has_groups: rng.random(),
            rng,
            now: 0,
            living: BTreeMap::from([(INIT, init)]),
            owners: BTreeMap::from([(Process { pid: INIT, start: 0 }, None)]),
            own: INIT,
            known: Vec::new(),
            frozen: false,
        };
        if machine.rng.random_bool(0.2) {
            machine.start(FINISHED, INIT);
        }
        let parent = machine.random_pid().expect("init is alive");
        machine.own = machine.fork(parent).expect("a pid is free");
        for _ in 0..machine.rng.random_range(10..80) {
            machine.step();
        }
        machine
    }

    fn random_pid(&mut self) -> Option<i32> {
        let living: Vec<i32> =
            self.living.iter().filter(|(_, entry)| !entry.zombie).map(|(pid, _)| *pid).collect();
        let index = self.rng.random_range(0..living.len());
        living.get(index).copied()
    }

    fn step(&mut self) {
        let Some(pid) = self.random_pid().filter(|_| !self.frozen) else { return };
        match self.rng.random_range(0..10) {
            0 => {
                let attempt = self.rng.random_range(0..ATTEMPTS);
                self.start(attempt, pid);
            }
            1..=4 => drop(self.fork(pid)),
            5 => self.living.retain(|_, entry| !entry.zombie),
            _ if pid != INIT && pid != self.own => self.exit(pid),
            _ => {}
        }
    }

    /// Creates a child of `parent` with a random free pid.
    fn fork(&mut self, parent: i32) -> Option<i32> {
        let free: Vec<i32> = (2..=PIDS).filter(|pid| !self.living.contains_key(pid)).collect();
        let pid = *free.get(self.rng.random_range(0..free.len().max(1)))?;
        self.now += 1;
        let mut entry = SimProcess { start: self.now, parent, ..self.living[&parent] };
        // Some children clear their environment, as `env -i` does.
        entry.nonce = entry.nonce.filter(|_| self.rng.random_bool(0.7));
        self.living.insert(pid, entry);
        self.owners.insert(Process { pid, start: entry.start }, entry.attempt);
        Some(pid)
    }

    /// Starts an attempt's main process. Does nothing if `shim` itself belongs to an attempt.
    fn start(&mut self, attempt: u8, shim: i32) {
        if self.living[&shim].attempt.is_some() {
            return;
        }
        let Some(pid) = self.fork(shim) else { return };
        let entry = self.living.get_mut(&pid).expect("the process was just started");
        (entry.attempt, entry.nonce) = (Some(attempt), Some(attempt));
        entry.group = entry.attempt.filter(|_| self.has_groups);
        let process = Process { pid, start: entry.start };
        self.owners.insert(process, Some(attempt));
        if attempt == FINISHED {
            self.known.push(process);
        }
    }

    fn exit(&mut self, pid: i32) {
        self.living
            .values_mut()
            .filter(|entry| entry.parent == pid)
            .for_each(|entry| entry.parent = INIT);
        let is_reaped = self.rng.random();
        let entry = self.living.get_mut(&pid).expect("the process exists");
        (entry.zombie, entry.nonce) = (true, None);
        if is_reaped {
            self.living.remove(&pid);
        }
    }

    fn read(&mut self, pid: i32) -> Option<(Process, SimProcess)> {
        self.step();
        let entry = *self.living.get(&pid)?;
        Some((Process { pid, start: entry.start }, entry))
    }

    fn table(&mut self) -> Vec<Stat> {
        let mut pids: Vec<i32> = (INIT..=PIDS).collect();
        if self.rng.random() {
            // Pids wrap around, so children can be listed before their parents.
            pids.reverse();
        }
        let read = pids.into_iter().filter_map(|pid| self.read(pid));
        let stat = |(process, entry): (Process, SimProcess)| Stat {
            process,
            parent: entry.parent,
            group: 0,
            stopped: false,
            zombie: entry.zombie,
        };
        read.map(stat).collect()
    }

    /// Whether the evidence currently visible at this pid points to the finished attempt.
    fn is_proved(&mut self, process: Process) -> bool {
        let seen = self.read(process.pid);
        let is_marked = |(_, entry): (Process, SimProcess)| {
            [entry.nonce, entry.group].contains(&Some(FINISHED))
        };
        self.known.contains(&process) || seen.is_some_and(is_marked)
    }
}

fn chosen(machine: &RefCell<Machine>) -> Vec<Process> {
    let all = machine.borrow_mut().table();
    let own = machine.borrow().own;
    let is_ours = |process| machine.borrow_mut().is_proved(process);
    let exists = |process: Process| {
        machine.borrow_mut().read(process.pid).is_some_and(|(there, _)| there == process)
    };
    choose(&all, own, is_ours, exists)
}

/// Computes the expected selection by walking from each process to its ancestors. The machine must be frozen.
fn expected(machine: &RefCell<Machine>) -> Vec<Process> {
    let living = machine.borrow().living.clone();
    let own = machine.borrow().own;
    let is_left = |pid: i32| {
        let up = std::iter::successors(Some(pid), |pid| Some(living[pid].parent));
        let mut up = up.take_while(|pid| *pid > INIT && *pid != own);
        up.any(|pid| machine.borrow_mut().is_proved(Process { pid, start: living[&pid].start }))
    };
    let all = living.iter().filter(|(pid, entry)| !entry.zombie && is_left(**pid));
    all.map(|(pid, entry)| Process { pid: *pid, start: entry.start }).collect()
}

#[test]
fn only_proven_processes_of_the_attempt_are_selected() {
    let mut ended = BTreeSet::new();
    for seed in 0..10_000 {
        let machine = RefCell::new(Machine::new(seed));
        for process in chosen(&machine) {
            let owner = machine.borrow().owners[&process];
            assert_eq!(owner, Some(FINISHED), "seed {seed}: unrelated {process:?} would be killed");
        }
        machine.borrow_mut().frozen = true;
        let found = chosen(&machine);
        assert_eq!(found, expected(&machine), "seed {seed}");
        ended.extend(found.into_iter().map(|process| (seed, process)));
    }
    assert!(ended.len() > 10_000, "the simulation produced only {} orphans", ended.len());
}

/// NVIDIA/TensorRT-LLM#16404: a tree kill took its own process down.
#[test]
fn report_59_a_tree_kill_spares_the_caller_and_its_children() {
    let sleep = || Command::new("sleep").arg("1000").spawn().unwrap();
    let (mut target, mut own_child) = (sleep(), sleep());
    let process = |pid: u32| Process::with_pid(pid.cast_signed()).unwrap();
    let known = [process(std::process::id()), process(target.id())];
    assert_eq!(terminate(Proof { prepared: None, known: &known }), []);
    assert_eq!(own_child.try_wait().unwrap(), None);
    own_child.kill().unwrap();
    own_child.wait().unwrap();
    target.wait().unwrap();
}
