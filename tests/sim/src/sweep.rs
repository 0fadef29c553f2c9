//! Fails each storage call of a fixed scenario once, in every way that the call can fail.
//!
//! A first run lists the calls. Each case then runs in its own process, identically up to the failing call. The affected
//! controller must either continue, or exit and restart without help. It may refuse to start, with a one-line error, only if a
//! failed sync lost data. The other controllers and all acknowledged writes must be unaffected.

use std::{
    collections::BTreeMap,
    process::{Command, ExitCode},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Instant,
};

use clap::{Args, ValueEnum};

use crate::planted::PlantedBug;

/// Id of the controller whose storage calls fail.
pub const SWEPT_NODE: u64 = 1;

/// The way in which a storage call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Failure {
    Error,
    NoSpace,
    /// The call transfers half of the bytes and returns that count.
    Short,
    /// Half of the bytes are written, then the power is cut.
    Torn,
    SyncFails,
    /// The power is cut just before the call.
    CrashBefore,
    /// The power is cut just after the call.
    CrashAfter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Open,
    Read,
    Write,
    Sync,
    /// A rename, unlink or symlink.
    Change,
}

/// One storage call of controller 1 and its failure. Without a failure, the run only lists the calls.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub call: u64,
    pub harm: Option<Failure>,
}

#[derive(Args)]
pub struct Sweep {
    /// Number of the last call to fail
    #[arg(long, default_value_t = 500)]
    calls: usize,
    /// Number of controllers
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=5))]
    members: u64,
    /// Number of the first call to fail, to resume an interrupted sweep
    #[arg(long, default_value_t = 1)]
    from: usize,
    /// Fail only every Nth call
    #[arg(long, default_value_t = 1)]
    every: usize,
    /// Use only these failure modes
    #[arg(long)]
    harm: Vec<Failure>,
    #[arg(long)]
    plant: Option<PlantedBug>,
    /// Stop at the first violation
    #[arg(long)]
    until_failure: bool,
}

impl Operation {
    pub fn letter(self) -> char {
        match self {
            Operation::Open => 'o',
            Operation::Read => 'r',
            Operation::Write => 'w',
            Operation::Sync => 's',
            Operation::Change => 'c',
        }
    }
}

impl Failure {
    pub fn name(self) -> String {
        let value = self.to_possible_value().expect("clap skips no variant");
        value.get_name().to_owned()
    }

    fn applies_to(self, operation: char) -> bool {
        match self {
            Failure::Error => operation != 's',
            Failure::CrashBefore | Failure::CrashAfter => true,
            Failure::NoSpace => "owc".contains(operation),
            Failure::Short => "rw".contains(operation),
            Failure::Torn => operation == 'w',
            Failure::SyncFails => operation == 's',
        }
    }
}

impl Sweep {
    pub fn run(&self) -> ExitCode {
        let began = Instant::now();
        let listed = self.run_case(0, None);
        let Some((_, calls)) = listed.split_once(" calls ") else {
            println!("the scenario fails without any fault: {listed}");
            return ExitCode::FAILURE;
        };
        let calls: Vec<char> = calls.chars().take_while(|it| it.is_alphabetic()).collect();
        let mut cases = Vec::new();
        let chosen = calls.iter().enumerate().take(self.calls).skip(self.from.saturating_sub(1));
        let chosen = chosen.step_by(self.every);
        let count = chosen.len();
        for (number, operation) in chosen {
            let wanted = |harm: &&Failure| self.harm.is_empty() || self.harm.contains(harm);
            let applicable =
                Failure::value_variants().iter().filter(|harm| harm.applies_to(*operation));
            let applicable = applicable.filter(wanted);
            cases.extend(applicable.map(|harm| (number as u64 + 1, *harm)));
        }
        let next = AtomicUsize::new(0);
        let totals: Mutex<BTreeMap<(String, String), u64>> = Mutex::default();
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    loop {
                        let number = next.fetch_add(1, Ordering::SeqCst);
                        let Some((call, harm)) = cases.get(number) else { break };
                        if number > 0 && number.is_multiple_of(100) {
                            eprintln!("{number} of {} cases: at call {call}", cases.len());
                        }
                        let line = self.run_case(*call, Some(*harm));
                        let outcome =
                            line.rsplit_once(" : ok, ").map_or("violation", |(_, outcome)| outcome);
                        if outcome == "violation" {
                            println!("call {call} {}: {line}", harm.name());
                            if self.until_failure {
                                next.store(cases.len(), Ordering::SeqCst);
                            }
                        }
                        let mut totals = totals.lock().unwrap_or_else(PoisonError::into_inner);
                        *totals.entry((harm.name(), outcome.to_owned())).or_default() += 1;
                    }
                });
            }
        });
        let totals = totals.into_inner().unwrap_or_else(PoisonError::into_inner);
        for ((harm, outcome), count) in &totals {
            println!("{harm:>12} {count:>5} {outcome}");
        }
        let done: u64 = totals.values().sum();
        let violations =
            totals.iter().filter(|it| it.0.1 == "violation").map(|it| it.1).sum::<u64>();
        println!(
            "{count} of {} calls, {done} cases, {violations} violations in {:.0} s",
            calls.len(),
            began.elapsed().as_secs_f64()
        );
        match violations {
            0 => ExitCode::SUCCESS,
            _ => ExitCode::FAILURE,
        }
    }

    /// Runs a case in a child process and returns its result line.
    fn run_case(&self, call: u64, harm: Option<Failure>) -> String {
        let program = std::env::current_exe().expect("cannot find this executable");
        let mut command = Command::new(program);
        command.args(["sweep-case", &call.to_string(), "--members", &self.members.to_string()]);
        if let Some(harm) = harm {
            command.args(["--harm", &harm.name()]);
        }
        if let Some(plant) = self.plant {
            command.args(["--plant", &plant.name()]);
        }
        match command.output() {
            Ok(output) if output.stdout.is_empty() => {
                format!("the process exited with {}", output.status)
            }
            Ok(output) => String::from_utf8_lossy(&output.stdout).trim().to_owned(),
            Err(error) => format!("cannot start the process: {error}"),
        }
    }
}
