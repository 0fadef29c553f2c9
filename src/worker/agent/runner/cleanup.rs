//! Removes the expired output, leftover processes and cgroups of finished attempts in the background.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::task::JoinHandle;
use tracing::warn;

use crate::agent::{cgroups::Groups, config::Config, driver::project, staging, supervisor, sweep};
use crate::data::attempt_dir::{self, DataDir, Loss, given::loan::Loan, remove_tmp, remove_tree};
use crate::data::{cache, room, settings::setup};
use crate::system::clock::BootTime;
use drigs_client::spawn_blocking;
use drigs_core::model::{Assignment, AttemptId, IndexSet, Millis, Settings};

#[derive(Default)]
pub struct Cleaner {
    /// The cluster's retention period, if its controllers have sent it.
    pub retention_period: Option<Millis>,
    sweeper: Option<JoinHandle<()>>,
    pruner: Option<JoinHandle<()>>,
    pruned_at: Option<BootTime>,
    trimmer: Option<JoinHandle<()>>,
    /// When the worker first saw VRAM held by a process whose job is not running here. `None` while there is no such process.
    leak_since: Option<BootTime>,
    /// Ids of the jobs whose directories must be deleted.
    deleted_jobs: IndexSet,
    /// The attempts whose output files were deleted, each with the number of heartbeats that have listed it.
    deletions: BTreeMap<(Loss, AttemptId), u32>,
}

/// A deletion is reported for four leases, which outlasts a change of leader.
const REPORTED_HEARTBEATS: u32 = 32;
const MAX_DELETIONS: usize = 64;
const LENDING_TIME: Duration = Duration::from_millis(50);
/// A connected worker prunes at this interval. A longer pause, such as an outage, counts only this much towards `--keep-output`.
pub const PRUNE_INTERVAL: Millis = Millis::from_secs(60);

/// How long the worker keeps trying, once per GPU poll, to kill a process that a finished job left holding VRAM. Must exceed ten
/// seconds, the time for which the processes of a job that has just finished are left alone.
const URGENT_PERIOD: Millis = Millis::from_secs(20);

impl Cleaner {
    pub fn prune(&mut self, dir: &DataDir, groups: &Arc<Groups>, config: &Config) {
        let output_age = config.output_age.or(self.retention_period);
        let output_age = output_age.unwrap_or(Settings::default().retention).to_duration();
        let retention = config.retention;
        // The first pass measures every directory, which can take minutes.
        if self.pruner.as_ref().is_none_or(JoinHandle::is_finished) {
            let (data_dir, now) = (dir.clone(), BootTime::now());
            let elapsed = now.since(self.pruned_at.replace(now).unwrap_or(now)).min(PRUNE_INTERVAL);
            self.pruner = Some(spawn_blocking(move || {
                if let Err(error) = attempt_dir::age_and_prune(
                    &data_dir,
                    &retention,
                    output_age,
                    elapsed.to_duration(),
                ) {
                    warn!(%error, "cannot remove expired job output");
                }
            }));
        }
        // A job's last attempt may have been archived only after the list arrived.
        self.delete_jobs(dir, self.deleted_jobs.clone());
        self.sweep(dir, groups);
    }

    /// Marks the caches that the `assigned` jobs need. Then starts applying the limits, unless the previous pass is still running.
    pub fn trim_caches(&mut self, dir: &DataDir, limits: cache::Limits, assigned: Vec<Assignment>) {
        if self.trimmer.as_ref().is_none_or(JoinHandle::is_finished) {
            let dir = dir.clone();
            self.trimmer = Some(spawn_blocking(move || {
                assigned
                    .iter()
                    .flat_map(|it| project::caches(&dir, it))
                    .for_each(|it| it.mark_wanted());
                room::trim(&dir, limits);
            }));
        }
    }

    /// Returns [`Report::deleted`](drigs_client::rpc::session::Report::deleted) or `Report::expired`.
    pub fn deletions(&self, loss: Loss) -> Vec<AttemptId> {
        self.deletions.keys().filter(|it| it.0 == loss).map(|it| it.1).collect()
    }

    /// Picks up new deletions, and forgets those that have been reported for long enough. Call it at each heartbeat.
    pub fn update_deletions(&mut self, dir: &DataDir) {
        self.deletions.retain(|(loss, attempt), heartbeats| {
            *heartbeats += 1;
            (*heartbeats > REPORTED_HEARTBEATS).then(|| loss.forget(dir, *attempt)).is_none()
        });
        let recorded = |loss: Loss| {
            loss.recorded(dir).take(2 * MAX_DELETIONS).map(move |attempt| (loss, attempt))
        };
        for deletion in recorded(Loss::Evicted).chain(recorded(Loss::Expired)) {
            if self.deletions.len() < MAX_DELETIONS {
                self.deletions.entry(deletion).or_default();
            }
        }
    }

    /// Starts deleting the directories of `jobs`, and repeats that at each [`Cleaner::prune`] until the next call.
    pub fn delete_jobs(&mut self, dir: &DataDir, jobs: IndexSet) {
        self.deleted_jobs = jobs.clone();
        if jobs.is_empty() {
            return;
        }
        let dir = dir.clone();
        spawn_blocking(move || {
            if let Err(error) = attempt_dir::delete_jobs(&dir, &jobs) {
                warn!(%error, "cannot remove the directories of deleted jobs");
            }
        });
    }

    /// Starts killing the processes that finished jobs left behind, if one of them holds VRAM (`has_leak`). Call it after each GPU
    /// poll.
    ///
    /// Does nothing once the leak has lasted for `URGENT_PERIOD`: the process is then unkillable or belongs to another worker, and
    /// is left to the periodic cleanup.
    pub fn on_gpu_reading(&mut self, dir: &DataDir, groups: &Arc<Groups>, has_leak: bool) {
        let now = BootTime::now();
        self.leak_since = has_leak.then(|| self.leak_since.unwrap_or(now));
        if self.leak_since.is_some_and(|since| now.since(since) < URGENT_PERIOD) {
            self.sweep(dir, groups);
        }
    }

    /// Starts a background pass that kills leftover job processes, unless one is running. A pass can take a minute.
    fn sweep(&mut self, dir: &DataDir, groups: &Arc<Groups>) {
        if self.sweeper.as_ref().is_none_or(JoinHandle::is_finished) {
            let (dir, groups) = (dir.clone(), groups.clone());
            self.sweeper = Some(spawn_blocking(move || {
                sweep::sweep(&dir);
                groups.sweep(&dir);
            }));
        }
    }
}

/// Waits until `moved` has archived the attempts, and deletes what only running attempts need.
pub async fn archive(
    moved: impl Future<Output = Result<(), supervisor::Error>>,
    attempts: Vec<AttemptId>,
    dir: DataDir,
    groups: Arc<Groups>,
) {
    if let Err(error) = moved.await {
        warn!(%error, "cannot archive the directories of finished attempts; the worker will report their results again after its next restart");
    }
    let data = dir.clone();
    let cleaned = spawn_blocking(move || {
        groups.remove(&attempts);
        let mut lenders = Vec::new();
        for attempt in attempts {
            let path = dir.finished().join(attempt.to_string());
            remove_tmp(&path);
            let _ = attempt_dir::AttemptDir::at(path.clone()).forget_exports();
            // What remains is deleted with the attempt's output.
            let _ = [setup::ENV_DIR, setup::CHANGES_DIR, staging::CAPTURED_ARTIFACTS]
                .map(|it| remove_tree(&path.join(it)));
            let _ = attempt.is_preparation().then(|| remove_tree(&path));
            // Output files count against their user at once.
            if path.join(attempt_dir::FILES).exists() {
                match Loan::exists(&path) {
                    true => lenders.push(path),
                    false => _ = dir.archive().measure(&path),
                }
            }
        }
        lenders
    });
    if let Some(lenders) = cleaned.await.ok().filter(|it| !it.is_empty()) {
        // The next task of an array is about to borrow most of what would be measured.
        tokio::time::sleep(LENDING_TIME).await;
        spawn_blocking(move || lenders.iter().for_each(|it| _ = data.archive().measure(it)));
    }
}
