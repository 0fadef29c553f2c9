//! The audit log of one controller. Every request that changes the cluster is written to the process log. Denied requests, and
//! changes for which the Raft log does not record the user, are also buffered for `drigs events` and for `history.db`.

use std::{
    collections::VecDeque,
    fmt,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::info;

use drigs_client::api::{ApiError, ErrorKind, JobAction, SubmitRequest, TargetRef};
use drigs_core::model::{Timestamp, UserName};

/// A bounded buffer of recent audit records. Clones share the buffer.
#[derive(Clone, derive_more::Debug)]
#[debug("AuditLog(…)")]
pub struct AuditLog {
    clock: Arc<dyn Fn() -> Timestamp + Send + Sync>,
    buffer: Arc<Buffer>,
}

struct Buffer {
    records: Mutex<VecDeque<AuditRecord>>,
    /// The buffer holds every audit record with a sequence number above this one. Older records may be missing from it.
    complete_after: AtomicU64,
    count: watch::Sender<u64>,
}

/// One audited request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditRecord {
    /// A sequence number that increases, even across controller restarts.
    pub number: u64,
    pub at: Timestamp,
    /// Who made the request: a user name followed by the token's name or the uid, or the text `cluster` for a holder of the cluster
    /// secret.
    pub who: String,
    pub user: Option<UserName>,
    pub from: Option<IpAddr>,
    pub what: &'static str,
    pub on: String,
    /// The error message, if the request was denied.
    pub denied: Option<String>,
}

/// The log target of audit lines. `DRIGS_LOG=info,audit=off` disables them.
const LOG_TARGET: &str = "audit";
const MAX_RECORDS: usize = 4096;

/// The audit names of the actions submit, cancel and hold. The Raft log already records who requested these actions.
pub const SUBMIT: &str = SubmitRequest::ACTION;
pub const CANCEL: &str = JobAction::Cancel.description();
pub const HOLD: &str = JobAction::Hold.description();

/// Writes one audit line for a change request to the process log.
pub fn audit<T>(
    who: &dyn fmt::Display,
    from: Option<IpAddr>,
    what: &str,
    on: &str,
    result: &Result<T, ApiError>,
) {
    let from = from.map(tracing::field::display);
    match result {
        Ok(_) => info!(target: LOG_TARGET, %who, from, what, on, "changed"),
        Err(error) => info!(target: LOG_TARGET, %who, from, what, on, %error, "not changed"),
    }
}

impl AuditLog {
    pub fn new(clock: impl Fn() -> Timestamp + Send + Sync + 'static) -> AuditLog {
        let buffer = Buffer {
            records: Mutex::default(),
            complete_after: AtomicU64::new(0),
            count: watch::Sender::new(0),
        };
        AuditLog { clock: Arc::new(clock), buffer: Arc::new(buffer) }
    }

    /// Adds a request to the in-memory audit buffer that `drigs events` reads, with a new sequence number and the current time.
    ///
    /// Only successful and denied requests are added. A successful submit, cancel or hold is skipped, because the Raft log already
    /// records who requested it.
    pub fn keep<T>(&self, record: AuditRecord, result: &Result<T, ApiError>) {
        let denied = match result {
            Ok(_) if matches!(record.what, SUBMIT | CANCEL | HOLD) => return,
            Ok(_) => None,
            Err(error) if error.kind == ErrorKind::Denied => Some(error.message.clone()),
            // The request was invalid or badly timed, and changed nothing.
            Err(_) => return,
        };
        let at = (self.clock)();
        let mut records = self.buffer.records.lock();
        let next = records.back().map_or(0, |last| last.number).max(self.complete_after()) + 1;
        if records.len() == MAX_RECORDS
            && let Some(dropped) = records.pop_front()
        {
            self.continue_after(dropped.number);
        }
        // Numbers keep increasing after a restart because fewer than 1,000 records arrive per millisecond.
        records.push_back(AuditRecord { number: next.max(at.0 * 1000), at, denied, ..record });
        drop(records);
        self.buffer.count.send_modify(|count| *count += 1);
    }

    /// Returns up to `limit` matching audit records that follow the sequence number `after`, or the newest ones if it is `None`.
    pub fn read(
        &self,
        after: Option<u64>,
        limit: usize,
        matches: impl Fn(&AuditRecord) -> bool,
    ) -> Vec<AuditRecord> {
        let records = self.buffer.records.lock();
        let matching = records.iter().filter(|it| matches(it));
        match after {
            Some(after) => matching.filter(|it| it.number > after).take(limit).cloned().collect(),
            None => {
                let mut found: Vec<AuditRecord> = matching.rev().take(limit).cloned().collect();
                found.reverse();
                found
            }
        }
    }

    /// Declares that the audit records up to sequence number `number` may be missing from memory, for example because they are only
    /// in `history.db`. All new records get higher numbers.
    pub(crate) fn continue_after(&self, number: u64) {
        self.buffer.complete_after.fetch_max(number, Ordering::SeqCst);
    }

    /// Makes audit sequence numbers continue from the current time in microseconds, so that a restarted controller does not reuse
    /// numbers from before the restart.
    pub(crate) fn continue_after_restart(&self) {
        self.continue_after((self.clock)().0 * 1000);
    }

    /// Returns the sequence number after which the in-memory buffer is complete. Earlier audit records may have been dropped from
    /// it.
    pub(crate) fn complete_after(&self) -> u64 {
        self.buffer.complete_after.load(Ordering::SeqCst)
    }

    /// Returns the audit log's current sequence number. Every future record gets a higher one.
    pub fn latest(&self) -> u64 {
        let records = self.buffer.records.lock();
        records.back().map_or(0, |last| last.number).max(self.complete_after())
    }

    pub fn watch(&self) -> watch::Receiver<u64> {
        self.buffer.count.subscribe()
    }
}

impl AuditRecord {
    /// Returns the job or task that the request targeted.
    pub fn job(&self) -> Option<TargetRef> {
        self.what.ends_with("jobs").then(|| self.on.parse().ok())?
    }
}

impl fmt::Display for AuditRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The caller `cluster` holds the cluster secret, or the cluster has no secret.
        let who = if self.who == "cluster" { "an operator" } else { &self.who };
        write!(f, "{who} asked to {}", self.what)?;
        if !self.on.is_empty() {
            write!(f, ": {}", self.on)?;
        }
        if let Some(from) = self.from {
            write!(f, " (from {from})")?;
        }
        Ok(())
    }
}
