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
const OVER: u8 = 0;
const ATTEMPTS: u8 = 2;

#[derive(Clone, Copy, Debug)]
struct One {
    start: u64,
    parent: i32,
    zombie: bool,
    /// The attempt that really owns the process, regardless of the visible evidence.
    attempt: Option<u8>,
    nonce: Option<u8>,
    group: Option<u8>,
}

struct Machine {
    dice: StdRng,
    now: u64,
    living: BTreeMap<i32, One>,
    /// Every process that has existed, with the attempt that owned it.
    ever: BTreeMap<Process, Option<u8>>,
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
        let init =
            One { start: 0, parent: 0, zombie: false, attempt: None, nonce: None, group: None };
        let mut dice = StdRng::seed_from_u64(seed);
        let mut machine = Machine {
            has_groups: dice.random(),
            dice,
            now: 0,
            living: BTreeMap::from([(INIT, init)]),
            ever: BTreeMap::from([(Process { pid: INIT, start: 0 }, None)]),
            own: INIT,
            known: Vec::new(),
            frozen: false,
        };
        if machine.dice.random_bool(0.2) {
            machine.start(OVER, INIT);
        }
        let parent = machine.anyone().expect("init is alive");
        machine.own = machine.fork(parent).expect("a pid is free");
        for _ in 0..machine.dice.random_range(10..80) {
            machine.go_on();
        }
        machine
    }

    fn anyone(&mut self) -> Option<i32> {
        let living: Vec<i32> =
            self.living.iter().filter(|(_, one)| !one.zombie).map(|(pid, _)| *pid).collect();
        let place = self.dice.random_range(0..living.len());
        living.get(place).copied()
    }

    fn go_on(&mut self) {
        let Some(pid) = self.anyone().filter(|_| !self.frozen) else { return };
        match self.dice.random_range(0..10) {
            0 => {
                let attempt = self.dice.random_range(0..ATTEMPTS);
                self.start(attempt, pid);
            }
            1..=4 => drop(self.fork(pid)),
            5 => self.living.retain(|_, one| !one.zombie),
            _ if pid != INIT && pid != self.own => self.exit(pid),
            _ => {}
        }
    }

    /// Creates a child of `parent` with a random free pid.
    fn fork(&mut self, parent: i32) -> Option<i32> {
        let free: Vec<i32> = (2..=PIDS).filter(|pid| !self.living.contains_key(pid)).collect();
        let pid = *free.get(self.dice.random_range(0..free.len().max(1)))?;
        self.now += 1;
        let mut one = One { start: self.now, parent, ..self.living[&parent] };
        // Some children clear their environment, as `env -i` does.
        one.nonce = one.nonce.filter(|_| self.dice.random_bool(0.7));
        self.living.insert(pid, one);
        self.ever.insert(Process { pid, start: one.start }, one.attempt);
        Some(pid)
    }

    /// Starts an attempt's main process. Does nothing if `shim` itself belongs to an attempt.
    fn start(&mut self, attempt: u8, shim: i32) {
        if self.living[&shim].attempt.is_some() {
            return;
        }
        let Some(pid) = self.fork(shim) else { return };
        let one = self.living.get_mut(&pid).expect("the process was just started");
        (one.attempt, one.nonce) = (Some(attempt), Some(attempt));
        one.group = one.attempt.filter(|_| self.has_groups);
        let process = Process { pid, start: one.start };
        self.ever.insert(process, Some(attempt));
        if attempt == OVER {
            self.known.push(process);
        }
    }

    fn exit(&mut self, pid: i32) {
        self.living.values_mut().filter(|one| one.parent == pid).for_each(|one| one.parent = INIT);
        let is_reaped = self.dice.random();
        let one = self.living.get_mut(&pid).expect("the process exists");
        (one.zombie, one.nonce) = (true, None);
        if is_reaped {
            self.living.remove(&pid);
        }
    }

    fn read(&mut self, pid: i32) -> Option<(Process, One)> {
        self.go_on();
        let one = *self.living.get(&pid)?;
        Some((Process { pid, start: one.start }, one))
    }

    fn table(&mut self) -> Vec<Stat> {
        let mut pids: Vec<i32> = (INIT..=PIDS).collect();
        if self.dice.random() {
            // Pids wrap around, so children can be listed before their parents.
            pids.reverse();
        }
        let read = pids.into_iter().filter_map(|pid| self.read(pid));
        let stat = |(process, one): (Process, One)| Stat {
            process,
            parent: one.parent,
            group: 0,
            stopped: false,
            zombie: one.zombie,
        };
        read.map(stat).collect()
    }

    /// Whether the evidence currently visible at this pid points to the finished attempt.
    fn is_proved(&mut self, process: Process) -> bool {
        let seen = self.read(process.pid);
        let is_marked = |(_, one): (Process, One)| [one.nonce, one.group].contains(&Some(OVER));
        self.known.contains(&process) || seen.is_some_and(is_marked)
    }
}

fn chosen(machine: &RefCell<Machine>) -> Vec<Process> {
    let all = machine.borrow_mut().table();
    let own = machine.borrow().own;
    let is_ours = |process| machine.borrow_mut().is_proved(process);
    let is_there = |process: Process| {
        machine.borrow_mut().read(process.pid).is_some_and(|(there, _)| there == process)
    };
    choose(&all, own, is_ours, is_there)
}

/// Computes the expected selection by walking from each process to its ancestors. The machine must be frozen.
fn left_over(machine: &RefCell<Machine>) -> Vec<Process> {
    let living = machine.borrow().living.clone();
    let own = machine.borrow().own;
    let is_left = |pid: i32| {
        let up = std::iter::successors(Some(pid), |pid| Some(living[pid].parent));
        let mut up = up.take_while(|pid| *pid > INIT && *pid != own);
        up.any(|pid| machine.borrow_mut().is_proved(Process { pid, start: living[&pid].start }))
    };
    let all = living.iter().filter(|(pid, one)| !one.zombie && is_left(**pid));
    all.map(|(pid, one)| Process { pid: *pid, start: one.start }).collect()
}

#[test]
fn whoever_is_proved_to_be_of_an_attempt_is_ended_and_nobody_else_ever() {
    let mut ended = BTreeSet::new();
    for seed in 0..10_000 {
        let machine = RefCell::new(Machine::new(seed));
        for process in chosen(&machine) {
            let whose = machine.borrow().ever[&process];
            assert_eq!(whose, Some(OVER), "seed {seed}: unrelated {process:?} would be killed");
        }
        machine.borrow_mut().frozen = true;
        let found = chosen(&machine);
        assert_eq!(found, left_over(&machine), "seed {seed}");
        ended.extend(found.into_iter().map(|process| (seed, process)));
    }
    assert!(ended.len() > 10_000, "the simulation produced only {} orphans", ended.len());
}

/// NVIDIA/TensorRT-LLM#16404: a tree kill took its own process down.
#[test]
fn report_59_whoever_ends_a_tree_is_not_of_it_nor_is_what_he_started() {
    let sleep = || Command::new("sleep").arg("1000").spawn().unwrap();
    let (mut of_the_tree, mut of_ours) = (sleep(), sleep());
    let process = |pid: u32| Process::with_pid(pid.cast_signed()).unwrap();
    let known = [process(std::process::id()), process(of_the_tree.id())];
    assert_eq!(end(Proof { prepared: None, known: &known }), []);
    assert_eq!(of_ours.try_wait().unwrap(), None);
    of_ours.kill().unwrap();
    of_ours.wait().unwrap();
    of_the_tree.wait().unwrap();
}
