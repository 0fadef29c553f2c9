//! CPU and memory overhead of a worker with eight GPUs, both idle and running 200 attempts.

mod common;

use std::{fs, path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use common::{
    Harness,
    lab::{self, Lab, LabSize},
    table::{self, ResultTable},
};
use drigs_core::model::{Array, IndexSet, JobSpec};
use drigs_worker::system::{clock::BootTime, process::Stat};
use test_lab::member::Memory;
use test_support::wait::try_wait_until_async;

/// Measure the overhead of an idle and a busy worker
#[derive(Parser, Debug)]
struct Options {
    #[command(flatten)]
    harness: Harness,
    /// Duration of each measurement, in seconds [default: 60; 1 in a test]
    #[arg(long)]
    seconds: Option<u64>,
}

/// Uses the mock NVML library, so that the worker polls its GPUs through the real code path.
const GPUS: [&str; 3] = ["--fake-nvml", "--gpus", "simulated:8xH100"];
const START_DEADLINE: Duration = Duration::from_secs(120);
/// Pause before measuring, to exclude start-up work.
const WARM_UP: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    common::run(measure(Options::parse()))
}

async fn measure(options: Options) -> anyhow::Result<()> {
    let harness = &options.harness;
    table::print_machine(harness.dir())?;
    let attempts: u32 = harness.pick(200, 5);
    let length = Duration::from_secs(options.seconds.unwrap_or(harness.pick(60, 1)));
    let lab = Lab::start_with(harness.dir(), LabSize { workers: 1, cpus: attempts }, &GPUS)?;
    let (agent, dir) = lab.agent()?;
    let worker = Worker { agent, dir };
    let headings = ["", "processes", "CPU, % of a core", "memory (PSS), MiB"];
    let mut results = ResultTable::new(headings);
    worker.observe("idle", length, &mut results).await?;

    let array = Array { indices: IndexSet::from_range(0, attempts - 1), max_running: None };
    let sleepers = JobSpec {
        name: String::from("sleepers"),
        command: ["sleep", "100000"].map(String::from).into(),
        array: Some(Box::new(array)),
        ..JobSpec::default()
    };
    lab::submit(&lab.client()?, sleepers).await?;
    try_wait_until_async("all attempts are running", START_DEADLINE, async || {
        worker.processes()[SHIMS].1.len() == attempts as usize
    })
    .await?;
    worker.observe(&format!("{attempts} running"), length, &mut results).await?;
    results.print("Overhead of a worker with 8 GPUs");
    Ok(())
}

struct Worker {
    agent: u32,
    dir: PathBuf,
}

const SHIMS: usize = 3;

impl Worker {
    /// Returns the worker's pids by role, excluding job processes.
    fn processes(&self) -> [(&'static str, Vec<u32>); SHIMS + 1] {
        let all = Stat::read_all();
        let pids = |predicate: &dyn Fn(&Stat) -> bool| -> Vec<u32> {
            let found = all.iter().filter(|stat| !stat.zombie && predicate(stat));
            found.map(|stat| stat.process.pid.cast_unsigned()).collect()
        };
        let named = |name: &'static str| {
            pids(&move |stat: &Stat| {
                let proc_dir = stat.process.proc_dir();
                fs::read_link(proc_dir.join("cwd")).is_ok_and(|cwd| cwd == self.dir)
                    && fs::read_to_string(proc_dir.join("comm"))
                        .is_ok_and(|it| it.trim_end() == name)
            })
        };
        [
            ("agent", vec![self.agent]),
            ("NVML helper", pids(&|stat| stat.parent == self.agent.cast_signed())),
            ("launcher", named("drigs-launcher")),
            ("shims", named("drigs-shim")),
        ]
    }

    async fn observe(
        &self,
        when: &str,
        length: Duration,
        results: &mut ResultTable,
    ) -> anyhow::Result<()> {
        tokio::time::sleep(WARM_UP).await;
        let processes = self.processes();
        let cpu = |pids: &[u32]| pids.iter().map(|pid| cpu_seconds(*pid)).sum::<f64>();
        let before: Vec<f64> = processes.iter().map(|(_, pids)| cpu(pids)).collect();
        tokio::time::sleep(length).await;
        for ((role, pids), before) in processes.iter().zip(before) {
            let used = 100.0 * (cpu(pids) - before) / length.as_secs_f64();
            let memory: Vec<f64> = pids
                .iter()
                .map(|pid| Ok(Memory::read(*pid)?.pss))
                .collect::<anyhow::Result<_>>()?;
            let cells = [used, memory.iter().sum()].map(|number| format!("{number:.1}"));
            let cells = [pids.len().to_string()].into_iter().chain(cells);
            results.row(&format!("{when}: {role}"), cells);
        }
        Ok(())
    }
}

/// Returns the CPU time that a process has used, or 0 if it has exited.
fn cpu_seconds(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The fields after the name: see proc_pid_stat(5).
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields).split_whitespace();
    let ticks: f64 = fields.skip(11).take(2).filter_map(|field| field.parse::<f64>().ok()).sum();
    let per_second = BootTime(1000).to_ticks();
    ticks / per_second as f64
}
