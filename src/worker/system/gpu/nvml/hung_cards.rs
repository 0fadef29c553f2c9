//! Retries GPUs on which NVML calls hang, using a separate helper process so that they do not delay the polling of the other GPUs.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    helper::{Driver, DriverError, Request},
    reader::Card,
};

/// The set of unresponsive cards, by NVML index.
#[derive(Debug)]
pub struct HungCards {
    library: Option<PathBuf>,
    cards: watch::Sender<BTreeSet<u32>>,
    /// The GPUs that timed out in a poll in which other GPUs responded. If one of them times out again, the worker assumes that
    /// this GPU is faulty, not that the whole driver hangs.
    alone: BTreeSet<u32>,
    retry_task: Option<AbortOnDropHandle<()>>,
}

const RETRY_AFTER: Duration = Duration::from_secs(5);
/// A hung GPU counts as recovered only if it responds within this time. A slower GPU would probably time out again.
const MAX_RESPONSE_TIME: Duration = Duration::from_secs(1);

impl HungCards {
    pub fn new(library: Option<PathBuf>) -> Self {
        let (cards, _) = watch::channel(BTreeSet::new());
        HungCards { library, cards, alone: BTreeSet::new(), retry_task: None }
    }

    /// Forgets all cards, and ends their retries.
    pub fn clear(&mut self) {
        *self = HungCards::new(self.library.take());
    }

    pub fn contains(&self, card: u32) -> bool {
        self.cards.borrow().contains(&card)
    }

    pub fn count(&self) -> usize {
        self.cards.borrow().len()
    }

    /// Marks a card as unresponsive, and retries it in the background until it responds.
    pub fn add(&mut self, card: u32) {
        self.cards.send_modify(|cards| _ = cards.insert(card));
        self.retry_task.get_or_insert_with(|| {
            let driver = Driver::new(self.library.clone());
            AbortOnDropHandle::new(drigs_client::spawn(retry(driver, self.cards.clone())))
        });
    }

    /// Records at the end of a poll whether to blame the GPUs that timed out, or the driver. The GPUs are blamed if any other GPU
    /// responded (`has_others`). If none did, the whole driver may be hung.
    pub fn finish_poll(&mut self, has_others: bool) {
        self.alone = if has_others { self.cards.borrow().clone() } else { BTreeSet::new() };
    }

    pub fn hangs_alone(&self, card: u32) -> bool {
        self.alone.contains(&card)
    }
}

/// Retries the unresponsive `cards` forever, removing each card that responds.
async fn retry(mut driver: Driver, cards: watch::Sender<BTreeSet<u32>>) {
    let mut changes = cards.subscribe();
    loop {
        if cards.borrow().is_empty() {
            driver.kill_helper().await;
        }
        if changes.wait_for(|cards| !cards.is_empty()).await.is_err() {
            return;
        }
        let hung = cards.borrow().clone();
        let mut any_recovered = false;
        for card in hung {
            if responds(&mut driver, card).await {
                cards.send_modify(|cards| _ = cards.remove(&card));
                any_recovered = true;
            }
        }
        // If one card recovered, the others may have too, so retry without a delay.
        if !any_recovered {
            sleep(RETRY_AFTER).await;
        }
    }
}

async fn responds(driver: &mut Driver, card: u32) -> bool {
    if driver.start().await.is_err() {
        return false;
    }
    let started = Instant::now();
    match driver.call::<Card>(Request::Card(card)).await {
        Ok(_) | Err(DriverError::Failed(_)) => started.elapsed() < MAX_RESPONSE_TIME,
        Err(DriverError::Timeout | DriverError::Unavailable(_)) => false,
    }
}
