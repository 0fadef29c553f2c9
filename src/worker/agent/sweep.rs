//! Kills processes of finished attempts that the regular cleanup missed, and lists GPU processes that DRIGS did not start.

use std::{
    fmt, fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use anyhow::ensure;
use tracing::warn;

use super::connection::identity::IdentityConflict;
use crate::data::attempt_dir::orphans::{self, Proof};
use crate::data::attempt_dir::{DataDir, Exit, Found, Prepared};
use crate::system::clock::wall_clock;
use crate::system::env::NONCE;
use crate::system::gpu::nvml::snapshot::{ForeignProcess, foreign_processes};
use crate::system::process::{Process, Stat};
use drigs_core::model::{AttemptId, Bytes, Millis, counted};

/// The leftover processes of one finished attempt.
#[derive(Debug)]
struct Leftovers {
    attempt: AttemptId,
    prepared: Prepared,
    found: Vec<Process>,
}

/// Minimum time after an attempt's exit before its remaining processes count as leftovers. Until then, the regular cleanup may
/// still be running.
const SWEEP_DELAY: Millis = Millis::from_secs(10);

/// Runs `drigs worker sweep`: lists leftover processes, and kills them unless `dry_run` is set.
///
/// # Errors
/// `data_dir` is not a worker's directory, or a process survives SIGKILL.
pub async fn run(data_dir: &Path, dry_run: bool) -> anyhow::Result<()> {
    DataDir::must_exist(data_dir)?;
    let foreign = foreign_processes(data_dir).await;
    for ForeignProcess { gpu, holder } in &foreign {
        let memory = holder.memory.map_or("VRAM".into(), |it| Bytes(it).to_string());
        let process = describe(holder.pid.cast_signed());
        print(format_args!(
            "{process} uses {memory} of {gpu}, and belongs to no job on this worker"
        ));
    }
    let dir = DataDir::at(data_dir);
    let leftovers = drigs_client::spawn_blocking(move || find(&dir)).await?;
    for it in &leftovers {
        let left: Vec<String> = it.found.iter().map(|it| describe(it.pid)).collect();
        // The Python client parses " has left " and "(pid N)".
        print(format_args!("attempt {} finished but has left {}", it.attempt, left.join(", ")));
    }
    if leftovers.is_empty() && foreign.is_empty() {
        print(format_args!("no leftover job processes, and no GPU use outside this worker's jobs"));
    }
    if dry_run || leftovers.is_empty() {
        return Ok(());
    }
    let left = drigs_client::spawn_blocking(move || terminate(&leftovers)).await?;
    ensure!(
        left == 0,
        "{} survived SIGKILL, probably blocked in the kernel (for example in the GPU driver)",
        counted(left, "process")
    );
    print(format_args!("killed all leftover processes"));
    Ok(())
}

/// Finds and kills the processes that finished attempts left running. Called by the agent. Blocks for up to about a minute per
/// attempt.
pub fn sweep(dir: &DataDir) {
    let leftovers = find(dir);
    for it in &leftovers {
        warn!(attempt = %it.attempt, processes = it.found.len(), "killing leftover processes of a finished attempt");
    }
    terminate(&leftovers);
}

/// Ensures that no job is still running from the data directory `root`, before a worker with a new identity uses it.
///
/// Fails if the directory has the record of a running job, because that job's worker may still be alive. Jobs may also remain from
/// an earlier directory at this path that was deleted. Those are killed, because no worker can manage them any more.
pub async fn ensure_idle(root: PathBuf, found: &[Found]) -> anyhow::Result<()> {
    let live = found.iter().filter(|found| found.is_live()).count();
    if live > 0 {
        return Err(IdentityConflict::Orphans(root.display().to_string(), live).into());
    }
    let left = drigs_client::spawn_blocking(move || {
        let shims = orphans::shims_of(&root);
        if !shims.is_empty() {
            let jobs = shims.len();
            warn!(
                jobs,
                "killing jobs left over from an earlier worker whose data directory was deleted"
            );
        }
        orphans::terminate(Proof { prepared: None, known: &shims })
    });
    let left = left.await?.len();
    anyhow::ensure!(
        left == 0,
        "cannot kill all processes left by the previous worker that used this data directory; {left} still running"
    );
    Ok(())
}

/// Kills the leftover processes, and returns the number of survivors.
fn terminate(leftovers: &[Leftovers]) -> usize {
    let proofs = leftovers.iter().map(|it| Proof { prepared: Some(&it.prepared), known: &[] });
    proofs.map(|proof| orphans::terminate(proof).len()).sum()
}

fn find(dir: &DataDir) -> Vec<Leftovers> {
    let mut all: Vec<Leftovers> = Vec::new();
    for process in Stat::read_all().into_iter().map(|stat| stat.process) {
        let Some((attempt, nonce)) = attempt_marker(process) else { continue };
        match all.iter_mut().find(|it| it.attempt == attempt && it.prepared.launch.nonce == nonce) {
            Some(known) => known.found.push(process),
            None => all.extend(record_of_ended(dir, attempt, &nonce).map(|prepared| Leftovers {
                attempt,
                prepared,
                found: vec![process],
            })),
        }
    }
    all
}

/// Reads the attempt id and the attempt's random marker (nonce) from a process's environment.
fn attempt_marker(process: Process) -> Option<(AttemptId, String)> {
    let environment = process.environment().ok()?;
    Some((environment.get("DRIGS_ATTEMPT_ID")?.parse().ok()?, environment.get(NONCE)?.to_owned()))
}

/// Checks whether a process is a leftover of a finished attempt. `attempt` and `nonce` are the attempt id and random marker from
/// the process's environment. Returns the attempt's launch settings if the marker matches and the attempt finished more than
/// `SWEEP_DELAY` ago.
fn record_of_ended(dir: &DataDir, attempt: AttemptId, nonce: &str) -> Option<Prepared> {
    let attempt = dir.find(attempt)?;
    let exit = attempt.exit().filter(Exit::is_final)?;
    let prepared = attempt.prepared().ok()?;
    // The clock may have been set back.
    let is_due = wall_clock().0.abs_diff(exit.ended_at.0) > SWEEP_DELAY.0;
    (is_due && prepared.launch.nonce == nonce).then_some(prepared)
}

fn describe(pid: i32) -> String {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    format!("{} (pid {pid})", name.trim_end())
}

/// Prints a line, ignoring a closed stdout.
fn print(line: fmt::Arguments<'_>) {
    let _ = writeln!(io::stdout(), "{line}");
}
