//! Monitors NVIDIA GPUs. One task polls NVML every second through a killable helper process and publishes the result, so no other
//! code waits for the driver.

mod files;
mod foreign;
mod health;
mod helper;
mod hung_cards;
mod leaks;
mod links;
mod owner;
mod raw;
mod reader;
pub(crate) mod snapshot;
mod xid;

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};
use tracing::{info, warn};

use self::{
    foreign::ForeignPrograms,
    health::{HealthTracker, Poll},
    helper::{Driver, DriverError, REPLY_TIMEOUT, Request},
    hung_cards::HungCards,
    leaks::Leaks,
    owner::Owners,
    reader::{Card, Part, Unavailable},
};
pub use self::{
    helper::{DRIVER_TIMEOUT, run_if_asked},
    raw::Holder,
};
pub use super::snapshot::{Owner, Trace};
use super::snapshot::{Reading, User};
use super::{GpuSnapshot, fake};
use crate::system::clock::{self, BootTime};
use crate::system::files::create_private;
use drigs_core::model::{Bytes, GpuHealth, GpuUsage, GpuUuid};

/// Polls the NVIDIA driver, and publishes the GPUs' inventory, health and usage after each poll.
#[derive(Debug)]
pub struct Watcher {
    driver: Driver,
    tracker: HealthTracker,
    owners: Owners,
    foreign: ForeignPrograms,
    health_file: HealthFile,
    hung: HungCards,
    leaks: Leaks,
    /// The results of the last poll. [`Self::snapshot`] adds the fields that `tracker` and `leaks` own.
    polled: GpuSnapshot,
    sender: watch::Sender<GpuSnapshot>,
    /// While this is set, the driver is kept closed.
    pub(crate) must_close: Arc<AtomicBool>,
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(5);
const NOT_POLLED: &str = "the NVIDIA driver has not responded since the worker started";

/// Whether the given reason for taking a GPU out of service means that the device itself has failed. Returns `false` for a driver
/// timeout, leaked VRAM or a hung process, which may leave running jobs unaffected.
pub fn has_failed(reason: &str) -> bool {
    ![DRIVER_TIMEOUT, leaks::LEAK, leaks::HUNG].contains(&reason)
}

impl Watcher {
    /// Creates the poller that reads GPU status through NVIDIA's management library (NVML). Also returns a channel that holds the
    /// latest reading.
    ///
    /// `library` is the path of a mock NVML for tests, or `None` for the real one. Process ids from the mock are taken to be in the
    /// worker's own PID namespace, whereas the real library reports the host's.
    pub fn new(
        library: Option<PathBuf>,
        dir: &Path,
        boot_id: &str,
    ) -> (Self, watch::Receiver<GpuSnapshot>) {
        let health_file = HealthFile::new(dir, boot_id);
        let mut tracker = health_file.read();
        tracker.quarantine_all(NOT_POLLED);
        let (sender, receiver) = watch::channel(GpuSnapshot::default());
        let watcher = Watcher {
            owners: Owners::new(library.is_some()),
            foreign: ForeignPrograms::default(),
            hung: HungCards::new(library.clone()),
            driver: Driver::new(library),
            tracker,
            health_file,
            leaks: Leaks::default(),
            polled: GpuSnapshot::default(),
            must_close: Arc::default(),
            sender,
        };
        watcher.sender.send_replace(watcher.snapshot());
        (watcher, receiver)
    }

    /// Polls the GPUs until nothing receives the results any more, or the machine turns out to have no NVIDIA driver. Notifying
    /// `poll_now` starts the next poll at once.
    pub async fn run(mut self, poll_now: Arc<Notify>) {
        loop {
            let must_close = self.must_close.load(Ordering::Relaxed);
            let mut polled = Ok(());
            match must_close {
                true => self.close().await,
                false => polled = self.poll().await,
            }
            self.polled.is_closed = must_close;
            let pause = match polled {
                Ok(()) => POLL_INTERVAL,
                Err(DriverError::Unavailable(Unavailable::Absent(reason)))
                    if self.tracker.is_empty() =>
                {
                    info!(reason, "no NVIDIA driver found; running without GPUs");
                    self.sender.send_replace(GpuSnapshot::default());
                    return;
                }
                Err(error) => {
                    self.fail(&error);
                    RETRY_AFTER
                }
            };
            self.publish();
            tokio::select! {
                () = sleep(pause) => {}
                () = poll_now.notified() => {}
                () = self.sender.closed() => return,
            }
        }
    }

    /// Ends the helpers, which would keep a GPU from being reset, and the driver from being unloaded.
    async fn close(&mut self) {
        self.hung.clear();
        self.driver.kill_helper().await;
        self.tracker.clear_cooldowns();
        (self.polled.usage, self.polled.readings, self.polled.trouble) =
            (Vec::new(), Vec::new(), None);
    }

    /// Polls all cards once. A broken card does not affect the others.
    async fn poll(&mut self) -> Result<(), DriverError> {
        match self.read_cards(false).await {
            // One card or the whole driver may hang, so quarantine every card until it responds.
            Err(DriverError::Timeout) => {
                self.fail(&DriverError::Timeout);
                self.publish();
                self.read_cards(true).await
            }
            done => done,
        }
    }

    /// Reads the status of every GPU from the driver.
    ///
    /// Normally the call fails as soon as one GPU times out, because the whole driver may be hung. The caller then repeats it with
    /// `after_timeout` set. In that mode, GPUs that time out are skipped, and each other GPU's status is published as soon as it is
    /// read.
    async fn read_cards(&mut self, after_timeout: bool) -> Result<(), DriverError> {
        let began = BootTime::now();
        self.start().await?;
        let count: u32 = self.driver.call(Request::Count).await?;
        // A driver can only be replaced while it is not working.
        if self.polled.cuda.is_none() || self.polled.trouble.is_some() || self.polled.is_closed {
            self.polled.cuda =
                self.driver.call(Request::CudaVersion).await.ok().or(self.polled.cuda);
        }
        let (mut poll, mut usage, mut readings) = (Poll::default(), Vec::new(), Vec::new());
        self.polled.driver_files = self.driver.call(Request::DriverFiles).await?;
        let mut responded = Vec::new();
        let mut whole_cards = 0;
        for index in 0..count {
            let mut card = self.card(index, after_timeout).await?;
            if let Ok(card) = &mut card {
                let leak = self.leaks.check(card, self.owners);
                card.fault = card.fault.take().or(leak);
            }
            poll.record(&mut self.tracker, index, &card, clock::wall_clock());
            if after_timeout {
                self.publish();
            }
            let Ok(card) = card else { continue };
            for part in &card.parts {
                let reading = self.read(part);
                whole_cards += usize::from(part.uuid == card.uuid);
                let holders = part.holders.as_deref().unwrap_or_default();
                let foreign_programs = self.foreign.list(holders, &reading);
                usage.push(GpuUsage { foreign_programs, ..usage_of(&card, part, &reading) });
                self.polled.modes.insert(reading.gpu.clone(), card.modes);
                readings.push(reading);
            }
            responded.push((index, card.uuid));
        }
        if after_timeout {
            self.hung.finish_poll(!responded.is_empty());
        }
        self.read_links(&responded).await;
        self.polled.trouble = poll.finish(&mut self.tracker);
        self.polled.order_is_certain =
            whole_cards == count as usize && whole_cards == self.tracker.gpus().len();
        (self.polled.usage, self.polled.readings, self.polled.looked_at) = (usage, readings, began);
        Ok(())
    }

    /// Reads the status of one physical GPU. The inner `Result` holds an error that affects only that GPU; the outer one holds an
    /// error that may affect the whole driver.
    async fn card(
        &mut self,
        index: u32,
        after_timeout: bool,
    ) -> Result<Result<Card, String>, DriverError> {
        if self.hung.contains(index) {
            return Ok(Err(DRIVER_TIMEOUT.to_owned()));
        }
        self.start().await?;
        match self.driver.call(Request::Card(index)).await {
            Ok(card) => Ok(Ok(card)),
            Err(DriverError::Failed(reason)) => Ok(Err(reason)),
            Err(DriverError::Timeout) => {
                let is_alone = after_timeout || self.hung.hangs_alone(index);
                self.hung.add(index);
                if is_alone {
                    Ok(Err(DRIVER_TIMEOUT.to_owned()))
                } else {
                    Err(DriverError::Timeout)
                }
            }
            Err(error @ DriverError::Unavailable(_)) => Err(error),
        }
    }

    /// Reads the PCIe and NVLink connections of cards for which they are unknown. Skipped while any card hangs, because each
    /// query touches all cards.
    async fn read_links(&mut self, cards: &[(u32, String)]) {
        if self.hung.count() > 0 {
            return;
        }
        for (index, uuid) in cards {
            if self.tracker.lacks_links(uuid) {
                // A card without link data is still usable, and counts as far from the others.
                let links = self.driver.call(Request::Links(*index)).await.unwrap_or_default();
                self.tracker.set_links(uuid, &links);
            }
        }
    }

    /// Initializes the NVIDIA driver. If that takes longer than a normal call may, marks all GPUs as unschedulable and keeps
    /// waiting.
    async fn start(&mut self) -> Result<(), DriverError> {
        self.driver.set_hung_cards(self.hung.count());
        if let Ok(started) = timeout(REPLY_TIMEOUT, self.driver.start()).await {
            return started;
        }
        self.fail(&DriverError::Timeout);
        self.publish();
        self.driver.start().await
    }

    fn fail(&mut self, error: &DriverError) {
        let reason = error.message();
        if self.polled.trouble.as_deref() != Some(reason) {
            warn!(reason, "all GPUs are unavailable; retrying");
        }
        self.tracker.quarantine_all(reason);
        self.polled.order_is_certain = false;
        self.polled.usage.clear();
        self.polled.readings.clear();
        self.polled.trouble = Some(reason.to_owned());
    }

    fn read(&self, part: &Part) -> Reading {
        let holders = part.holders.iter().flatten();
        let user = |holder: &Holder| User {
            owner: self.owners.lookup(holder.pid),
            memory: holder.memory.map(Bytes),
        };
        let users: Vec<User> = holders.clone().map(user).collect();
        let desktop = holders
            .zip(&users)
            .filter(|(holder, user)| holder.graphics && user.owner == Owner::Stranger);
        let desktop = Bytes(desktop.filter_map(|(holder, _)| holder.memory).sum());
        let blind = if part.holders.is_none() {
            Some("the driver does not list the processes that use VRAM")
        } else if !self.owners.knows_pids {
            Some(
                "the worker runs in a container, and the driver reports host pids, which the worker cannot match to jobs",
            )
        } else if users.iter().any(|user| user.memory.is_none()) {
            Some("the driver does not report VRAM usage per process")
        } else {
            None
        };
        Reading {
            gpu: GpuUuid::from(part.uuid.as_str()),
            total: Bytes(part.total),
            used: Bytes(part.used),
            free: Bytes(part.free),
            users,
            desktop: desktop.min(max_desktop_vram(Bytes(part.total))),
            unclaimed: Bytes(0),
            blind,
        }
    }

    fn snapshot(&self) -> GpuSnapshot {
        GpuSnapshot {
            gpus: self.tracker.gpus(),
            topology: self.tracker.topology(),
            cards: self.tracker.cards(),
            minors: self.tracker.minors(),
            suspected: self.leaks.unconfirmed(),
            ..self.polled.clone()
        }
    }

    fn publish(&mut self) {
        let snapshot = self.snapshot();
        for gpu in &snapshot.gpus {
            let before = self.sender.borrow().gpus.iter().find(|it| it.uuid == gpu.uuid).cloned();
            match &gpu.health {
                health if before.is_some_and(|before| before.health == *health) => {}
                GpuHealth::Healthy => info!(gpu = %gpu.uuid, "GPU is healthy"),
                GpuHealth::Quarantined { reason } => {
                    warn!(gpu = %gpu.uuid, reason, "GPU is quarantined");
                }
            }
        }
        self.health_file.write(&self.tracker);
        self.sender.send_replace(snapshot);
    }
}

/// Returns how much VRAM graphics programs outside DRIGS may use and still count as just a desktop session. Above that, as with a
/// game, they count as real users of the GPU. The threshold is 2 GiB, clamped to between 25% and 50% of the GPU's `total` VRAM.
fn max_desktop_vram(total: Bytes) -> Bytes {
    Bytes::from_gib(2).clamp(Bytes(total.0 / 4), Bytes(total.0 / 2))
}

fn usage_of(card: &Card, part: &Part, reading: &Reading) -> GpuUsage {
    let foreign = reading.used_by(|user| user.owner == Owner::Stranger);
    GpuUsage {
        gpu: reading.gpu.clone(),
        used: reading.used,
        foreign: foreign.min(reading.used),
        desktop: reading.desktop,
        reserved: Bytes(part.reserved),
        utilization: card.utilization,
        temperature: card.temperature,
        power: card.power.map(|milliwatts| milliwatts.div_ceil(1000)),
        guard: None,
        foreign_programs: Vec::new(),
    }
}

/// A process that uses VRAM and was not started by DRIGS.
#[derive(Clone, Debug)]
pub struct ForeignProcess {
    /// The UUID of the GPU that the process uses.
    pub gpu: String,
    pub holder: Holder,
}

/// Returns the processes that use this machine's GPUs and were not started by DRIGS. `data_dir` is the worker's data directory.
/// GPUs that cannot be read are skipped.
pub async fn foreign_processes(data_dir: &Path) -> Vec<ForeignProcess> {
    let library = Some(fake::library_path(data_dir)).filter(|library| library.exists());
    let owners = Owners::new(library.is_some());
    let mut driver = Driver::new(library);
    let mut processes = Vec::new();
    for index in 0..driver.call(Request::Count).await.unwrap_or(0) {
        let Ok(Card { parts, .. }) = driver.call(Request::Card(index)).await else { continue };
        for part in parts {
            let holders = part.holders.unwrap_or_default().into_iter();
            let foreign = holders.filter(|holder| owners.lookup(holder.pid) == Owner::Stranger);
            processes
                .extend(foreign.map(|holder| ForeignProcess { gpu: part.uuid.clone(), holder }));
        }
    }
    processes
}

/// Stores the GPU inventory and health in `gpus.json`, so that they survive an agent restart.
#[derive(Debug)]
struct HealthFile {
    path: PathBuf,
    boot_id: String,
    written: Option<HealthTracker>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    /// The kernel's boot id when `gpus.json` was written. A file from an earlier boot is ignored.
    boot_id: String,
    #[serde(rename = "ward")]
    tracker: HealthTracker,
}

impl HealthFile {
    fn new(dir: &Path, boot_id: &str) -> Self {
        HealthFile { path: dir.join("gpus.json"), boot_id: boot_id.to_owned(), written: None }
    }

    fn read(&self) -> HealthTracker {
        let record = fs::read(&self.path).ok();
        let record = record.and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok());
        // The first poll rebuilds a missing or corrupt record.
        let record = record.filter(|record| record.boot_id == self.boot_id);
        record.map(|record| record.tracker).unwrap_or_default()
    }

    fn write(&mut self, tracker: &HealthTracker) {
        if self.written.as_ref() == Some(tracker) {
            return;
        }
        // The next change retries the write. Until then, a restarted agent would read older data.
        if let Err(error) = self.try_write(tracker) {
            warn!(%error, path = %self.path.display(), "cannot save the GPU health record; GPU faults may be forgotten if the worker restarts");
        }
        self.written = Some(tracker.clone());
    }

    fn try_write(&self, tracker: &HealthTracker) -> io::Result<()> {
        let record = Record { boot_id: self.boot_id.clone(), tracker: tracker.clone() };
        let temp = self.path.with_extension("json.new");
        create_private(&temp)?.write_all(&serde_json::to_vec(&record)?)?;
        fs::rename(temp, &self.path)
    }
}

#[cfg(test)]
mod tests;
