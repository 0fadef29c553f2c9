//! Monitors NVIDIA GPUs. One task polls NVML every second through a killable helper process and publishes the result, so no other
//! code waits for the driver.

mod helper;
mod leaks;
mod links;
mod owner;
mod raw;
mod reader;
mod silent;
pub(crate) mod snapshot;
mod ward;
mod xid;

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};
use tracing::{info, warn};

pub use self::{
    helper::run_if_asked,
    owner::{Owner, Trace},
    raw::Holder,
};
use self::{
    helper::{ANSWER_DEADLINE, Driver, Request, Trouble},
    leaks::Leaks,
    owner::Owners,
    reader::{Card, Part, Unavailable},
    silent::Silent,
    ward::{Round, Ward},
};
use super::{
    Sight, fake,
    guard::{Reading, User},
};
use crate::{
    model::{Bytes, GpuHealth, GpuUsage, GpuUuid},
    worker::{
        attempt_dir::create_private,
        clock::{self, BootTime},
    },
};

/// Polls the NVIDIA driver and publishes GPU snapshots.
#[derive(Debug)]
pub struct Watcher {
    driver: Driver,
    ward: Ward,
    owners: Owners,
    records: Records,
    silent: Silent,
    leaks: Leaks,
    order_is_certain: bool,
    usage: Vec<GpuUsage>,
    readings: Vec<Reading>,
    /// The current error of the driver, or of cards that have never been read.
    trouble: Option<String>,
    looked_at: BootTime,
    seen: watch::Sender<Sight>,
}

const LOOK_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(5);
pub const SILENT: &str = "the NVIDIA driver is not responding";
const NOT_SEEN: &str = "the NVIDIA driver has not responded since the worker started";

/// Whether a quarantine reason means that the GPU itself failed. With other reasons, running jobs may be unaffected.
pub fn has_failed(reason: &str) -> bool {
    ![SILENT, leaks::LEAK, leaks::HUNG].contains(&reason)
}

impl Watcher {
    /// Creates a watcher for the mock `library`, or for the system's NVML if `None`. A mock reports pids of this pid namespace.
    pub fn new(
        library: Option<PathBuf>,
        dir: &Path,
        boot_id: &str,
    ) -> (Self, watch::Receiver<Sight>) {
        let records = Records::new(dir, boot_id);
        let mut ward = records.read();
        ward.quarantine_all(NOT_SEEN);
        let (seen, receiver) = watch::channel(Sight::default());
        let watcher = Watcher {
            owners: Owners::new(library.is_some()),
            silent: Silent::new(library.clone()),
            driver: Driver::new(library),
            ward,
            records,
            leaks: Leaks::default(),
            order_is_certain: false,
            usage: Vec::new(),
            readings: Vec::new(),
            trouble: None,
            looked_at: BootTime::default(),
            seen,
        };
        watcher.seen.send_replace(watcher.sight());
        (watcher, receiver)
    }

    /// Polls until all receivers are dropped, or the machine turns out to have no driver. Notifying `poll_now` skips the wait.
    pub async fn run(mut self, hurry: Arc<Notify>) {
        loop {
            let pause = match self.look().await {
                Ok(()) => LOOK_EVERY,
                Err(Trouble::Unavailable(Unavailable::Absent(why))) if self.ward.is_empty() => {
                    info!(reason = why, "no NVIDIA driver found; running without GPUs");
                    self.seen.send_replace(Sight::default());
                    return;
                }
                Err(trouble) => {
                    self.fail(&trouble);
                    RETRY_AFTER
                }
            };
            self.publish();
            tokio::select! {
                () = sleep(pause) => {}
                () = hurry.notified() => {}
                () = self.seen.closed() => return,
            }
        }
    }

    /// Polls all cards once. A broken card does not affect the others.
    async fn look(&mut self) -> Result<(), Trouble> {
        match self.ask_all(false).await {
            // One card or the whole driver may hang, so quarantine every card until it responds.
            Err(Trouble::Silent) => {
                self.fail(&Trouble::Silent);
                self.publish();
                self.ask_all(true).await
            }
            done => done,
        }
    }

    /// Reads every card. With `after_timeout`, each card that responds is published at once, and a timeout affects only its card.
    async fn ask_all(&mut self, in_doubt: bool) -> Result<(), Trouble> {
        let began = BootTime::now();
        self.start().await?;
        let count: u32 = self.driver.ask(Request::Count).await?;
        let (mut round, mut usage, mut readings) = (Round::default(), Vec::new(), Vec::new());
        let mut answered = Vec::new();
        let mut whole_cards = 0;
        for index in 0..count {
            let mut card = self.card(index, in_doubt).await?;
            if let Ok(card) = &mut card {
                let leak = self.leaks.of(card, self.owners);
                card.sick = card.sick.take().or(leak);
            }
            round.note(&mut self.ward, index, &card, clock::wall_clock());
            if in_doubt {
                self.publish();
            }
            let Ok(card) = card else { continue };
            for part in &card.parts {
                let reading = self.read(part);
                whole_cards += usize::from(part.uuid == card.uuid);
                usage.push(usage_of(&card, part, &reading));
                readings.push(reading);
            }
            answered.push((index, card.uuid));
        }
        if in_doubt {
            self.silent.judge(!answered.is_empty());
        }
        self.connect(&answered).await;
        self.trouble = round.close(&mut self.ward);
        self.order_is_certain =
            whole_cards == count as usize && whole_cards == self.ward.gpus().len();
        (self.usage, self.readings, self.looked_at) = (usage, readings, began);
        Ok(())
    }

    /// Reads one card. The inner error concerns only that card; the outer error may concern the whole driver.
    async fn card(&mut self, index: u32, in_doubt: bool) -> Result<Result<Card, String>, Trouble> {
        if self.silent.has(index) {
            return Ok(Err(SILENT.to_owned()));
        }
        self.start().await?;
        match self.driver.ask(Request::Card(index)).await {
            Ok(card) => Ok(Ok(card)),
            Err(Trouble::Refused(why)) => Ok(Err(why)),
            Err(Trouble::Silent) => {
                let is_alone = in_doubt || self.silent.hangs_alone(index);
                self.silent.add(index);
                if is_alone { Ok(Err(SILENT.to_owned())) } else { Err(Trouble::Silent) }
            }
            Err(trouble @ Trouble::Unavailable(_)) => Err(trouble),
        }
    }

    /// Reads the links of cards that have none recorded. Skipped while a card hangs, because each query touches all cards.
    async fn connect(&mut self, cards: &[(u32, String)]) {
        if self.silent.count() > 0 {
            return;
        }
        for (index, uuid) in cards {
            if self.ward.lacks_links(uuid) {
                // A card without link data is still usable, and counts as far from the others.
                let links = self.driver.ask(Request::Links(*index)).await.unwrap_or_default();
                self.ward.connect(uuid, &links);
            }
        }
    }

    /// Initializes the driver. If that is slow, the GPUs are quarantined in the meantime.
    async fn start(&mut self) -> Result<(), Trouble> {
        self.driver.excuse(self.silent.count());
        if let Ok(started) = timeout(ANSWER_DEADLINE, self.driver.start()).await {
            return started;
        }
        self.fail(&Trouble::Silent);
        self.publish();
        self.driver.start().await
    }

    fn fail(&mut self, trouble: &Trouble) {
        let why = match trouble {
            Trouble::Unavailable(Unavailable::Absent(why) | Unavailable::Broken(why))
            | Trouble::Refused(why) => why,
            Trouble::Silent => SILENT,
        };
        if self.trouble.as_deref() != Some(why) {
            warn!(reason = why, "all GPUs are unavailable; retrying");
        }
        self.ward.quarantine_all(why);
        self.order_is_certain = false;
        self.usage.clear();
        self.readings.clear();
        self.trouble = Some(why.to_owned());
    }

    fn read(&self, part: &Part) -> Reading {
        let holders = part.holders.iter().flatten();
        let user = |holder: &Holder| User {
            owner: self.owners.of(holder.pid),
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
            Some("the worker runs in a container, and the driver reports host pids")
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

    fn sight(&self) -> Sight {
        Sight {
            gpus: self.ward.gpus(),
            topology: self.ward.topology(),
            cards: self.ward.cards(),
            minors: self.ward.minors(),
            order_is_certain: self.order_is_certain,
            suspected: self.leaks.unconfirmed(),
            usage: self.usage.clone(),
            readings: self.readings.clone(),
            trouble: self.trouble.clone(),
            looked_at: self.looked_at,
        }
    }

    fn publish(&mut self) {
        let sight = self.sight();
        for gpu in &sight.gpus {
            let before = self.seen.borrow().gpus.iter().find(|it| it.uuid == gpu.uuid).cloned();
            match &gpu.health {
                health if before.is_some_and(|before| before.health == *health) => {}
                GpuHealth::Healthy => info!(gpu = %gpu.uuid, "GPU is healthy"),
                GpuHealth::Quarantined { reason } => {
                    warn!(gpu = %gpu.uuid, reason, "GPU is quarantined");
                }
            }
        }
        self.records.write(&self.ward);
        self.seen.send_replace(sight);
    }
}

/// The most graphics memory that counts as a desktop session, and not as a game or a renderer: a quarter of the card or 2 GiB,
/// whichever is more, but at most half of the card.
fn max_desktop_vram(total: Bytes) -> Bytes {
    Bytes::from_gib(2).clamp(Bytes(total.0 / 4), Bytes(total.0 / 2))
}

fn usage_of(card: &Card, part: &Part, reading: &Reading) -> GpuUsage {
    let strangers = reading.users.iter().filter(|user| user.owner == Owner::Stranger);
    let foreign = strangers.filter_map(|user| user.memory).map(|memory| memory.0).sum();
    GpuUsage {
        gpu: reading.gpu.clone(),
        used: reading.used,
        foreign: Bytes(foreign).min(reading.used),
        desktop: reading.desktop,
        reserved: Bytes(part.reserved),
        utilization: card.utilization,
        temperature: card.temperature,
        power: card.power.map(|milliwatts| milliwatts.div_ceil(1000)),
        guard: None,
    }
}

/// A process that uses VRAM and was not started by DRIGS.
#[derive(Clone, Debug)]
pub struct Stranger {
    /// The UUID of the GPU that the process uses.
    pub gpu: String,
    pub holder: Holder,
}

/// Returns the foreign processes on the GPUs of the worker in `data_dir`. Cards that cannot be read are skipped.
pub async fn strangers(data_dir: &Path) -> Vec<Stranger> {
    let library = Some(fake::installed(data_dir)).filter(|library| library.exists());
    let owners = Owners::new(library.is_some());
    let mut driver = Driver::new(library);
    let mut strangers = Vec::new();
    for index in 0..driver.ask(Request::Count).await.unwrap_or(0) {
        let Ok(Card { parts, .. }) = driver.ask(Request::Card(index)).await else { continue };
        for part in parts {
            let holders = part.holders.unwrap_or_default().into_iter();
            let foreign = holders.filter(|holder| owners.of(holder.pid) == Owner::Stranger);
            strangers.extend(foreign.map(|holder| Stranger { gpu: part.uuid.clone(), holder }));
        }
    }
    strangers
}

/// Stores the GPU inventory and health in `gpus.json`, so that they survive an agent restart.
#[derive(Debug)]
struct Records {
    path: PathBuf,
    boot_id: String,
    written: Option<Ward>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    /// The boot during which the record was written. A record from an earlier boot is ignored.
    boot_id: String,
    ward: Ward,
}

impl Records {
    fn new(dir: &Path, boot_id: &str) -> Self {
        Records { path: dir.join("gpus.json"), boot_id: boot_id.to_owned(), written: None }
    }

    fn read(&self) -> Ward {
        let record = fs::read(&self.path).ok();
        let record = record.and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok());
        // The first poll rebuilds a missing or corrupt record.
        let record = record.filter(|record| record.boot_id == self.boot_id);
        record.map(|record| record.ward).unwrap_or_default()
    }

    fn write(&mut self, ward: &Ward) {
        if self.written.as_ref() == Some(ward) {
            return;
        }
        match self.try_write(ward) {
            Ok(()) => {}
            // The next change retries the write. Until then, a restarted agent would read older data.
            Err(error) => {
                warn!(%error, path = %self.path.display(), "cannot save the GPU health record")
            }
        }
        self.written = Some(ward.clone());
    }

    fn try_write(&self, ward: &Ward) -> io::Result<()> {
        let record = Record { boot_id: self.boot_id.clone(), ward: ward.clone() };
        let draft = self.path.with_extension("json.new");
        create_private(&draft)?.write_all(&serde_json::to_vec(&record)?)?;
        fs::rename(draft, &self.path)
    }
}

#[cfg(test)]
mod tests;
