//! Writes `history.jsonl` one line at a time, so that an aborted run keeps its history.

use std::{
    fs::File,
    io::Write as _,
    path::Path,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use anyhow::Context as _;
use drigs_client::api::ClusterView;

use super::stats::Stats;
use crate::history::{HistoryEvent, Micros, Record};

/// The start of a run on the monotonic clock, which all processes on the machine share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunStart(pub Micros);

impl RunStart {
    pub fn now() -> Self {
        RunStart(monotonic())
    }

    pub fn elapsed(self) -> Micros {
        monotonic().saturating_sub(self.0)
    }
}

fn monotonic() -> Micros {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1000
}

pub struct Journal {
    pub began: RunStart,
    writer: Mutex<Writer>,
    calls: AtomicU64,
    faults: AtomicU64,
}

struct Writer {
    file: File,
    stats: Stats,
}

impl Journal {
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create(dir: &Path) -> anyhow::Result<Journal> {
        let path = dir.join("history.jsonl");
        let file =
            File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Journal {
            began: RunStart::now(),
            writer: Mutex::new(Writer { file, stats: Stats::default() }),
            calls: AtomicU64::new(0),
            faults: AtomicU64::new(0),
        })
    }

    /// Appends an event. The timestamp is taken under the lock, so lines are in time order.
    pub fn record(&self, what: HistoryEvent) {
        let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        let record = Record { at: self.began.elapsed(), what };
        let mut line = serde_json::to_vec(&record).expect("a record serializes to JSON");
        line.push(b'\n');
        writer.file.write_all(&line).expect("cannot write history.jsonl");
        writer.stats.record(&record);
    }

    /// Records the role, term, applied index and state hash of the controller that answered.
    pub fn record_health(&self, view: &ClusterView) {
        let Some(own) = view.members.iter().find(|member| member.id == view.answered_by) else {
            return;
        };
        self.record(HistoryEvent::Health {
            node: view.answered_by,
            role: own.role.clone(),
            term: view.term,
            applied: own.applied.unwrap_or_default(),
            hash: own.state_hash.clone(),
        });
    }

    /// Gives access to the running statistics.
    pub fn stats<T>(&self, read: impl FnOnce(&mut Stats) -> T) -> T {
        read(&mut self.writer.lock().unwrap_or_else(PoisonError::into_inner).stats)
    }

    pub fn next_call(&self) -> u64 {
        self.calls.fetch_add(1, Ordering::Relaxed)
    }

    pub fn next_fault(&self) -> u64 {
        self.faults.fetch_add(1, Ordering::Relaxed)
    }
}
