//! Accumulates the utilization of allocated GPUs from worker reports. The data changes too often to replicate through Raft, so each
//! controller stores what it measured while it was the leader, and usage reports add up the data of all controllers.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use parking_lot::Mutex;
use tracing::warn;

use crate::blocking::BlockingExecutor;
use crate::raft::Raft;
use crate::store::{self, UsageQuery, UsageSums};
use drigs_core::model::{Account, GpuUsage, Millis, Timestamp, Usage, WorkerId};
use drigs_core::state::State;

#[derive(Clone, derive_more::Debug)]
#[debug("Meter {{ file: {file:?}, .. }}")]
pub struct Meter {
    executor: BlockingExecutor,
    file: PathBuf,
    buffer: Arc<Mutex<Buffer>>,
}

/// GPU utilization measurements that have not been written to `usage.db` yet.
#[derive(Default)]
struct Buffer {
    /// The time of each worker's last report.
    last_report: BTreeMap<WorkerId, Timestamp>,
    sums: BTreeMap<Account, Usage>,
    flushed_at: Timestamp,
}

const FILE: &str = "usage.db";
/// If two reports from a worker are further apart than this, its GPU utilization between them counts as unmeasured.
const MAX_REPORT_GAP: Millis = Millis::from_secs(60);
const FLUSH_INTERVAL: Millis = Millis::from_secs(60);
/// Maximum number of buffered GPU utilization entries. This bounds memory use when the disk hangs.
const MAX_ACCOUNTS: usize = 100_000;

impl Meter {
    pub fn new(raft: &Raft) -> Meter {
        let (executor, file) = (raft.executor().clone(), raft.dir().join(FILE));
        Meter { executor, file, buffer: Arc::default() }
    }

    /// Records a worker's GPU utilization, which is assumed constant since its previous report.
    pub fn record(&self, state: &State, worker: WorkerId, gpus: &[GpuUsage], now: Timestamp) {
        let mut buffer = self.buffer.lock();
        let before = buffer.last_report.insert(worker, now);
        let Some(from) = before.filter(|at| now.since(*at) <= MAX_REPORT_GAP) else { return };
        for (account, usage) in gpus.iter().flat_map(|gpu| state.measured(worker, gpu, from, now)) {
            if buffer.sums.len() < MAX_ACCOUNTS || buffer.sums.contains_key(&account) {
                *buffer.sums.entry(account).or_default() += usage;
            }
        }
    }

    /// Writes the buffered measurements to `usage.db`, at most once per [`FLUSH_INTERVAL`].
    pub async fn flush_if_due(&self, now: Timestamp) {
        let is_due = {
            let mut buffer = self.buffer.lock();
            // Cluster time can be set back.
            let is_due =
                !buffer.sums.is_empty() && now.0.abs_diff(buffer.flushed_at.0) >= FLUSH_INTERVAL.0;
            if is_due {
                buffer.flushed_at = now;
                buffer.last_report.retain(|_, at| now.since(*at) <= MAX_REPORT_GAP);
            }
            is_due
        };
        if is_due {
            let this = self.clone();
            // This fails only when the process is exiting.
            let _ = self.executor.blocking(move || this.flush()).await;
        }
    }

    /// Returns the GPU utilization totals that this controller measured.
    pub async fn sums(&self, query: UsageQuery) -> UsageSums {
        let this = self.clone();
        let read = self.executor.blocking(move || {
            this.flush();
            store::read_local_usage(&this.file, &query)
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

    fn flush(&self) {
        let sums = std::mem::take(&mut self.buffer.lock().sums);
        if sums.is_empty() {
            return;
        }
        if let Err(error) = store::add_local_usage(&self.file, &sums) {
            warn!(%error, "cannot write usage.db; recent GPU utilization measurements are lost");
        }
    }
}
