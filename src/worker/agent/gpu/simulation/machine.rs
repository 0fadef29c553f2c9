//! A machine with a slow driver, in simulated time.

use std::{sync::Arc, time::Duration};

use fake_nvml::delays::Delays;
use futures::future::{BoxFuture, pending};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::system::gpu::cuda::probe::{self, Depth};
use crate::system::gpu::nvml::helper::{Answer, DriverError, Helper, Reply, Request, Survey};
use crate::system::gpu::nvml::snapshot::{Card, Part};
use crate::system::gpu::nvml::{Driver, raw::Holder};
use crate::system::gpu::snapshot::{Owner, Trace};

#[derive(Clone, Debug)]
pub struct Machine {
    pub state: Arc<Mutex<State>>,
    /// Held while a context is created.
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
pub struct State {
    pub delays: Delays,
    /// The share of readings, in thousandths, whose helper crashes or never returns.
    pub mishaps: u64,
    /// Whether the driver reports no VRAM for processes, as under WSL.
    pub is_blind: bool,
    pub cards: Vec<Slot>,
    pub open_helpers: usize,
    draws: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Slot {
    /// The job that uses [`JOB_VRAM`].
    pub job: Option<u32>,
    pub freed_at: Option<Instant>,
    pub fault: Option<Fault>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Lost,
    Xid,
    Hang,
    Leak,
}

#[derive(Debug)]
struct Process {
    machine: Machine,
    is_open: bool,
}

const VRAM: u64 = 24 << 30;
const JOB_VRAM: u64 = 20 << 30;

impl Machine {
    pub fn new(cards: usize, delays: Delays) -> Self {
        let state = State { delays, cards: vec![Slot::default(); cards], ..State::default() };
        Machine { state: Arc::new(Mutex::new(state)), turn: Arc::default() }
    }

    pub fn driver(&self) -> Driver {
        let machine = self.clone();
        let new_helper =
            move || Box::new(Process { machine: machine.clone(), is_open: false }) as _;
        Driver { new_helper: Box::new(new_helper), knows_pids: true }
    }

    pub async fn probe(self, depth: Depth) -> probe::Answer {
        if depth != Depth::Versions {
            self.create_context().await;
        }
        Ok(())
    }

    pub async fn create_context(&self) {
        let _turn = self.turn.lock().await;
        sleep(self.draw(|it| it.context_ms)).await;
    }

    pub fn draw(&self, bounds: fn(&Delays) -> [u64; 2]) -> Duration {
        let mut state = self.state.lock();
        state.draws += 1;
        state.delays.draw(bounds(&state.delays), state.draws)
    }

    async fn read(&self, index: usize) -> Answer {
        let luck = self.draw(|_| [0, 999]).as_millis() as u64;
        let (has_mishap, hangs) = {
            let state = self.state.lock();
            (luck < state.mishaps, state.cards[index].fault == Some(Fault::Hang))
        };
        if hangs || has_mishap && luck.is_multiple_of(2) {
            pending::<()>().await;
        } else if has_mishap {
            return Err(DriverError::NoAnswer(String::from("crashed")));
        }
        // The driver may take its values long before it returns them.
        let answer = self.state.lock().card(index);
        drop(self.turn.lock().await);
        sleep(self.draw(|it| it.reading_ms)).await;
        answer
    }
}

impl State {
    fn card(&self, index: usize) -> Answer {
        let slot = &self.cards[index];
        if slot.fault == Some(Fault::Lost) {
            return Err(DriverError::Failed(String::from("the GPU has fallen off the bus")));
        }
        let memory = (!self.is_blind).then_some(JOB_VRAM);
        let holders = Vec::from_iter(slot.job.map(|pid| Holder { pid, memory, graphics: false }));
        let owners = slot.job.map(|pid| (pid, (Owner::Job(Trace::Nonce(pid.to_string())), false)));
        let (uuid, used) = (format!("GPU-{index}"), if slot.is_free() { 0 } else { JOB_VRAM });
        let part = Part {
            uuid: uuid.clone(),
            model: String::from("RTX 4090"),
            total: VRAM,
            used,
            free: VRAM - used,
            reserved: 0,
            holders: Some(holders),
        };
        let card = Card {
            uuid,
            bus: format!("0000:{index:02}:00.0"),
            minor: None,
            capability: None,
            parts: vec![part],
            utilization: None,
            temperature: None,
            power: None,
            ecc_errors: None,
            xids: Vec::from_iter((slot.fault == Some(Fault::Xid)).then_some(79)),
            reports_recovery_action: false,
            fault: None,
            modes: Default::default(),
        };
        Ok(Reply::Card(Box::new(card), owners.into_iter().collect()))
    }
}

impl Slot {
    pub fn is_free(&self) -> bool {
        self.job.is_none()
            && self.freed_at.is_none_or(|it| it <= Instant::now())
            && self.fault != Some(Fault::Leak)
    }
}

impl Helper for Process {
    fn start(&mut self) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(async {
            if self.machine.state.lock().open_helpers == 0 {
                sleep(self.machine.draw(|it| it.start_ms)).await;
            }
            let was_open = std::mem::replace(&mut self.is_open, true);
            self.machine.state.lock().open_helpers += usize::from(!was_open);
            Ok(())
        })
    }

    fn call(&mut self, request: Request) -> BoxFuture<'_, Answer> {
        Box::pin(async move {
            let cards = self.machine.state.lock().cards.len() as u32;
            match request {
                Request::Survey => Ok(Reply::Survey(Survey { cards, cuda: None, files: 0 })),
                Request::Card(index) => self.machine.read(index as usize).await,
                Request::Links(_) => Ok(Reply::Links(Default::default())),
            }
        })
    }

    fn stop(&mut self) -> BoxFuture<'_, ()> {
        self.machine.state.lock().open_helpers -= usize::from(std::mem::take(&mut self.is_open));
        Box::pin(async {})
    }
}
