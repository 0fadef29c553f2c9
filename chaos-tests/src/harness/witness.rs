//! The program that test jobs run. It logs its start, heartbeats and exit to a file that DRIGS does not know about.

use std::{
    env,
    ffi::OsString,
    fs::{self, File, OpenOptions},
    io::Write as _,
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use clap::Parser;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use super::journal::RunStart;
use crate::history::{Micros, WitnessEvent, WitnessRecord};

#[derive(Parser, Clone, Debug)]
#[command(name = "chaos witness", about = "Internal: the program that test jobs run")]
pub struct Args {
    /// The run's directory
    #[arg(long)]
    pub dir: PathBuf,
    /// Start of the run, in microseconds on the monotonic clock
    #[arg(long)]
    pub began: Micros,
    /// Run time in milliseconds
    #[arg(long)]
    pub life: u64,
    /// Exit code
    #[arg(long, default_value_t = 0)]
    pub code: i32,
    /// Run as part of a gang, using the worker's number as the rank
    #[arg(long)]
    pub gang: bool,
    /// Print a line at each heartbeat, and ignore SIGTERM
    #[arg(long)]
    pub movable_probe: bool,
}

/// Run time, exit code and layout of a test job.
#[derive(Clone, Copy, Debug, Default)]
pub struct Behavior {
    pub millis: u64,
    pub code: i32,
    pub gang: bool,
    pub is_movable_probe: bool,
}

const HEARTBEAT: Duration = Duration::from_millis(100);
/// Jobs with a GPU log heartbeats more often, so that short overlaps on one GPU are visible.
const GPU_HEARTBEAT: Duration = Duration::from_millis(20);
/// Dozens of movable probes run at once. One that wakes from a pause is overdue, and logs a heartbeat at once.
const PROBE_HEARTBEAT: Duration = Duration::from_millis(400);

/// Returns the command line of a test job.
pub fn command(program: &Path, dir: &Path, began: RunStart, behavior: Behavior) -> Vec<String> {
    let flags = [("--began", began.0.to_string()), ("--life", behavior.millis.to_string())];
    let mut words = vec![program.display().to_string(), String::from("witness")];
    words.extend([String::from("--dir"), dir.display().to_string()]);
    words.extend(flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
    if behavior.code != 0 {
        words.extend([String::from("--code"), behavior.code.to_string()]);
    }
    if behavior.gang {
        words.push(String::from("--gang"));
    }
    if behavior.is_movable_probe {
        words.push(String::from("--movable-probe"));
    }
    words
}

/// # Errors
/// Fails if the job's environment is incomplete or `witness.jsonl` cannot be written.
pub fn run(words: impl Iterator<Item = OsString>) -> anyhow::Result<ExitCode> {
    let args = Args::parse_from(words);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run_job(args))
}

async fn run_job(args: Args) -> anyhow::Result<ExitCode> {
    // Install the handler before logging the start, so that every later SIGTERM is logged.
    let mut terminated = signal(SignalKind::terminate())?;
    let witness = Witness::new(&args)?;
    let end = Instant::now() + Duration::from_millis(args.life);
    witness.log(WitnessEvent::Start)?;
    let _held = witness.lock_gpus(&args.dir)?;
    let beat = match witness.template.gpus.is_empty() {
        true if args.movable_probe => PROBE_HEARTBEAT,
        true => HEARTBEAT,
        false => GPU_HEARTBEAT,
    };
    loop {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            witness.log(WitnessEvent::Stop { code: args.code })?;
            return Ok(ExitCode::from(u8::try_from(args.code)?));
        }
        tokio::select! {
            _ = terminated.recv(), if !args.movable_probe => {
                let signal = Signal::TERM.as_raw();
                witness.log(WitnessEvent::Signalled { signal })?;
                return Ok(ExitCode::from(128 + u8::try_from(signal)?));
            }
            () = tokio::time::sleep(beat.min(left)) => witness.log(WitnessEvent::Beat)?,
        }
        if args.movable_probe {
            // The output is closed if the shim was killed.
            let _ = writeln!(std::io::stdout(), "beat");
        }
    }
}

struct Witness {
    began: RunStart,
    file: File,
    /// The fields that all records of this process share.
    template: WitnessRecord,
}

impl Witness {
    fn new(args: &Args) -> anyhow::Result<Witness> {
        let path = args.dir.join("witness.jsonl");
        let file = OpenOptions::new().append(true).create(true).open(&path);
        let file = file.with_context(|| format!("cannot write {}", path.display()))?;
        let gpus =
            variable("NVIDIA_VISIBLE_DEVICES").filter(|gpus| gpus != "void").unwrap_or_default();
        let gpus = gpus.split(',').filter(|gpu| !gpu.is_empty()).map(str::to_owned).collect();
        let worker = variable("DRIGS_WORKER_ID").context("DRIGS_WORKER_ID is not set")?;
        let of_worker = worker.trim_start_matches(|c: char| !c.is_ascii_digit());
        let rank = if args.gang {
            of_worker.parse().context("DRIGS_WORKER_ID has no number")?
        } else {
            0
        };
        let template = WitnessRecord {
            at: 0,
            job: number("DRIGS_JOB_ID")?,
            task: number("DRIGS_TASK_ID")?,
            attempt: number("DRIGS_ATTEMPT")?,
            rank,
            worker,
            pid: std::process::id(),
            gpus,
            says: WitnessEvent::Start,
        };
        Ok(Witness { began: RunStart(args.began), file, template })
    }

    /// Logs an event with a single append, so that lines from concurrent jobs never interleave.
    fn log(&self, says: WitnessEvent) -> anyhow::Result<()> {
        let record = WitnessRecord { at: self.began.elapsed(), says, ..self.template.clone() };
        let mut line = serde_json::to_vec(&record)?;
        line.push(b'\n');
        (&self.file).write_all(&line).context("cannot write witness.jsonl")
    }

    /// Locks one file per GPU until this process exits. A file that is already locked proves that the GPU has two owners.
    fn lock_gpus(&self, dir: &Path) -> anyhow::Result<Vec<File>> {
        let mut held = Vec::new();
        for gpu in &self.template.gpus {
            let path = dir.join("gpus").join(format!("{}.{gpu}.lock", self.template.worker));
            let open =
                OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
            let mut lock = open.with_context(|| format!("cannot open {}", path.display()))?;
            if lock.try_lock().is_err() {
                let by = fs::read_to_string(&path).unwrap_or_default();
                self.log(WitnessEvent::GpuTaken { gpu: gpu.clone(), by })?;
                continue;
            }
            let WitnessRecord { job, task, attempt, pid, .. } = &self.template;
            lock.set_len(0)?;
            lock.write_all(format!("{job}.{task}.{attempt} pid {pid}").as_bytes())?;
            held.push(lock);
        }
        Ok(held)
    }
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok()
}

fn number(name: &str) -> anyhow::Result<u64> {
    let text = variable(name).with_context(|| format!("{name} is not set"))?;
    text.parse().with_context(|| format!("{name} is not a number: {text}"))
}
