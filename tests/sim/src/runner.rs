//! Runs seeds: one in this process, or many in processes of their own.

use std::{
    collections::BTreeMap,
    io::Write as _,
    path::PathBuf,
    process::{Command, ExitCode},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use rustix::time::{ClockId, clock_gettime};

use crate::clocks;
use crate::interposed;
use crate::nemesis;
use crate::planted::PlantedBug;
use crate::roles;
use crate::sweep::Case;
use crate::world::World;

#[derive(Clone, Copy, ValueEnum)]
pub enum Scenario {
    /// Fixed members under disk, network and process faults
    Faults,
    /// The autopilot, with machines that join, fail and leave
    Roles,
    /// One to three members under wrong clocks, long shutdowns and late copies of writes
    Clocks,
}

impl Scenario {
    /// Returns the arguments that run one seed.
    fn arguments(self, seed: u64) -> String {
        match self {
            Scenario::Faults => format!("run {seed}"),
            Scenario::Roles => format!("run {seed} --scenario roles"),
            Scenario::Clocks => format!("run {seed} --scenario clocks"),
        }
    }
}

/// Runs one seed, prints a one-line result and exits.
pub fn run(scenario: Scenario, seed: u64, plant: Option<PlantedBug>, verbose: bool) -> ExitCode {
    show_logs(verbose);
    start_watchdog(format!("seed {seed}"));
    let root = root();
    let mut world = match scenario {
        Scenario::Faults => World::new(seed, plant, verbose, &root),
        Scenario::Roles => World::for_roles(seed, plant, verbose, &root),
        Scenario::Clocks => World::for_clocks(seed, plant, verbose, &root),
    };
    let outcome = match scenario {
        Scenario::Faults => world.run(nemesis::inject_faults),
        Scenario::Roles => world.run(roles::inject_faults),
        Scenario::Clocks => clocks::run(&mut world),
    };
    let mut event_counts = world.journal.event_counts();
    event_counts.extend(world.network.event_counts());
    event_counts.extend(interposed::with_disks(|disks| std::mem::take(&mut disks.event_counts)));
    let hash = world.journal.hash();
    let (now, sent) = (world.now / 1_000_000, world.network.sent());
    let event_counts: Vec<String> =
        event_counts.iter().map(|(event, count)| format!("{event}={count}")).collect();
    let verdict = match &outcome {
        Ok(()) => String::from("ok"),
        Err(reason) => format!("FAILED {}", reason.replace('\n', " ")),
    };
    println!(
        "seed {seed} trace {hash} seconds {now} units {sent} events {} : {verdict}",
        event_counts.join(",")
    );
    let _ = std::io::stdout().flush();
    let _ = std::fs::remove_dir_all(&root);
    // Exit at once: the simulation needs no teardown.
    std::process::exit(i32::from(outcome.is_err()))
}

/// Runs one sweep case, prints a one-line result and exits.
pub fn sweep_case(case: Case, members: u64, plant: Option<PlantedBug>, verbose: bool) -> ExitCode {
    show_logs(verbose);
    start_watchdog(format!("call {}", case.call));
    let root = root();
    let mut world = World::for_sweep(case, members, plant, verbose, &root);
    let outcome = world.run_sweep();
    let verdict = match &outcome {
        Ok(end) => format!("ok, {end}"),
        Err(reason) => format!("FAILED {}", reason.replace('\n', " ")),
    };
    let calls = interposed::with_disks(|disks| disks.calls().to_owned());
    println!("trace {} calls {calls} : {verdict}", world.journal.hash());
    let _ = std::io::stdout().flush();
    let _ = std::fs::remove_dir_all(&root);
    std::process::exit(i32::from(outcome.is_err()))
}

/// CPU time limit for one run. It catches livelocks, in which simulated time stops advancing, and does not depend on the machine's load.
const MAX_CPU_TIME: Duration = Duration::from_secs(120);
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(30);
/// A run that uses less CPU time than this in a [`WATCHDOG_INTERVAL`] is blocked.
const MIN_PROGRESS: Duration = Duration::from_millis(1);

fn start_watchdog(name: String) {
    thread::spawn(move || {
        let mut before = Duration::ZERO;
        let cause = loop {
            thread::sleep(WATCHDOG_INTERVAL);
            let used = clock_gettime(ClockId::ProcessCPUTime);
            let used = Duration::try_from(used).expect("CPU time is not negative");
            if used >= MAX_CPU_TIME {
                break "livelock";
            }
            if used - std::mem::replace(&mut before, used) < MIN_PROGRESS {
                break "deadlock";
            }
        };
        println!("{name} : FAILED timed out, probably in a {cause}");
        std::process::exit(2);
    });
}

fn root() -> PathBuf {
    std::env::temp_dir().join(format!("drigs-simulation-{}", std::process::id()))
}

fn show_logs(verbose: bool) {
    if verbose && std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .without_time()
            .with_ansi(false)
            .with_writer(std::io::stdout)
            .init();
    }
}

/// A range of seeds.
pub struct SeedRange {
    pub scenario: Scenario,
    pub first: u64,
    pub last: u64,
    pub plant: Option<PlantedBug>,
    pub parallel: usize,
    pub twice: bool,
    pub until_failure: bool,
}

/// Runs seeds against each planted bug until one detects it.
pub fn find_planted_bugs(seeds: u64, only: &[PlantedBug]) -> ExitCode {
    let plants = if only.is_empty() { PlantedBug::value_variants() } else { only };
    let found = plants.iter().filter(|plant| is_found(**plant, seeds)).count();
    println!("{found} of {} planted bugs found", plants.len());
    match found == plants.len() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}

fn is_found(plant: PlantedBug, seeds: u64) -> bool {
    let range = SeedRange {
        scenario: if plant.needs_clock_faults() { Scenario::Clocks } else { Scenario::Faults },
        first: 1,
        last: seeds,
        plant: Some(plant),
        parallel: 1,
        twice: false,
        until_failure: true,
    };
    let name = plant.name();
    for seed in 1..=seeds {
        let line = range.check(seed);
        if !line.ends_with(" : ok") {
            let reason = line.rsplit_once(" : ").map_or(line.as_str(), |(_, reason)| reason);
            println!("{name} found by seed {seed}: {reason}");
            return true;
        }
    }
    println!("{name} NOT FOUND in {seeds} seeds");
    false
}

#[derive(Default)]
struct Totals {
    done: u64,
    seconds: u64,
    event_counts: BTreeMap<String, u64>,
    failed: BTreeMap<u64, String>,
}

impl SeedRange {
    pub fn run(&self) -> ExitCode {
        let (next, stop) = (AtomicU64::new(self.first), AtomicBool::new(false));
        let totals = Mutex::new(Totals::default());
        let began = Instant::now();
        thread::scope(|scope| {
            for _ in 0..self.parallel.max(1) {
                scope.spawn(|| {
                    while !stop.load(Ordering::SeqCst) {
                        let seed = next.fetch_add(1, Ordering::SeqCst);
                        if seed > self.last {
                            return;
                        }
                        let line = self.check(seed);
                        let mut totals = totals.lock().unwrap_or_else(PoisonError::into_inner);
                        if !totals.record(seed, &line) && self.until_failure {
                            stop.store(true, Ordering::SeqCst);
                        }
                    }
                });
            }
        });
        let totals = totals.into_inner().unwrap_or_else(PoisonError::into_inner);
        totals.print(self.scenario, began.elapsed().as_secs_f64())
    }

    /// Runs a seed in a child process, twice if requested, and returns its result line.
    fn check(&self, seed: u64) -> String {
        let line = self.run_once(seed);
        if self.twice {
            let again = self.run_once(seed);
            if again != line {
                return format!("{line}\nseed {seed} : FAILED the second run differs:\n{again}");
            }
        }
        line
    }

    fn run_once(&self, seed: u64) -> String {
        let program = std::env::current_exe().expect("cannot find this executable");
        let mut command = Command::new(program);
        command.args(self.scenario.arguments(seed).split(' '));
        if let Some(plant) = self.plant {
            command.args(["--plant", &plant.name()]);
        }
        match command.output() {
            Ok(output) => {
                let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
                match text.contains(" : ") {
                    true => text,
                    false => format!(
                        "{text} seed {seed} : FAILED the process exited with {}: {}",
                        output.status,
                        String::from_utf8_lossy(&output.stderr).trim()
                    ),
                }
            }
            Err(error) => format!("seed {seed} : FAILED cannot start the process: {error}"),
        }
    }
}

impl Totals {
    fn record(&mut self, seed: u64, line: &str) -> bool {
        self.done += 1;
        let mut words = line.split(' ');
        if words.by_ref().any(|word| word == "seconds") {
            self.seconds += words.next().and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
        }
        if let Some((_, rest)) = line.split_once(" events ") {
            let event_counts = rest.split(" : ").next().unwrap_or_default();
            for (event, count) in event_counts.split(',').filter_map(|part| part.split_once('=')) {
                *self.event_counts.entry(event.to_owned()).or_default() +=
                    count.parse::<u64>().unwrap_or(0);
            }
        }
        let passed = line.ends_with(" : ok");
        if !passed {
            println!("{line}");
            self.failed.insert(seed, line.to_owned());
        }
        passed
    }

    fn print(&self, scenario: Scenario, elapsed: f64) -> ExitCode {
        println!("events: {:#?}", self.event_counts);
        println!(
            "{} seeds, {} failed, {} simulated seconds in {elapsed:.1} s: {:.0} seeds per minute",
            self.done,
            self.failed.len(),
            self.seconds,
            self.done as f64 * 60.0 / elapsed
        );
        if let Some(seed) = self.failed.keys().next() {
            println!("first failure: simulation {} --story", scenario.arguments(*seed));
        }
        match self.failed.is_empty() {
            true => ExitCode::SUCCESS,
            false => ExitCode::FAILURE,
        }
    }
}
