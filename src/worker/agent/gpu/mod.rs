//! Decides which GPUs the worker offers, and watches how jobs use them.

mod checks;
mod failures;
mod fault_history;
pub mod guard;
pub(super) mod idle;
mod policy;
mod releases;
mod reported;
#[cfg(test)]
mod simulation;
mod unclaimed;
pub(crate) mod unused;

use std::{
    path::Path,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::bail;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use self::checks::{Checks, Subject};
use self::failures::PendingFailures;
use self::fault_history::FaultHistory;
use self::guard::{Guard, Mode, Reading, Tenant, User, Verdict};
use self::policy::Policy;
use self::releases::Releases;
pub use self::reported::ReportedGpus;
use self::unclaimed::Unclaimed;
use crate::data::attempt_dir::Exit;
use crate::system::account::{Account, RunAs};
use crate::system::clock::BootTime;
use crate::system::gpu::{
    GpuSnapshot,
    delay::{Cause, Delay},
    device_groups,
    fake::Fake,
    nvml,
    simulated::Simulated,
    snapshot::Owner,
};
use drigs_core::model::{
    AttemptId, CudaVersion, Ending, Gpu, GpuGrant, GpuHealth, GpuRules, GpuUsage, GpuUuid, Millis,
    Problem, ProblemKind, VramGuard,
};

/// The source of a worker's GPUs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Inventory {
    None,
    /// The GPUs that the NVIDIA driver reports, if a driver is installed.
    Auto,
    /// Simulated GPUs, for trying a cluster on a laptop. Jobs receive their UUIDs, but no devices.
    Simulated(Simulated),
    /// Simulated GPUs behind a mock NVML library.
    Fake(Fake),
}

impl Inventory {
    /// Whether the GPUs are real devices that can be passed to a container.
    pub fn is_real(&self) -> bool {
        matches!(self, Inventory::Auto)
    }
}

/// The worker's view of its GPUs. Queries return the result of the latest background poll, and never wait for the GPU driver.
#[derive(Debug)]
pub struct Gpus {
    snapshot: watch::Receiver<GpuSnapshot>,
    poll_now: Arc<Notify>,
    guard: Guard,
    history: FaultHistory,
    failures: PendingFailures,
    unclaimed: Unclaimed,
    releases: Releases,
    policy: Policy,
    checks: Checks,
    /// Makes the watcher close the driver.
    must_close: Arc<AtomicBool>,
    /// The background task that polls the NVIDIA driver. `None` if GPUs are disabled, or are simulated without a driver.
    watcher: Option<AbortOnDropHandle<()>>,
}

/// Maximum time that a starting worker waits for the first driver poll. GPUs found later are reported then.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a worker that would otherwise register without GPUs.
const FIRST_INVENTORY_TIMEOUT: Duration = Duration::from_secs(6);
/// A shorter wait for freed VRAM is usual, and is not reported.
const USUAL_RELEASE: Millis = Millis::from_secs(2);
/// The CUDA version of simulated GPUs. `--label` can set another.
const SIMULATED_CUDA: CudaVersion = CudaVersion { major: 13, minor: 0 };

impl Gpus {
    /// Starts monitoring the GPUs. `worker` makes the UUIDs of simulated GPUs unique in the cluster.
    ///
    /// # Errors
    /// The mock NVML library was requested but cannot be installed.
    pub async fn open(
        inventory: &Inventory,
        guard: Mode,
        data_dir: &Path,
        worker: Uuid,
        boot_id: &str,
    ) -> anyhow::Result<Gpus> {
        let library = match inventory {
            Inventory::None => return Ok(Gpus::fixed(Vec::new())),
            Inventory::Simulated(simulated) => return Ok(Gpus::fixed(simulated.gpus(worker))),
            Inventory::Auto => None,
            Inventory::Fake(fake) => Some(fake.install(data_dir, worker)?),
        };
        let mut gpus =
            Gpus::watch(nvml::Driver::new(library.clone()), guard, data_dir, boot_id).await;
        gpus.checks.probe.library = library;
        Ok(gpus)
    }

    async fn watch(driver: nvml::Driver, guard: Mode, data_dir: &Path, boot_id: &str) -> Gpus {
        let (watcher, mut snapshot) = nvml::Watcher::new(driver, data_dir, boot_id);
        let must_close = watcher.must_close.clone();
        let poll_now = Arc::new(Notify::new());
        let watcher = AbortOnDropHandle::new(drigs_client::spawn(watcher.run(poll_now.clone())));
        // After a timeout, the snapshot still holds the GPUs from the worker's previous run.
        let is_new = snapshot.borrow().gpus.is_empty();
        let limit = if is_new { FIRST_INVENTORY_TIMEOUT } else { FIRST_POLL_TIMEOUT };
        let _ = timeout(limit, snapshot.changed()).await;
        let (guard, watcher) = (Guard::new(guard), Some(watcher));
        Gpus { snapshot, poll_now, guard, must_close, watcher, ..Gpus::fixed(Vec::new()) }
    }

    fn fixed(gpus: Vec<Gpu>) -> Gpus {
        let cuda = Some(SIMULATED_CUDA).filter(|_| !gpus.is_empty());
        let (_, snapshot) = watch::channel(GpuSnapshot {
            gpus,
            cuda,
            order_is_certain: true,
            ..GpuSnapshot::default()
        });
        Gpus {
            snapshot,
            poll_now: Arc::default(),
            guard: Guard::default(),
            history: FaultHistory::default(),
            failures: PendingFailures::default(),
            unclaimed: Unclaimed::default(),
            releases: Releases::default(),
            policy: Policy::default(),
            checks: Checks::default(),
            must_close: Arc::default(),
            watcher: None,
        }
    }

    /// Applies the worker's flags.
    pub(crate) fn configure(&mut self, withheld: &[String], cuda_check: bool, run_as: &RunAs) {
        (self.policy.withheld, self.policy.cuda_check) =
            (withheld.to_vec(), cuda_check && self.watcher.is_some());
        // A mock driver is in the worker's private directory.
        if *run_as != RunAs::Agent && self.checks.probe.library.is_none() {
            // What `nobody` can do, every user's account can.
            self.checks.probe.account =
                Some(run_as.shared_account().unwrap_or("nobody").to_owned());
        }
        if self.watcher.is_some() && std::env::var_os("CUDA_VISIBLE_DEVICES").is_some() {
            tracing::warn!(
                "a worker ignores CUDA_VISIBLE_DEVICES; use --withhold-gpus to keep jobs off a GPU"
            );
        }
    }

    /// Applies the cluster's settings.
    pub(crate) fn follow(&mut self, rules: &GpuRules, maintenance: bool) {
        (self.policy.rules, self.policy.maintenance) = (Some(rules.clone()), maintenance);
    }

    /// Advances the CUDA checks and the maintenance. `held` lists the GPUs of the attempts that have started, and `assigned` those of all.
    pub(crate) fn update<'a>(
        &mut self,
        held: impl Iterator<Item = (AttemptId, &'a GpuUuid)>,
        assigned: impl Iterator<Item = &'a GpuGrant>,
    ) {
        if self.watcher.is_none() {
            return;
        }
        let (held, assigned) = (Vec::from_iter(held), Vec::from_iter(assigned));
        let must_close = self.policy.maintenance && held.is_empty();
        if self.must_close.swap(must_close, Ordering::Relaxed) != must_close {
            self.poll_now.notify_one();
        }
        let snapshot = self.snapshot.borrow();
        let is_held =
            |gpu: &GpuUuid| held.iter().any(|(id, it)| *it == gpu && !self.failures.contains(*id));
        self.releases.record(&snapshot, &is_held);
        let is_enabled = self.policy.checks_cuda() && !must_close && !snapshot.is_closed;
        let is_offered =
            |it: &&Gpu| is_enabled && it.is_healthy() && self.policy.withholds(it).is_none();
        let subjects = snapshot.gpus.iter().filter(is_offered).map(|gpu| {
            let has_foreign = |it: &GpuUsage| {
                it.gpu == gpu.uuid && it.foreign - it.desktop > Gpu::idle_allowance(gpu.memory)
            };
            let is_in_use = is_held(&gpu.uuid)
                || self.releases.delay(&gpu.uuid).is_some()
                || snapshot.usage.iter().any(has_foreign);
            Subject {
                gpu,
                is_in_use,
                is_delayed: snapshot.delays.contains_key(&gpu.uuid)
                    || !is_in_use && !self.releases.is_settled(&gpu.uuid),
                is_assigned: assigned.iter().any(|it| it.gpu == gpu.uuid),
            }
        });
        self.checks.update(&Vec::from_iter(subjects), &snapshot, &self.poll_now);
    }

    /// Whether a job on these GPUs must wait: for their driver, for an earlier job's VRAM, or for a CUDA check.
    pub(crate) fn must_wait(&self, grants: &[GpuGrant]) -> bool {
        let is_pending = |GpuGrant { gpu, .. }: &GpuGrant| {
            let is_late =
                self.snapshot.borrow().delays.contains_key(gpu) || !self.releases.is_settled(gpu);
            match is_late {
                true => self.removed(grants).is_none() && self.obstacle(grants).is_none(),
                false => self.checks.is_pending(gpu),
            }
        };
        grants.iter().any(is_pending)
    }

    /// Returns why a job cannot have these GPUs, which the leader did not know when it placed the job.
    pub(crate) fn obstacle(&self, grants: &[GpuGrant]) -> Option<String> {
        let snapshot = self.snapshot.borrow();
        let is_granted = |gpu: &&Gpu| grants.iter().any(|it| it.gpu == gpu.uuid);
        let judged = snapshot.gpus.iter().filter(is_granted).map(|it| self.judge(it, &snapshot));
        judged.filter(|it| !it.is_waiting()).find_map(|gpu| match gpu.health {
            GpuHealth::Healthy => None,
            GpuHealth::Quarantined { reason } => Some(format!("GPU {}: {reason}", gpu.index)),
        })
    }

    /// Returns why the guard would not stop a job that uses the GPUs of others.
    pub(crate) fn guard_gap(&self) -> Option<&'static str> {
        self.snapshot.borrow().readings.iter().find_map(|it| self.guard.unenforced_reason(it))
    }

    /// Returns the GPU with the health that the scheduler is told.
    fn judge(&self, gpu: &Gpu, snapshot: &GpuSnapshot) -> Gpu {
        let mut gpu = gpu.clone();
        let is_unusual = |it: &Delay| BootTime::now().since(it.since) >= USUAL_RELEASE;
        let delay = snapshot.delays.get(&gpu.uuid).copied();
        let delay = delay.or_else(|| self.releases.delay(&gpu.uuid).filter(is_unusual));
        if let Some(reason) =
            snapshot.is_closed.then_some(Gpu::MAINTENANCE).or(self.policy.withholds(&gpu))
        {
            gpu.withhold(reason);
        } else if let Some(reason) = self.checks.fault(&gpu.uuid) {
            gpu.health = GpuHealth::Quarantined { reason };
        } else if let Some(delay) = delay.filter(|_| gpu.is_healthy()) {
            match delay.overdue() {
                Some(reason) => gpu.health = GpuHealth::Quarantined { reason: reason.to_owned() },
                None => gpu.wait(delay.cause.describe()),
            }
        }
        gpu
    }

    pub(crate) fn add_device_groups(&self, account: &mut Account) {
        if self.watcher.is_some() {
            device_groups::add(account, self.checks.probe.library.as_deref());
        }
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> + use<> {
        let snapshot = self.snapshot.borrow();
        let unknown = snapshot
            .trouble
            .as_ref()
            .filter(|it| snapshot.gpus.is_empty() && *it == Cause::Starting.describe());
        let unknown = unknown.map(|it| {
            Problem::new(
                ProblemKind::Gpu,
                format!("the worker's GPUs are not known yet: {it}"),
                "wait; GPU jobs stay in the queue",
            )
        });
        self.checks.problem().into_iter().chain(self.policy.problem(&snapshot.gpus)).chain(unknown)
    }

    /// Returns the GPUs to offer to the scheduler. `held` lists the GPUs that this worker's attempts are using. If a card's MIG
    /// layout changed while in use, its new instances are marked unschedulable until those attempts end.
    pub fn offer<'a>(&self, held: impl Iterator<Item = (AttemptId, &'a GpuUuid)>) -> GpuSnapshot {
        let mut snapshot = self.now();
        quarantine_repartitioned(&mut snapshot, held);
        snapshot.is_closed |= self.watcher.is_none() && self.policy.maintenance;
        snapshot.gpus = snapshot.gpus.iter().map(|it| self.judge(it, &snapshot)).collect();
        snapshot
    }

    /// Checks whether a change of the MIG layout has removed any of the GPUs allocated to a job. Returns the first such GPU.
    pub fn removed<'a>(&self, grants: &'a [GpuGrant]) -> Option<&'a GpuUuid> {
        let snapshot = self.snapshot.borrow();
        grants.iter().map(|grant| &grant.gpu).find(|gpu| snapshot.is_removed(gpu))
    }

    /// Returns the result of the latest driver poll.
    pub fn now(&self) -> GpuSnapshot {
        let mut snapshot = self.snapshot.borrow().clone();
        for reading in &mut snapshot.readings {
            reading.unclaimed = self.unclaimed.get(&reading.gpu);
        }
        snapshot
    }

    /// Waits for the next poll of the NVIDIA driver. Never returns if GPUs are disabled, or are simulated without a driver.
    pub async fn changed(&mut self) {
        if self.snapshot.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns each GPU's usage, and whether jobs' VRAM limits are enforced on it.
    pub fn usage(&self) -> Vec<GpuUsage> {
        let snapshot = self.now();
        let guarded = |(usage, reading): (GpuUsage, &Reading)| {
            let guard = match self.guard.unenforced_reason(reading) {
                Some(reason) => VramGuard::Unenforced { why: reason.to_owned() },
                None => VramGuard::Enforced,
            };
            let is_settled = self.releases.is_settled(&reading.gpu);
            let unclaimed = if is_settled { reading.unclaimed } else { Default::default() };
            let foreign = (usage.foreign + unclaimed).min(usage.used);
            GpuUsage { guard: Some(guard), foreign, ..usage }
        };
        snapshot.usage.into_iter().zip(&snapshot.readings).map(guarded).collect()
    }

    /// Checks the VRAM use of the running attempts (`tenants`), and returns those to warn or stop. Call it after each GPU poll.
    ///
    /// `is_complete` says that the list has every running attempt. Only then is the estimate of VRAM with no known owner updated,
    /// because the VRAM of an unlisted attempt would inflate it.
    pub fn guard(&mut self, tenants: &[Tenant], is_complete: bool) -> Vec<(AttemptId, Verdict)> {
        if is_complete {
            self.unclaimed.record(tenants, &self.snapshot.borrow().readings);
        }
        let snapshot = self.now();
        self.history.record(tenants, &snapshot);
        self.guard.check(tenants, &snapshot.readings)
    }

    /// Whether VRAM is held by a process of a DRIGS job that is not among this worker's running attempts (`tenants`). Such a
    /// process was left behind by a finished job, or belongs to another worker.
    pub fn has_leftovers(&self, tenants: &[Tenant]) -> bool {
        let snapshot = self.snapshot.borrow();
        let mut users = snapshot.readings.iter().flat_map(|reading| &reading.users);
        let is_jobs = |user: &User| matches!(user.owner, Owner::Job(_));
        users.any(|user| is_jobs(user) && !tenants.iter().any(|tenant| tenant.has(user)))
    }

    /// Handles the end of an attempt: requests an immediate poll of the GPU driver, and returns the attempt's outcome. Returns
    /// `None` if the attempt failed and the poll must first show whether a GPU was at fault.
    /// [`take_outcomes`](Self::take_outcomes) then returns the outcome later.
    pub fn release(&mut self, tenant: Tenant, exit: &Exit) -> Option<Ending> {
        if tenant.gpus.is_empty() || self.watcher.is_none() {
            return Some(exit.to_ending());
        }
        self.poll_now.notify_one();
        let grants = tenant.gpus.clone();
        grants.iter().for_each(|it| self.releases.on_exit(&it.gpu));
        let outcome = self.failures.defer(tenant, exit);
        // A container or a setup command fails at the start if the driver is broken.
        if outcome.as_ref().is_none_or(|it| it.reason == drigs_core::model::EndReason::StartFailed)
        {
            grants.iter().for_each(|it| self.checks.request(&it.gpu));
        }
        outcome
    }

    /// Returns the outcomes of failed attempts that are now ready to report. A failure is held back until a poll of the GPU driver
    /// can show whether a GPU fault caused it.
    /// Neither an attempt that `is_stopped` nor maintenance waits for a late driver.
    pub fn take_outcomes(
        &mut self,
        is_stopped: &dyn Fn(AttemptId) -> bool,
    ) -> Vec<(AttemptId, Ending)> {
        let is_urgent = |attempt| self.policy.maintenance || is_stopped(attempt);
        self.failures.diagnose(&self.now(), &self.history, &self.checks, &self.releases, &is_urgent)
    }

    /// See `PendingFailures::take_delayed`.
    pub fn take_delayed(&mut self) -> Vec<AttemptId> {
        self.failures.take_delayed(&self.snapshot.borrow())
    }
}

impl FromStr for Inventory {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        match text.split_once(':') {
            Some(("simulated", spec)) => Ok(Inventory::Simulated(spec.parse()?)),
            Some(("fake-nvml", spec)) => Ok(Inventory::Fake(spec.parse()?)),
            None if text == "none" => Ok(Inventory::None),
            None if text == "auto" => Ok(Inventory::Auto),
            _ => bail!(
                "`{text}` is not auto, none, simulated:SPEC or fake-nvml:SPEC (such as simulated:2xT4)"
            ),
        }
    }
}

/// Marks a card's new MIG instances as unschedulable while an attempt still runs on its previous MIG layout. `held` lists the
/// GPUs of all running attempts. The new instances have new UUIDs, but may cover the VRAM that the attempt uses.
fn quarantine_repartitioned<'a>(
    snapshot: &mut GpuSnapshot,
    held: impl Iterator<Item = (AttemptId, &'a GpuUuid)>,
) {
    for (attempt, old) in held {
        if !snapshot.is_removed(old) {
            continue;
        }
        let reason = format!(
            "the MIG layout changed while {attempt} was running; the GPU is unavailable until that attempt ends"
        );
        let GpuSnapshot { gpus, cards, .. } = snapshot;
        let is_same_card = |uuid: &GpuUuid| cards.get(uuid) == cards.get(old);
        let offered = gpus.iter_mut().filter(|gpu| gpu.health == GpuHealth::Healthy);
        for gpu in offered.filter(|gpu| is_same_card(&gpu.uuid)) {
            gpu.health = GpuHealth::Quarantined { reason: reason.clone() };
        }
    }
}
