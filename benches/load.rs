//! Times each step of loading a large state and of transferring it as a snapshot. It runs without a cluster, to isolate the
//! steps.

mod common;

use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use clap::Parser;
use common::{
    Harness,
    fill::{self, Jobs},
    latency::ms,
    table,
};
use drigs_controller::{
    blocking::BlockingExecutor,
    store::{
        Applied, DataDir, Position, Snapshot, StateDb,
        chunk::{ChunkReader, ChunkWriter},
    },
};
use drigs_core::level::FEATURE_LEVEL;
use rustix::time::{ClockId, clock_gettime};
use test_lab::member::Memory;

/// Fill a store with jobs, then load, copy and install it
#[derive(Parser, Debug)]
struct Options {
    #[command(flatten)]
    harness: Harness,
    /// Number of queued jobs [default: 1000000; 200 in a test]
    #[arg(long)]
    queued: Option<u64>,
    /// Number of finished jobs [default: 1000000; 200 in a test]
    #[arg(long)]
    finished: Option<u64>,
    /// Feature level, which determines the row format [default: the highest]
    #[arg(long, default_value_t = FEATURE_LEVEL)]
    level: u32,
    /// Keep the filled store in this directory and reuse it; a run that reuses it also reports memory use
    #[arg(long)]
    keep: Option<PathBuf>,
}

fn main() -> ExitCode {
    common::run(load(Options::parse()))
}

async fn load(options: Options) -> anyhow::Result<()> {
    let harness = &options.harness;
    table::print_machine(harness.dir())?;
    let queued = options.queued.unwrap_or(harness.pick(1_000_000, 200));
    let finished = options.finished.unwrap_or(harness.pick(1_000_000, 200));
    let scratch = harness.dir().join(format!("load-{}", std::process::id()));
    let filled = options.keep.clone().unwrap_or_else(|| scratch.join("filled"));
    fs::create_dir_all(&scratch)?;
    let jobs = Jobs { finished, queued, level: options.level };
    let filled_now = !filled.exists();
    let ready = if filled_now { fill(&filled, jobs) } else { Ok(()) };
    let measured = ready.and_then(|()| measure(&filled, &scratch, queued, filled_now));
    fs::remove_dir_all(&scratch)?;
    measured
}

fn measure(filled: &Path, scratch: &Path, queued: u64, filled_now: bool) -> anyhow::Result<()> {
    let file = fs::canonicalize(filled.join("state.db"))?;
    let size = fs::metadata(&file)?.len() as f64 / f64::from(1 << 20);
    println!("the state is {size:.0} MiB on the disk");

    let before = memory()?;
    let dir = Arc::new(DataDir::open(filled, 1)?);
    let began = Stopwatch::now();
    let (db, loaded, deferred_check) =
        StateDb::open_and_check_later(&dir, &BlockingExecutor::Threads, 0)?;
    println!("loaded after a crash in {}", began.took());
    let grown = memory()?.rss - before.rss;
    let known = loaded.state.jobs.len();
    let each = grown * f64::from(1 << 20) / known as f64;
    // Memory freed after filling the store is reused, which would hide the growth.
    if !filled_now {
        println!("{known} jobs in memory: {grown:.0} MiB, {each:.0} bytes each, with all keys");
    }
    ensure!(known as u64 == queued, "expected {queued} jobs in memory, found {known}");

    let began = Stopwatch::now();
    deferred_check
        .context("expected a deferred integrity check after an unclean shutdown")?
        .run()?;
    println!("deferred integrity check took {}", began.took());

    let began = Stopwatch::now();
    let copy = scratch.join("copy.db");
    db.snapshots().take()?.write_to(&copy)?;
    println!("snapshot copied in {}", began.took());
    let began = Stopwatch::now();
    let (mut cutter, received) = (ChunkReader::open(&copy)?, scratch.join("received.db"));
    let mut joiner = ChunkWriter::create(&received)?;
    let mut sent = 0;
    while let Some(piece) = cutter.next_chunk()? {
        sent += piece.len();
        joiner.add(&piece)?;
    }
    let (length, hash) = cutter.end();
    joiner.finish(length, &hash)?;
    let mib = sent as f64 / f64::from(1 << 20);
    println!("split into chunks and reassembled in {}; {mib:.0} MiB to transfer", began.took());

    let dir = DataDir::open(&scratch.join("other"), 2)?;
    let (mut other, _) = StateDb::open(&dir, &BlockingExecutor::Threads)?;
    let began = Stopwatch::now();
    let target = scratch.join("other/incoming-0.db");
    Snapshot::received(received)?.write_to(&target)?;
    let installed = other.install(&target, None)?;
    println!("checked and installed in {}", began.took());
    ensure!(installed.state == loaded.state, "the installed state differs from the original");
    ensure!(
        installed.applied == loaded.applied,
        "the installed log position differs from the original"
    );
    Ok(())
}

fn fill(path: &Path, jobs: Jobs) -> anyhow::Result<()> {
    let began = Stopwatch::now();
    let dir = DataDir::open(path, 1)?;
    let (mut db, loaded) = StateDb::open(&dir, &BlockingExecutor::Threads)?;
    let mut state = loaded.state;
    let applied = Applied { position: Some(Position { term: 1, index: 1 }), ..Applied::default() };
    fill::fill(&mut db, &mut state, &applied, jobs)?;
    let Jobs { finished, queued, level: _ } = jobs;
    println!("{finished} finished and {queued} queued jobs written in {}", began.took());
    let log = fs::metadata(path.join("state-1.db-wal"))?.len() >> 20;
    println!("the write-ahead log of the state grew to {log} MiB");
    // Checkpoint the write-ahead log, as in a store with few recent writes.
    db.close()?;
    Ok(())
}

/// Measures elapsed time and this process's CPU time.
struct Stopwatch(Instant, Duration);

impl Stopwatch {
    fn now() -> Self {
        Stopwatch(Instant::now(), Self::cpu())
    }

    fn took(&self) -> String {
        format!("{} ms ({} ms of CPU)", ms(self.0.elapsed()), ms(Self::cpu() - self.1))
    }

    fn cpu() -> Duration {
        let time = clock_gettime(ClockId::ProcessCPUTime);
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    }
}

fn memory() -> anyhow::Result<Memory> {
    Memory::read(std::process::id())
}
