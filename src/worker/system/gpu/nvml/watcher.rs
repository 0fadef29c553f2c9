//! Polls the driver every second, and publishes the GPUs' inventory, health and usage. Each card has its own helper, and one more
//! serves the whole machine, so a card that is slow or hangs delays no other.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};
use tracing::{info, warn};

use super::{
    client::Client,
    foreign::ForeignPrograms,
    health::HealthTracker,
    health_file::HealthFile,
    helper::{self, DriverError, Helper, Reply, Request, Survey},
    owner::Owners,
    reader::{Card, Unavailable},
    usage::{reading, usage_of},
};
use crate::system::clock::{self, BootTime};
use crate::system::gpu::delay::{Cause, Delay, NOT_RESPONDING};
use crate::system::gpu::snapshot::{GpuSnapshot, Reading};
use drigs_core::model::{Collect as _, GpuHealth, GpuUsage, GpuUuid};

/// The way to a machine's driver.
pub struct Driver {
    pub new_helper: Box<dyn Fn() -> Box<dyn Helper> + Send + Sync>,
    /// Whether the driver's pids are those of the worker's namespace.
    pub knows_pids: bool,
}

pub struct Watcher {
    driver: Driver,
    machine: Client,
    /// The last answer about the whole machine.
    survey: Option<Result<Survey, DriverError>>,
    /// The card whose links `machine` is reading.
    linking: Option<String>,
    /// By NVML index.
    cards: Vec<Slot>,
    opened_at: BootTime,
    tracker: HealthTracker,
    /// The GPUs of the previous boot, which are shown as waiting until the driver has started.
    expected: Option<HealthTracker>,
    foreign: ForeignPrograms,
    health_file: HealthFile,
    sender: watch::Sender<GpuSnapshot>,
    /// While this is set, the driver is kept closed.
    pub must_close: Arc<AtomicBool>,
}

struct Slot {
    client: Client,
    last: Option<Result<Card, String>>,
    /// One entry for each GPU of a card that could be read.
    readings: Vec<(Reading, GpuUsage)>,
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Driver {
    /// `library` is the path of a mock NVML, or `None` for the real one.
    pub fn new(library: Option<PathBuf>) -> Self {
        Driver {
            knows_pids: Owners::new(library.is_some()).knows_pids,
            new_helper: Box::new(move || Box::new(helper::Process::new(library.clone()))),
        }
    }
}

impl Watcher {
    /// Also returns a channel that holds the latest snapshot.
    pub fn new(driver: Driver, dir: &Path, boot_id: &str) -> (Self, watch::Receiver<GpuSnapshot>) {
        let health_file = HealthFile::new(dir, boot_id);
        let (mut stored, is_current) = health_file.read().unwrap_or_default();
        stored.forget_health();
        let (tracker, expected) =
            if is_current { (stored, None) } else { (HealthTracker::default(), Some(stored)) };
        let (sender, mut receiver) = watch::channel(GpuSnapshot::default());
        let mut watcher = Watcher {
            machine: Client::new((driver.new_helper)()),
            driver,
            survey: None,
            linking: None,
            cards: Vec::new(),
            opened_at: BootTime::now(),
            tracker,
            expected,
            foreign: ForeignPrograms::default(),
            health_file,
            must_close: Arc::default(),
            sender,
        };
        let first = watcher.snapshot(false);
        watcher.sender.send_replace(first);
        receiver.mark_unchanged();
        (watcher, receiver)
    }

    /// Polls the GPUs until nothing receives the results any more, or the machine turns out to have no NVIDIA driver. Notifying
    /// `poll_now` starts the next poll at once.
    pub async fn run(mut self, poll_now: Arc<Notify>) {
        loop {
            let must_close = self.must_close.load(Ordering::Relaxed);
            match must_close {
                true => self.close().await,
                false => self.poll().await,
            }
            if let Some(Err(DriverError::Unavailable(Unavailable::Absent(reason)))) = &self.survey
                && self.tracker.is_empty()
            {
                info!(reason, "no NVIDIA driver found; running without GPUs");
                self.sender.send_replace(GpuSnapshot::default());
                return;
            }
            self.publish(must_close);
            tokio::select! {
                biased;
                () = self.sender.closed() => return,
                () = poll_now.notified() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Ends the helpers, which would keep a GPU from being reset, and the driver from being unloaded.
    async fn close(&mut self) {
        futures::join!(self.machine.close(), close_cards(&mut self.cards));
        self.tracker.clear_cooldowns();
        self.tracker.forget_health();
        (self.survey, self.linking, self.opened_at) = (None, None, BootTime::now());
    }

    async fn poll(&mut self) {
        self.machine.ask(Request::Survey);
        self.ask_cards();
        self.collect_machine().await;
        // The survey may have found more cards.
        self.ask_cards();
        for index in 0..self.cards.len() {
            self.collect_card(index).await;
        }
        while let Some((index, card)) = self.card_without_links() {
            self.linking = Some(card);
            self.machine.ask(Request::Links(index));
            self.collect_machine().await;
        }
    }

    fn ask_cards(&mut self) {
        let Some(Ok(survey)) = self.survey else { return };
        let client = || Client::new((self.driver.new_helper)());
        self.cards.resize_with(survey.cards as usize, || Slot {
            client: client(),
            last: None,
            readings: Vec::new(),
        });
        (0..).zip(&mut self.cards).for_each(|(index, it)| it.client.ask(Request::Card(index)));
    }

    async fn collect_machine(&mut self) {
        let Some((_, answer)) = self.machine.answer().await else { return };
        self.expected = None;
        match (answer, self.linking.take()) {
            (Ok(Reply::Survey(survey)), _) => self.survey = Some(Ok(survey)),
            (Ok(Reply::Links(links)), Some(card)) => self.tracker.set_links(&card, &links),
            // A card without link data is still usable, and counts as far from the others.
            (Err(_), Some(card)) => self.tracker.set_links(&card, &Default::default()),
            (Err(error), None) => {
                let is_absent = matches!(error, DriverError::Unavailable(Unavailable::Absent(_)));
                let is_new = !matches!(&self.survey, Some(Err(last)) if *last == error);
                if is_new && !(is_absent && self.tracker.is_empty()) {
                    warn!(reason = error.message(), "all GPUs are unavailable; retrying");
                }
                close_cards(&mut self.cards).await;
                self.tracker.quarantine_all(error.message());
                self.survey = Some(Err(error));
            }
            (Ok(Reply::Card(..) | Reply::Links(_)), _) => {
                unreachable!("a reply matches its request")
            }
        }
    }

    async fn collect_card(&mut self, index: usize) {
        let slot = &mut self.cards[index];
        let Some((asked_at, answer)) = slot.client.answer().await else { return };
        slot.readings.clear();
        slot.last = Some(match answer {
            Ok(Reply::Card(card, identities)) => {
                self.tracker.update(index as u32, &card, clock::wall_clock());
                for part in &card.parts {
                    let reading = reading(part, &identities, self.driver.knows_pids, asked_at);
                    let holders = part.holders.as_deref().unwrap_or_default();
                    let foreign_programs = self.foreign.list(holders, &reading);
                    let usage = GpuUsage { foreign_programs, ..usage_of(&card, part, &reading) };
                    slot.readings.push((reading, usage));
                }
                Ok(*card)
            }
            Ok(Reply::Survey(_) | Reply::Links(_)) => unreachable!("a reply matches its request"),
            Err(error) => Err(error.message().to_owned()),
        });
    }

    /// Returns a card whose PCIe and NVLink connections can be read now. That query touches all cards, so none may hang.
    fn card_without_links(&self) -> Option<(u32, String)> {
        if !self.machine.is_idle() || !self.cards.iter().all(|it| it.client.is_idle()) {
            return None;
        }
        let cards = (0..).zip(&self.cards).filter_map(|(index, it)| Some((index, it.card()?)));
        let mut lacking = cards.filter(|(_, card)| self.tracker.lacks_links(&card.uuid));
        lacking.next().map(|(index, card)| (index, card.uuid.clone()))
    }

    fn delay(&self, index: usize) -> Option<Delay> {
        match self.cards.get(index).filter(|it| it.last.is_some()) {
            Some(slot) => slot.client.late_since().map(|since| Delay { cause: Cause::Slow, since }),
            None => Some(Delay { cause: Cause::Starting, since: self.opened_at }),
        }
    }

    /// Marks the cards that cannot be read. Returns what may have left GPUs out of the inventory.
    fn find_trouble(&mut self) -> Option<String> {
        match &self.survey {
            None => {
                let delay = self.delay(0)?;
                Some(delay.overdue().unwrap_or(delay.cause.describe()).to_owned())
            }
            Some(Err(error)) => Some(error.message().to_owned()),
            Some(Ok(_)) => {
                let is_known = |index| self.tracker.indices().any(|it| it.1 == index);
                let answers = self.cards.iter().enumerate().map(|(index, slot)| match &slot.last {
                    Some(last) => Some(last.as_ref().map_err(String::as_str)),
                    None => (!is_known(index)).then_some(Err(NOT_RESPONDING)),
                });
                let answers = Vec::from_iter(answers);
                Some(self.tracker.check_listed(&answers).join("; ")).filter(|it| !it.is_empty())
            }
        }
    }

    fn snapshot(&mut self, is_closed: bool) -> GpuSnapshot {
        let trouble = if is_closed { None } else { self.find_trouble() };
        let tracker = self.expected.as_ref().unwrap_or(&self.tracker);
        let (gpus, survey) = (tracker.gpus(), self.survey.as_ref().and_then(|it| it.as_ref().ok()));
        let delays =
            tracker.indices().filter_map(|(gpu, index)| Some((gpu.clone(), self.delay(index)?)));
        let slots = self.cards.iter().filter(|it| it.client.late_since().is_none());
        // A helper that started after a card was lost numbers the others differently, so two helpers can read one card.
        let mut readings = BTreeMap::new();
        let mut modes = self.sender.borrow().modes.clone();
        for (slot, card) in slots.filter_map(|it| Some((it, it.card()?))) {
            for entry in &slot.readings {
                modes.insert(entry.0.gpu.clone(), card.modes);
                readings.insert(&entry.0.gpu, entry);
            }
        }
        let (readings, usage): (Vec<_>, _) =
            gpus.iter().filter_map(|it| readings.get(&it.uuid).copied().cloned()).unzip();
        let cards = tracker.cards();
        let is_whole = |gpu: &GpuUuid| cards.get(gpu).is_some_and(|it| it == gpu.as_str());
        let whole = readings.iter().filter(|it| is_whole(&it.gpu)).count();
        let before = self.sender.borrow();
        GpuSnapshot {
            topology: tracker.topology(),
            cuda: survey.and_then(|it| it.cuda).or(before.cuda),
            minors: tracker.minors(),
            order_is_certain: survey.is_some_and(|it| it.cards as usize == whole)
                && whole == gpus.len(),
            delays: delays.into_map(),
            looked_at: BootTime::now(),
            driver_files: survey.map_or(before.driver_files, |it| it.files),
            gpus,
            cards,
            usage,
            readings,
            trouble,
            modes,
            is_closed,
        }
    }

    fn publish(&mut self, is_closed: bool) {
        let snapshot = self.snapshot(is_closed);
        log_changes(&self.sender.borrow(), &snapshot);
        if self.expected.is_none() {
            self.health_file.write(&self.tracker);
        }
        self.sender.send_replace(snapshot);
    }
}

impl Slot {
    fn card(&self) -> Option<&Card> {
        self.last.as_ref()?.as_ref().ok()
    }
}

async fn close_cards(cards: &mut [Slot]) {
    let mut closing = Vec::new();
    for slot in cards {
        (slot.last, slot.readings) = (None, Vec::new());
        closing.push(slot.client.close());
    }
    join_all(closing).await;
}

fn log_changes(before: &GpuSnapshot, now: &GpuSnapshot) {
    for gpu in now.gpus.iter().filter(|_| !now.is_closed) {
        let cause = |it: &GpuSnapshot| it.delays.get(&gpu.uuid).map(|it| it.cause);
        let is_same = before.gpus.iter().any(|it| it.uuid == gpu.uuid && it.health == gpu.health);
        match (&gpu.health, cause(now)) {
            (GpuHealth::Quarantined { .. }, _) if is_same => {}
            (GpuHealth::Quarantined { reason }, _) => {
                warn!(gpu = %gpu.uuid, reason, "GPU is quarantined")
            }
            (GpuHealth::Healthy, same) if is_same && same == cause(before) => {}
            (GpuHealth::Healthy, Some(cause)) => {
                info!(gpu = %gpu.uuid, reason = cause.describe(), "GPU is waiting")
            }
            (GpuHealth::Healthy, None) => info!(gpu = %gpu.uuid, "GPU is healthy"),
        }
    }
}
