//! Shared benchmark code: temporary clusters, load generation and result tables.

#![allow(dead_code, reason = "each benchmark is a separate program that uses part of this module")]

pub mod etcd;
pub mod fill;
pub mod http;
pub mod instructions;
pub mod lab;
pub mod latency;
pub mod load;
pub mod namespace;
pub mod nomad;
pub mod peers;
pub mod rest;
pub mod stall;
pub mod table;
pub mod workers;

use std::{
    future::Future,
    path::{Path, PathBuf},
    pin::pin,
    process::ExitCode,
};

use anyhow::{Context as _, bail};
use tokio::signal::unix::{SignalKind, signal};

use self::peers::Peers;

/// Flags that every benchmark has.
#[derive(clap::Args, Debug)]
pub struct Harness {
    /// Set by `cargo bench`; without it, the benchmark runs as a test
    #[arg(long, hide = true)]
    bench: bool,
    /// Use a small input, only to check that the benchmark works
    #[arg(long)]
    test: bool,
    /// Directory for the clusters' data; its disk affects the results
    #[arg(long, default_value = env!("CARGO_TARGET_TMPDIR"))]
    dir: PathBuf,
    /// Skip the comparison with other systems
    #[arg(long)]
    alone: bool,
}

impl Harness {
    /// Returns `full` when measuring and `small` in a test.
    pub fn pick<T>(&self, full: T, small: T) -> T {
        if self.is_measuring() { full } else { small }
    }

    pub fn is_measuring(&self) -> bool {
        self.bench && !self.test
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the systems to measure for comparison. Call this before [`run`]; see [`Peers::find`].
    pub fn peers(&self) -> anyhow::Result<Peers> {
        if self.alone { Ok(Peers::default()) } else { Peers::find() }
    }
}

/// Runs a benchmark until it finishes or gets SIGINT or SIGTERM. Its processes are stopped in either case.
pub fn run(benchmark: impl Future<Output = anyhow::Result<()>>) -> ExitCode {
    let outcome = runtime().and_then(|runtime| runtime.block_on(until_interrupted(benchmark)));
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("FAILED: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")
}

async fn until_interrupted(
    benchmark: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let mut int = signal(SignalKind::interrupt())?;
    let mut term = signal(SignalKind::terminate())?;
    let benchmark = pin!(benchmark);
    tokio::select! {
        outcome = benchmark => outcome,
        _ = int.recv() => bail!("interrupted"),
        _ = term.recv() => bail!("terminated"),
    }
}
