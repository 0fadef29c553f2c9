//! Tries what `drigs status` says about redundancy. The redundancy checker judges the results.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rand::{rngs::StdRng, seq::IndexedRandom as _};

use super::{health, machine::SCRATCH, operator::Lab};
use crate::{
    harness::{artifact::ArtifactJobs, target::Target as _},
    history::{BlobRead, HistoryEvent, STATUS_LAG, TRIAL_DEADLINE, VOTER_LOSS, survives_failure},
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Keeps the seeds of a trial's files apart from those of the blob client, so that all their chunks are new.
const FIRST_SEED: u64 = 1 << 32;

/// Reads `drigs status` for `window`, once it must know all faults. At its first promise of redundancy, cuts the power of a voter,
/// and runs a job with an artifact. The voter stays off. Returns whether there was a promise.
///
/// The voter is none of `impaired`, because the lab depends on the others.
pub fn try_claim(
    lab: &mut Lab,
    fault: u64,
    impaired: &[String],
    window: Duration,
    rng: &mut StdRng,
) -> anyhow::Result<bool> {
    let began = lab.access.journal().began;
    let lag = (lab.last_fault_at + STATUS_LAG).saturating_sub(began.elapsed());
    thread::sleep(Duration::from_micros(lag));
    let deadline = Instant::now() + window;
    loop {
        let asked = began.elapsed();
        if let Ok(line) = health::redundancy(lab) {
            let survives = survives_failure(&line) == Some(true);
            lab.record(HistoryEvent::Status { fault, asked, line });
            if survives {
                break;
            }
        }
        if Instant::now() > deadline {
            return Ok(false);
        }
        thread::sleep(POLL_INTERVAL);
    }
    let mut voters = lab.roles()?.voters;
    voters.retain(|name| !impaired.contains(name) && lab.machines[name].is_on());
    let loss = lab.cut_power(voters.choose(rng).context("no voter works")?, VOTER_LOSS)?;
    let (job, read) = run_job(lab, loss)?;
    lab.record(HistoryEvent::Trial { fault: loss, job, read });
    Ok(true)
}

/// Fails unless a job with an artifact runs and is stored during `fault`.
pub fn check_serves(lab: &Lab, fault: u64) -> anyhow::Result<()> {
    let (_, read) = run_job(lab, fault)?;
    ensure!(read == BlobRead::Correct, "no job ran and was stored during the fault: {read:?}");
    Ok(())
}

/// Submits a job and reads its artifact, and repeats each step until [`TRIAL_DEADLINE`].
fn run_job(lab: &Lab, fault: u64) -> anyhow::Result<(Option<u64>, BlobRead)> {
    let jobs = ArtifactJobs::new(lab.access.clone(), Path::new(SCRATCH).join("trial"));
    let (name, seeds) = (format!("trial-{fault}"), [0, 1].map(|it| FIRST_SEED + 2 * fault + it));
    // A job that is placed on a dead worker waits for the failover timeout, which is no matter of the controllers.
    let off = lab.machines.values().filter(|it| !it.is_on()).map(|it| it.name.as_str());
    let off = off.collect::<Vec<_>>().join(",");
    let flags = if off.is_empty() { Vec::new() } else { vec!["--exclude", &off] };
    let deadline = Instant::now() + Duration::from_micros(TRIAL_DEADLINE);
    let mut job = None;
    loop {
        if job.is_none() {
            job = lab.runtime.block_on(jobs.submit(&name, seeds, &flags))?;
        }
        let read = match job {
            Some(job) => match lab.access.run_for(&["wait", &job.to_string()], 10) {
                Ok(_) => lab.runtime.block_on(jobs.read(job, seeds)),
                Err(error) => BlobRead::Failed { message: format!("{error:#}") },
            },
            None => BlobRead::Failed { message: String::from("no submission was acknowledged") },
        };
        if !matches!(read, BlobRead::Failed { .. }) || Instant::now() > deadline {
            return Ok((job, read));
        }
        thread::sleep(POLL_INTERVAL);
    }
}
