//! Retries unresponsive cards through a separate helper process, so that they do not delay the regular polls.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    helper::{Driver, Request, Trouble},
    reader::Card,
};

/// The set of unresponsive cards, by NVML index.
#[derive(Debug)]
pub struct Silent {
    library: Option<PathBuf>,
    cards: watch::Sender<BTreeSet<u32>>,
    /// Cards that last hung while others responded. If one hangs again, the driver as a whole is not suspected.
    alone: BTreeSet<u32>,
    asking: Option<AbortOnDropHandle<()>>,
}

const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Maximum response time of a recovered card. A slower card would probably time out again.
const PROMPT: Duration = Duration::from_secs(1);

impl Silent {
    pub fn new(library: Option<PathBuf>) -> Self {
        let (cards, _) = watch::channel(BTreeSet::new());
        Silent { library, cards, alone: BTreeSet::new(), asking: None }
    }

    pub fn has(&self, card: u32) -> bool {
        self.cards.borrow().contains(&card)
    }

    pub fn count(&self) -> usize {
        self.cards.borrow().len()
    }

    /// Marks a card as unresponsive, and retries it in the background until it responds.
    pub fn add(&mut self, card: u32) {
        self.cards.send_modify(|cards| _ = cards.insert(card));
        self.asking.get_or_insert_with(|| {
            let driver = Driver::new(self.library.clone());
            AbortOnDropHandle::new(tokio::spawn(ask(driver, self.cards.clone())))
        });
    }

    /// Records the result of polling all cards. If none responded, the driver hung, and no single card is blamed.
    pub fn judge(&mut self, has_others: bool) {
        self.alone = if has_others { self.cards.borrow().clone() } else { BTreeSet::new() };
    }

    pub fn hangs_alone(&self, card: u32) -> bool {
        self.alone.contains(&card)
    }
}

/// Retries the unresponsive `cards` forever, removing each card that responds.
async fn ask(mut driver: Driver, cards: watch::Sender<BTreeSet<u32>>) {
    let mut changes = cards.subscribe();
    loop {
        if cards.borrow().is_empty() {
            driver.give_up().await;
        }
        if changes.wait_for(|cards| !cards.is_empty()).await.is_err() {
            return;
        }
        let silent = cards.borrow().clone();
        let mut is_any_back = false;
        for card in silent {
            if is_back(&mut driver, card).await {
                cards.send_modify(|cards| _ = cards.remove(&card));
                is_any_back = true;
            }
        }
        // If one card recovered, the others may have too, so retry without a delay.
        if !is_any_back {
            sleep(RETRY_AFTER).await;
        }
    }
}

async fn is_back(driver: &mut Driver, card: u32) -> bool {
    if driver.start().await.is_err() {
        return false;
    }
    let asked = Instant::now();
    match driver.ask::<Card>(Request::Card(card)).await {
        Ok(_) | Err(Trouble::Refused(_)) => asked.elapsed() < PROMPT,
        Err(Trouble::Silent | Trouble::Unavailable(_)) => false,
    }
}
