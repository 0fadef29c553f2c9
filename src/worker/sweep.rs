//! Kills leftover processes of finished attempts, and lists foreign GPU processes. This is the fallback for processes that both
//! the shim and the supervisor missed.

use std::{
    ffi::OsStr,
    fmt, fs,
    io::{self, Write},
    os::unix::ffi::OsStrExt,
    path::Path,
};

use anyhow::ensure;
use tracing::warn;

use crate::{
    model::{AttemptId, Bytes, Millis, counted},
    worker::{
        attempt_dir::{DataDir, Exit, Prepared},
        clock::wall_clock,
        gpu::nvml::{self, Stranger},
        process::{Process, Stat},
        strays::{self, NONCE, Proof},
    },
};

/// The leftover processes of one finished attempt.
#[derive(Debug)]
struct Remains {
    attempt: AttemptId,
    prepared: Prepared,
    found: Vec<Process>,
}

/// An attempt is swept only this long after its exit, because the regular cleanup may still be running.
const SETTLED_AFTER: Millis = Millis::from_secs(10);

/// Runs `drigs worker sweep`: lists leftover processes, and kills them unless `dry_run` is set.
///
/// # Errors
/// `data_dir` is not a worker's directory, or a process survives SIGKILL.
pub async fn act(data_dir: &Path, dry_run: bool) -> anyhow::Result<()> {
    DataDir::must_exist(data_dir)?;
    let strangers = nvml::strangers(data_dir).await;
    for Stranger { gpu, holder } in &strangers {
        let memory = holder.memory.map_or("VRAM".into(), |it| Bytes(it).to_string());
        let who = shown(holder.pid.cast_signed());
        tell(format_args!("{who} uses {memory} of {gpu}, and belongs to no job on this worker"));
    }
    let dir = DataDir::at(data_dir);
    let remains = tokio::task::spawn_blocking(move || find(&dir)).await?;
    for it in &remains {
        let left: Vec<String> = it.found.iter().map(|it| shown(it.pid)).collect();
        // The Python client parses " has left " and "(pid N)".
        tell(format_args!("attempt {} finished but has left {}", it.attempt, left.join(", ")));
    }
    if remains.is_empty() && strangers.is_empty() {
        tell(format_args!("no leftover job processes or foreign GPU processes found"));
    }
    if dry_run || remains.is_empty() {
        return Ok(());
    }
    let left = tokio::task::spawn_blocking(move || end(&remains)).await?;
    ensure!(
        left == 0,
        "{} survived SIGKILL, probably blocked in the kernel",
        counted(left, "process")
    );
    tell(format_args!("killed all leftover processes"));
    Ok(())
}

/// Kills leftover processes on behalf of the agent. Blocks for up to about a minute per attempt.
pub fn sweep(dir: &DataDir) {
    let remains = find(dir);
    for it in &remains {
        warn!(attempt = %it.attempt, processes = it.found.len(), "killing leftover processes of a finished attempt");
    }
    end(&remains);
}

/// Kills the leftover processes, and returns the number of survivors.
fn end(remains: &[Remains]) -> usize {
    let proofs = remains.iter().map(|it| Proof { prepared: Some(&it.prepared), known: &[] });
    proofs.map(|proof| strays::end(proof).len()).sum()
}

fn find(dir: &DataDir) -> Vec<Remains> {
    let mut all: Vec<Remains> = Vec::new();
    for process in Stat::read_all().into_iter().map(|stat| stat.process) {
        let Some((attempt, nonce)) = marks(process) else { continue };
        match all.iter_mut().find(|it| it.attempt == attempt && it.prepared.launch.nonce == nonce) {
            Some(known) => known.found.push(process),
            None => all.extend(record_of_ended(dir, attempt, &nonce).map(|prepared| Remains {
                attempt,
                prepared,
                found: vec![process],
            })),
        }
    }
    all
}

/// Returns the attempt id and the nonce from the environment of `process`.
fn marks(process: Process) -> Option<(AttemptId, String)> {
    let environment = fs::read(process.proc_dir().join("environ")).ok()?;
    let value = |name: &str| {
        let mut entries = environment.split(|byte| *byte == 0).map(OsStr::from_bytes);
        let entry = entries.find_map(|entry| entry.to_str()?.strip_prefix(name)?.strip_prefix('='));
        entry.map(str::to_owned)
    };
    Some((value("DRIGS_ATTEMPT_ID")?.parse().ok()?, value(NONCE)?))
}

/// Returns the launch record of `attempt` if its nonce matches and it finished more than `SWEEP_DELAY` ago.
fn record_of_ended(dir: &DataDir, attempt: AttemptId, nonce: &str) -> Option<Prepared> {
    let attempt = dir.find(attempt)?;
    let exit = attempt.exit().filter(Exit::is_final)?;
    let prepared = attempt.prepared().ok()?;
    let is_settled = wall_clock().since(exit.ended_at) > SETTLED_AFTER;
    (is_settled && prepared.launch.nonce == nonce).then_some(prepared)
}

fn shown(pid: i32) -> String {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    format!("{} (pid {pid})", name.trim_end())
}

/// Prints a line, ignoring a closed stdout.
fn tell(line: fmt::Arguments<'_>) {
    let _ = writeln!(io::stdout(), "{line}");
}
