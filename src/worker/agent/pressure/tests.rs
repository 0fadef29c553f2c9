//! The promise: a job whose use is bounded, and fits, never fails because of a shortage.

use std::{collections::BTreeMap, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::ledger::{Blame, Ledger, Sample};
use super::memory::{Memory, Use};
use super::owners::{File, Owners, Writer};
use crate::system::clock::BootTime;
use crate::system::space::{Amount, Space};
use drigs_core::model::{AttemptId, Bytes};

const G: u64 = 1 << 30;
const SIZE: u64 = 1000 * G;
const MINIMUM: u64 = 2 * G;
const SEEDS: u64 = 400;

fn id(job: usize) -> AttemptId {
    format!("{}.0.1", job + 1).parse().unwrap()
}

#[derive(Clone, Copy, Debug)]
enum Shape {
    /// Grows for ever, by its size every 100 s.
    Steady,
    /// Loads its size, and keeps it.
    Idle,
    /// Takes its size in every fourth period.
    Bursty,
    /// Keeps one save of half its size, and writes the next beside it.
    Rotating,
}

#[derive(Clone, Copy, Debug)]
struct Program {
    shape: Shape,
    size: u64,
    start: u64,
    period: u64,
    processes: u64,
}

impl Program {
    fn random(rng: &mut StdRng, shape: Shape, size: u64, start: u64) -> Program {
        let (period, processes) = (rng.random_range(1..4), [1, 3, 40][rng.random_range(0..3)]);
        Program { shape, size, start, period, processes }
    }

    fn held(self, second: u64) -> Option<u64> {
        let age = second.checked_sub(self.start)?;
        let is_busy = u64::from(age / self.period % 4 == 3);
        Some(match self.shape {
            Shape::Steady => self.size / 100 * age,
            Shape::Idle => self.size / self.period * age.min(self.period),
            Shape::Bursty => self.size * is_busy,
            Shape::Rotating => self.size / 2 * (1 + is_busy),
        })
    }
}

/// Bounded jobs that fit together, and a steady grower: the last job, or a person's process. On even seeds, the bounded jobs are
/// *established*: they have reached their size before the grower starts.
struct Scenario {
    jobs: Vec<Program>,
    person: Option<Program>,
    bounded: usize,
}

impl Scenario {
    fn new(seed: u64) -> Scenario {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (bounded, mut left, mut jobs) = (rng.random_range(1..6), 700 * G, Vec::new());
        for _ in 0..bounded {
            let shape = [Shape::Idle, Shape::Bursty, Shape::Rotating][rng.random_range(0..3)];
            let start = rng.random_range(1..if seed.is_multiple_of(2) { 20 } else { 200 });
            let size = rng.random_range(0..left);
            left -= size;
            jobs.push(Program::random(rng, shape, size, start));
        }
        let size = rng.random_range(300 * G..SIZE);
        let grower = Program::random(rng, Shape::Steady, size, 60);
        let person = rng.random_bool(0.3).then_some(grower);
        jobs.extend(person.is_none().then_some(grower));
        Scenario { jobs, person, bounded }
    }

    /// Returns the state at each second, up to the first at which the demand does not fit.
    fn samples(&self) -> Vec<Sample> {
        let mut samples = Vec::<Sample>::new();
        while samples.last().is_none_or(|it| it.free > 0) {
            let second = samples.len() as u64;
            let held =
                self.jobs.iter().enumerate().filter_map(|(n, it)| Some((id(n), it.held(second)?)));
            let outside = 10 * G + self.person.and_then(|it| it.held(second)).unwrap_or(0);
            samples.push(sample(second, outside, held.collect()));
        }
        samples
    }

    /// Whether a job's whole size was at most three quarters of what was free at its start.
    fn fits(&self, job: usize, samples: &[Sample]) -> bool {
        let Program { size, start, .. } = self.jobs[job];
        samples.get(start as usize - 1).is_some_and(|it| size <= it.free / 4 * 3)
    }
}

fn sample(second: u64, outside: u64, held: BTreeMap<AttemptId, u64>) -> Sample {
    let (at, free) =
        (BootTime(second * 1000), SIZE.saturating_sub(outside + held.values().sum::<u64>()));
    Sample {
        at,
        free,
        outside,
        held,
        negligible: MINIMUM / 16,
        small: 100 * G,
        is_low_disk: free < MINIMUM,
    }
}

/// Each row has the use outside and of each job in G, a second after the previous row.
fn ledger(rows: &[&[u64]]) -> Ledger {
    let mut ledger = Ledger::default();
    for (second, row) in (0..).zip(rows) {
        let held = row[1..].iter().enumerate().map(|(job, it)| (id(job), it * G));
        ledger.record(sample(second, row[0] * G, held.collect()));
    }
    ledger
}

fn machine(total: u64) -> Memory {
    let mut memory = Memory::default();
    (memory.total, memory.offer) = (total, Some(total - 4 * G));
    memory
}

#[test]
fn on_a_disk_a_bounded_job_that_fits_never_fails() {
    let mut failed_growers = 0;
    for seed in 0..SEEDS {
        let (scenario, mut ledger) = (Scenario::new(seed), Ledger::default());
        let samples = scenario.samples();
        let victim = samples.iter().find_map(|it| {
            ledger.record(it.clone());
            ledger.victim(MINIMUM)
        });
        let (grower, fails) =
            (id(scenario.bounded), |job| matches!(ledger.blame(job), Blame::Own(_)));
        for job in (0..scenario.bounded).filter(|it| scenario.fits(*it, &samples)) {
            assert!(!fails(id(job)), "seed {seed}: job {job}");
        }
        if seed.is_multiple_of(2) {
            assert_eq!(victim, scenario.person.is_none().then_some(grower), "seed {seed}");
            let told = victim.map_or(Blame::Outside, |it| Blame::Job(it, ledger.size(it)));
            assert!((0..scenario.bounded).all(|it| ledger.blame(id(it)) == told), "seed {seed}");
        }
        failed_growers += u64::from(fails(grower));
    }
    assert!(failed_growers > SEEDS / 10, "{failed_growers}");
}

#[test]
fn the_kernel_kills_the_cause_and_a_bounded_job_that_fits_never_fails() {
    for seed in 0..SEEDS {
        let (scenario, mut memory) = (Scenario::new(seed), machine(SIZE));
        let samples = scenario.samples();
        for Sample { at, free, held, .. } in &samples {
            let uses = held.iter().map(|(id, held)| (*id, Use { held: *held, ..Use::default() }));
            memory.record(*at, *free, uses.collect());
        }
        let last = samples.last().unwrap();
        let badness = |job: usize| {
            let process = last.held.get(&id(job))? / scenario.jobs[job].processes;
            Some((memory.score(id(job), process) + process * 1000 / SIZE, job))
        };
        if seed.is_multiple_of(2) && scenario.person.is_none() {
            let killed = (0..scenario.jobs.len()).filter_map(badness).max().unwrap();
            assert_eq!(killed.1, scenario.bounded, "seed {seed}");
        }
        // While a job holds enough to matter, the person's process is not the first.
        let held: u64 = last.held.values().sum();
        if held > SIZE / 16 {
            let worst = (0..scenario.jobs.len()).filter_map(badness).max().unwrap().0;
            assert!(
                worst > last.outside.min(SIZE.saturating_sub(held)) * 1000 / SIZE,
                "seed {seed}"
            );
        }
        for job in (0..scenario.bounded).filter(|it| scenario.fits(*it, &samples)) {
            let verdict = memory.on_kill(id(job), 0);
            assert!(!verdict.is_own(), "seed {seed}: job {job}: {}", verdict.text);
        }
    }
}

#[test]
fn only_a_job_whose_end_helps_is_stopped() {
    let check = |name, rows: &[&[u64]], expected: Option<(usize, Blame)>| {
        let ledger = ledger(rows);
        let victim = ledger.victim(MINIMUM).map(|it| (it, ledger.blame(it)));
        assert_eq!(victim, expected.map(|(job, blame)| (id(job), blame)), "{name}");
    };
    check("alone", &[&[0], &[0, 1000]], Some((0, Blame::Own(1000 * G))));
    check("it still fits", &[&[0], &[0, 999]], None);
    check("a person fills the disk", &[&[0], &[0, 1], &[998, 2]], None);
    check("the disk was nearly full", &[&[990], &[990, 10]], Some((0, Blame::Cause(10 * G))));
    check(
        "a large job is idle",
        &[&[0], &[0, 700], &[0, 700, 300]],
        Some((1, Blame::Own(300 * G))),
    );
    check("it holds too little to matter", &[&[0], &[0, 999], &[0, 999, 1]], None);
    check("it left little", &[&[0], &[0, 800], &[0, 800, 200]], Some((1, Blame::Cause(200 * G))));
    check("the worker has restarted", &[&[0, 1000]], None);
    let rotation: &[&[u64]] = &[&[850], &[850, 14, 60], &[850, 28, 110], &[850, 14, 121]];
    check("the next save would not fit", rotation, Some((1, Blame::Own(121 * G))));
}

/// The promise: of two jobs that grow steadily, the clearly faster one is the cause, whatever their ages and sizes.
#[test]
fn jobs_are_compared_over_the_same_period() {
    for seed in 0..SEEDS {
        let (rng, mut ledger) = (&mut StdRng::seed_from_u64(seed), Ledger::default());
        let (end, fast) = (rng.random_range(200..2000), rng.random_range(0..2));
        let starts = [1, end - rng.random_range(8..100)];
        let slow = rng.random_range(G / 20..G / 10);
        let rates =
            [0, 1].map(|job| if job == fast { slow * rng.random_range(2..5) } else { slow });
        for second in 0..=end {
            let held =
                |job: usize| Some((id(job), rates[job] * u64::checked_sub(second, starts[job])?));
            ledger.record(sample(second, 0, (0..2).filter_map(held).collect()));
        }
        assert_eq!(ledger.cause(), Some(id(fast)), "seed {seed}");
    }
}

/// The promise: the end of the cause does not pass the blame to a job that has not grown since.
#[test]
fn a_cause_that_has_ended_keeps_the_blame_while_the_disk_is_low() {
    let mut ledger = Ledger::default();
    for second in 0..=1000 {
        let old = (id(0), second.min(900) * G);
        let new = (901..=910).contains(&second).then(|| (id(1), (second - 900) * 10 * G - G / 8));
        let left = if second > 910 { 100 * G - G / 8 } else { 0 };
        let held = BTreeMap::from_iter([old].into_iter().chain(new));
        let free = SIZE - left - held.values().sum::<u64>();
        ledger.record(Sample { free, is_low_disk: free < MINIMUM, ..sample(second, 0, held) });
        if second >= 910 {
            assert_eq!(ledger.victim(MINIMUM), (second == 910).then_some(id(1)), "at {second}");
            assert!(matches!(ledger.blame(id(0)), Blame::Job(..)), "at {second}");
            assert!(!ledger.has_filled(id(0), |_| false), "at {second}");
        }
    }
    let held = BTreeMap::from([(id(0), 900 * G + G / 4)]);
    ledger.record(Sample { free: 0, is_low_disk: true, ..sample(1001, 0, held) });
    assert_eq!(ledger.victim(MINIMUM), Some(id(0)));
}

#[test]
fn only_a_job_that_outgrew_the_use_outside_has_filled_the_disk() {
    let has_filled = |rows: &[&[u64]], is_same_user: bool| {
        let ledger = ledger(rows);
        [0, 1].map(|job| ledger.has_filled(id(job), |_| is_same_user))
    };
    let two: &[&[u64]] = &[&[900], &[900, 60, 39]];
    assert_eq!([has_filled(two, false), has_filled(two, true)], [[true, false], [true, true]]);
    let idle: &[&[u64]] = &[&[0], &[0, 700], &[0, 700, 1], &[0, 700, 1], &[0, 700, 300]];
    assert_eq!(has_filled(idle, true), [false, true]);
    // A download has ended long before the job's second save.
    let before: [&[u64]; 2] = [&[0], &[0, 200]];
    let rows = [&before[..], &[&[770, 200][..]; 20], &[&[770, 230]]].concat();
    assert_eq!((ledger(&rows).cause(), has_filled(&rows, true)), (Some(id(0)), [false; 2]));
}

#[test]
fn a_job_within_its_request_is_not_the_cause() {
    let mut memory = machine(100 * G);
    memory.record(BootTime(0), 90 * G, BTreeMap::new());
    let uses = [(80, 85), (8, 1)].map(|(held, request)| Use {
        held: held * G,
        request: request * G,
        kills: 0,
    });
    memory.record(BootTime(1000), 2 * G, (0..).map(id).zip(uses).collect());
    assert!(memory.score(id(0), 80 * G) + 800 < memory.score(id(1), G));
    assert_eq!(memory.measured().outside, Bytes(6 * G));
    assert_eq!(memory.measured().excess, [(id(1), Bytes(7 * G))].into());
    assert!(memory.take_victim().is_none(), "the kernel decides when");
}

#[test]
fn under_a_lowered_limit_the_cause_goes_first_also_when_kills_hide_its_growth() {
    let mut memory = machine(100 * G);
    memory.lowered = Some(50 * G);
    // The large job is one process, and the other has many small ones.
    let mut first_killed = |second: u64, grower: u64, kills| {
        let uses = [(40, kills), (grower, 0)].map(|(held, kills)| Use {
            held: held * G,
            request: 0,
            kills,
        });
        memory.record(
            BootTime(second * 1000),
            (10 - grower) * G,
            (0..).map(id).zip(uses).collect(),
        );
        usize::from(memory.score(id(1), 0) > memory.score(id(0), 40 * G) + 800)
    };
    first_killed(0, 0, 0);
    assert_eq!([first_killed(1, 3, 0), first_killed(2, 6, 1), first_killed(20, 9, 1)], [1, 0, 1]);
}

#[test]
fn unified_memory_stops_one_job_at_a_time() {
    let mut memory = machine(100 * G);
    let mut victim = |second: u64, used: [u64; 2]| {
        memory.cuda = (0..).map(id).zip(used.map(|it| (it * G, 0))).collect();
        let uses = (0..2).map(|it| (id(it), Use::default())).collect();
        memory.record(BootTime(second * 1000), (99 - used[0] - used[1]) * G, uses);
        memory.take_victim().map(|(attempt, _)| attempt)
    };
    assert_eq!([victim(0, [60, 0]), victim(1, [60, 30])], [None, None]);
    assert_eq!([victim(2, [60, 37]), victim(9, [60, 37])], [Some(id(1)), None]);
}

#[test]
fn jobs_of_one_account_share_a_home() {
    let mut owners = Owners::default();
    // Each file is its inode, its size and whether it is new.
    let mut survey = |wrote: [u64; 2], lost, files: &[(u64, u64, bool)]| {
        let writers = (0..).map(id).zip(wrote.map(|wrote| Writer { wrote, ..Writer::default() }));
        let file = |&(inode, size, is_new): &(u64, u64, bool)| {
            ((inode, Duration::ZERO), File { size, is_new, ..File::default() })
        };
        let held = owners.update(&writers.collect(), &files.iter().map(file).collect(), lost);
        Vec::from_iter(held.into_values())
    };
    assert_eq!(survey([50, 20], 70, &[(1, 50, true), (2, 20, true)]), [50, 20]);
    assert_eq!(survey([100, 90], 70, &[(3, 50, true), (2, 90, false)]), [50, 90], "a rotation");
    let known = [(3, 50, false), (2, 90, false)];
    assert_eq!(survey([100, 91], 800, &[known[0], known[1], (4, 800, true)]), [50, 90], "a person");
    assert_eq!(survey([105, 91], 5, &[known[0], known[1], (5, G, false)]), [55, 90], "an old log");
}

#[test]
fn a_large_disk_is_listed_early() {
    for (size, warning) in [(4000 * G, 100 * G), (200 * G, 20 * G)] {
        let space = Space { used: Amount { bytes: size, inodes: 0 }, ..Space::default() };
        assert_eq!(space.warning(), Amount { bytes: warning, inodes: 0 });
    }
}

#[test]
fn only_a_job_that_still_writes_more_than_the_outside_is_adding() {
    let is_adding = |rows: &[&[u64]]| ledger(rows).is_adding(id(0));
    assert!(is_adding(&[&[10, 0], &[10, 1], &[10, 2], &[10, 3], &[10, 4]]));
    assert!(!is_adding(&[&[10, 0], &[10, 4], &[10, 4], &[10, 4], &[10, 4], &[10, 4]]));
    assert!(!is_adding(&[&[10, 0], &[20, 1], &[30, 2], &[40, 3], &[50, 4]]));
}
