//! Accumulates the utilization of allocated GPUs from worker reports. It changes too often for the Raft log, so each controller
//! stores what it measured as leader, and usage reports sum over all controllers.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tracing::warn;

use crate::hands::Hands;
use crate::model::{Account, GpuUsage, Millis, Timestamp, Usage, WorkerId};
use crate::raft::Raft;
use crate::state::State;
use crate::store::{self, UsageQuery, UsageSums};

#[derive(Clone)]
pub struct Meter {
    hands: Hands,
    file: PathBuf,
    book: Arc<Mutex<Book>>,
}

/// Measurements that have not been written to the file yet.
#[derive(Default)]
struct Book {
    /// The time of each worker's last report.
    heard: BTreeMap<WorkerId, Timestamp>,
    sums: BTreeMap<Account, Usage>,
    written: Timestamp,
}

const FILE: &str = "usage.db";
/// A longer gap between two reports counts as unmeasured.
const MOST_APART: Millis = Millis::from_secs(60);
const WRITE_EVERY: Millis = Millis::from_secs(60);
/// Bounds the buffer's memory when the disk hangs.
const MOST_ACCOUNTS: usize = 100_000;

impl Meter {
    pub fn new(raft: &Raft) -> Meter {
        let (hands, file) = (raft.hands().clone(), raft.dir().join(FILE));
        Meter { hands, file, book: Arc::default() }
    }

    /// Records a worker's GPU utilization, which is assumed constant since its previous report.
    pub fn note(&self, state: &State, worker: WorkerId, told: &[GpuUsage], now: Timestamp) {
        let mut book = self.book();
        let before = book.heard.insert(worker, now);
        let Some(from) = before.filter(|at| now.since(*at) <= MOST_APART) else { return };
        for (account, usage) in told.iter().flat_map(|gpu| state.measured(worker, gpu, from, now)) {
            if book.sums.len() < MOST_ACCOUNTS || book.sums.contains_key(&account) {
                *book.sums.entry(account).or_default() += usage;
            }
        }
    }

    /// Writes the buffered measurements to the file, at most once per [`FLUSH_INTERVAL`].
    pub async fn write_if_due(&self, now: Timestamp) {
        let is_due = {
            let mut book = self.book();
            let is_due = !book.sums.is_empty() && now.since(book.written) >= WRITE_EVERY;
            if is_due {
                book.written = now;
                book.heard.retain(|_, at| now.since(*at) <= MOST_APART);
            }
            is_due
        };
        if is_due {
            let this = self.clone();
            // This fails only when the process is exiting.
            let _ = self.hands.blocking(move || this.write()).await;
        }
    }

    /// Returns the totals that this controller measured.
    pub async fn sums(&self, query: UsageQuery) -> UsageSums {
        let this = self.clone();
        let read = self.hands.blocking(move || {
            this.write();
            store::sums_of_own(&this.file, &query)
        });
        match read.await {
            Ok(Ok(sums)) => sums,
            Ok(Err(error)) => {
                warn!(%error, "cannot read GPU utilization from usage.db; deleting the file resets the measurements");
                UsageSums::default()
            }
            Err(_) => UsageSums::default(),
        }
    }

    fn write(&self) {
        let sums = std::mem::take(&mut self.book().sums);
        if sums.is_empty() {
            return;
        }
        if let Err(error) = store::add_to_own(&self.file, &sums) {
            warn!(%error, "cannot write usage.db; recent GPU utilization measurements are lost");
        }
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for Meter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Meter").field("file", &self.file).finish_non_exhaustive()
    }
}
