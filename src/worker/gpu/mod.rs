//! The GPUs that this worker offers.

mod divided;
mod fake;
pub mod guard;
pub mod nvml;
mod plight;
mod simulated;
mod suspects;
mod told;
mod unclaimed;

use std::{collections::BTreeMap, path::Path, str::FromStr, sync::Arc, time::Duration};

use anyhow::bail;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

pub use self::told::Told;
use self::{
    fake::Fake,
    guard::{Guard, Mode, Reading, Tenant, User, Verdict},
    nvml::Owner,
    plight::Plights,
    simulated::Simulated,
    suspects::Suspects,
    unclaimed::Unclaimed,
};
use crate::{
    model::{AttemptId, Ending, Gpu, GpuGrant, GpuUsage, GpuUuid, VramGuard, topology::Topology},
    worker::{attempt_dir::Exit, clock::BootTime},
};

/// Where the GPUs come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Inventory {
    None,
    /// Whatever the NVIDIA driver has, if there is one.
    Auto,
    /// Made up, so that a laptop can be a cluster: jobs get their UUIDs, and nothing else of them is real.
    Simulated(Simulated),
    /// Made up as well, but behind a driver.
    Fake(Fake),
}

impl Inventory {
    /// Whether a container can have them.
    pub fn is_real(&self) -> bool {
        matches!(self, Inventory::Auto)
    }
}

/// What is known of the GPUs at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sight {
    pub gpus: Vec<Gpu>,
    /// Of these, in this order.
    pub topology: Option<Topology>,
    /// Which card each is, or is a slice of; also those that are no more.
    pub cards: BTreeMap<GpuUuid, String>,
    /// The minor number of each GPU's `/dev/nvidiaN`, if that device node exists.
    pub minors: BTreeMap<GpuUuid, u8>,
    /// Whether [`Gpu::index`] is CUDA's index on this machine: every card answers, and none is in MIG mode.
    pub order_is_certain: bool,
    /// GPUs with leaked memory or a hung process, which are quarantined if the next readings confirm it.
    pub suspected: Vec<GpuUuid>,
    /// Only of those that can be asked.
    pub usage: Vec<GpuUsage>,
    /// Of the same, who uses them.
    pub readings: Vec<Reading>,
    /// Why there may be more than these.
    pub trouble: Option<String>,
    /// When the look began that found this.
    pub looked_at: BootTime,
}

impl Sight {
    /// Returns the minor device numbers of `gpus`, or `None` if device nodes do not control access to them (WSL, simulation).
    pub fn minors_of(&self, gpus: &[String]) -> Option<Vec<u8>> {
        if self.minors.is_empty() {
            return None;
        }
        gpus.iter().map(|gpu| self.minors.get(&GpuUuid::from(gpu.as_str())).copied()).collect()
    }

    /// Whether an operator has divided its card otherwise since it was seen (MIG).
    fn is_removed(&self, uuid: &GpuUuid) -> bool {
        self.cards.contains_key(uuid) && self.gpus.iter().all(|gpu| gpu.uuid != *uuid)
    }
}

/// The GPUs as they are known at any time. To ask never takes long.
#[derive(Debug)]
pub struct Gpus {
    seen: watch::Receiver<Sight>,
    hurry: Arc<Notify>,
    guard: Guard,
    plights: Plights,
    suspects: Suspects,
    unclaimed: Unclaimed,
    /// `None` where nothing can change.
    watcher: Option<AbortOnDropHandle<()>>,
}

/// How long a worker that starts waits for its driver. What comes later is told later.
const FIRST_LOOK: Duration = Duration::from_secs(2);

impl Gpus {
    /// `worker` makes those that are made up unique in the cluster.
    ///
    /// # Errors
    /// What was asked for explicitly is not there.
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
        let (watcher, mut seen) = nvml::Watcher::new(library, data_dir, boot_id);
        let hurry = Arc::new(Notify::new());
        let watcher = AbortOnDropHandle::new(tokio::spawn(watcher.run(hurry.clone())));
        // Whatever comes of it, `seen` has what was known before.
        let _ = timeout(FIRST_LOOK, seen.changed()).await;
        Ok(Gpus {
            seen,
            hurry,
            guard: Guard::new(guard),
            plights: Plights::default(),
            suspects: Suspects::default(),
            unclaimed: Unclaimed::default(),
            watcher: Some(watcher),
        })
    }

    fn fixed(gpus: Vec<Gpu>) -> Gpus {
        let (_, seen) = watch::channel(Sight { gpus, order_is_certain: true, ..Sight::default() });
        Gpus {
            seen,
            hurry: Arc::default(),
            guard: Guard::default(),
            plights: Plights::default(),
            suspects: Suspects::default(),
            unclaimed: Unclaimed::default(),
            watcher: None,
        }
    }

    /// What may be given out. `held` are the GPUs of all attempts that live here.
    pub fn offer<'a>(&self, held: impl Iterator<Item = (AttemptId, &'a GpuUuid)>) -> Sight {
        let mut seen = self.now();
        divided::keep_back(&mut seen, held);
        seen
    }

    /// One of these that is no more.
    pub fn removed<'a>(&self, grants: &'a [GpuGrant]) -> Option<&'a GpuUuid> {
        let seen = self.seen.borrow();
        grants.iter().map(|grant| &grant.gpu).find(|gpu| seen.is_removed(gpu))
    }

    /// The result of the latest reading.
    pub fn now(&self) -> Sight {
        let mut seen = self.seen.borrow().clone();
        for reading in &mut seen.readings {
            reading.unclaimed = self.unclaimed.of(&reading.gpu);
        }
        seen
    }

    /// Waits for the next look; for ever where nothing can change.
    pub async fn changed(&mut self) {
        if self.seen.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// How they are used, and whether those who share them are held to their shares.
    pub fn usage(&self) -> Vec<GpuUsage> {
        let seen = self.now();
        let guarded = |(usage, reading): (GpuUsage, &Reading)| {
            let guard = match self.guard.gap(reading) {
                Some(why) => VramGuard::Unenforced { why: why.to_owned() },
                None => VramGuard::Enforced,
            };
            let foreign = (usage.foreign + reading.unclaimed).min(usage.used);
            GpuUsage { guard: Some(guard), foreign, ..usage }
        };
        seen.usage.into_iter().zip(&seen.readings).map(guarded).collect()
    }

    /// To be asked after each look: which of `tenants` use VRAM that is not theirs. Who else may have a GPU here is only known
    /// if they `are_all`.
    pub fn guard(&mut self, tenants: &[Tenant], are_all: bool) -> Vec<(AttemptId, Verdict)> {
        if are_all {
            self.unclaimed.look(tenants, &self.seen.borrow().readings);
        }
        let seen = self.now();
        self.plights.look(tenants, &seen);
        self.guard.look(tenants, &seen.readings)
    }

    /// Whether a job's process has VRAM, and the job is none of `tenants`: it is over, or not this worker's.
    pub fn has_leftovers(&self, tenants: &[Tenant]) -> bool {
        let seen = self.seen.borrow();
        let mut users = seen.readings.iter().flat_map(|reading| &reading.users);
        let is_jobs = |user: &User| matches!(user.owner, Owner::Job(_));
        users.any(|user| is_jobs(user) && !tenants.iter().any(|tenant| tenant.has(user)))
    }

    /// An attempt has ended: what its GPUs have free now is looked at soon. Returns how it ended, or nothing while that is
    /// not certain; then [`judged`](Self::judged) says it later.
    pub fn release(&mut self, tenant: Tenant, exit: &Exit) -> Option<Ending> {
        if tenant.gpus.is_empty() || self.watcher.is_none() {
            return Some(exit.to_ending());
        }
        self.hurry.notify_one();
        self.suspects.hold(tenant, exit)
    }

    pub fn judged(&mut self) -> Vec<(AttemptId, Ending)> {
        self.suspects.judge(&self.now(), &self.plights)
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
            _ => bail!("`{text}` is not auto, none or simulated:SPEC (such as simulated:2xT4)"),
        }
    }
}
