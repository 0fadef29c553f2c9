//! Who asked this controller for what. It tells its log of all changes; here it remembers those of which the cluster's own log does
//! not say who wanted them, and what was denied, for people who ask later.

use std::{
    collections::VecDeque,
    fmt,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::watch;
use tracing::info;

use crate::model::{Timestamp, UserName};
use crate::rpc::api::{ApiError, ErrorKind, JobAction, TargetRef};

/// Clones are the same one.
#[derive(Clone)]
pub struct AuditBook {
    clock: Arc<dyn Fn() -> Timestamp + Send + Sync>,
    pages: Arc<Pages>,
}

struct Pages {
    latest: Mutex<VecDeque<Audited>>,
    count: watch::Sender<u64>,
}

/// Something that somebody asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audited {
    /// Grows, also over a new start of the controller.
    pub number: u64,
    pub at: Timestamp,
    /// A name, and by which token.
    pub who: String,
    pub user: Option<UserName>,
    pub from: Option<IpAddr>,
    pub what: &'static str,
    pub on: String,
    /// Why it was not done.
    pub denied: Option<String>,
}

/// `DRIGS_LOG=info,audit=off` silences it.
const AUDIT: &str = "audit";
const KEPT: usize = 4096;

/// What the cluster's log tells of, with who wanted it.
pub const SUBMIT: &str = "submit jobs";
pub const CANCEL: &str = JobAction::Cancel.description();
pub const HOLD: &str = JobAction::Hold.description();

/// Tells the log of something that was asked for and would change something.
pub fn audit<T>(
    who: &dyn fmt::Display,
    from: Option<IpAddr>,
    what: &str,
    on: &str,
    answer: &Result<T, ApiError>,
) {
    let from = from.map(tracing::field::display);
    match answer {
        Ok(_) => info!(target: AUDIT, %who, from, what, on, "changed"),
        Err(error) => info!(target: AUDIT, %who, from, what, on, %error, "not changed"),
    }
}

impl AuditBook {
    pub fn new(clock: impl Fn() -> Timestamp + Send + Sync + 'static) -> AuditBook {
        let pages = Pages { latest: Mutex::default(), count: watch::Sender::new(0) };
        AuditBook { clock: Arc::new(clock), pages: Arc::new(pages) }
    }

    /// Keeps `asked`, in so far as nothing else tells of it. Its number and its time are given here.
    pub fn keep<T>(&self, asked: Audited, answer: &Result<T, ApiError>) {
        let denied = match answer {
            Ok(_) if matches!(asked.what, SUBMIT | CANCEL | HOLD) => return,
            Ok(_) => None,
            Err(error) if error.kind == ErrorKind::Denied => Some(error.message.clone()),
            // It was a mistake, or came at the wrong time.
            Err(_) => return,
        };
        let at = (self.clock)();
        let mut latest = self.pages.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let next = latest.back().map_or(0, |last| last.number + 1);
        if latest.len() == KEPT {
            latest.pop_front();
        }
        // No controller is asked for a thousand things within a millisecond.
        latest.push_back(Audited { number: next.max(at.0 * 1000), at, denied, ..asked });
        drop(latest);
        self.pages.count.send_modify(|count| *count += 1);
    }

    /// The oldest `most` after that number; without one, the latest.
    pub fn read(
        &self,
        after: Option<u64>,
        most: usize,
        is_wanted: impl Fn(&Audited) -> bool,
    ) -> Vec<Audited> {
        let latest = self.pages.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let wanted = latest.iter().filter(|it| is_wanted(it));
        match after {
            Some(after) => wanted.filter(|it| it.number > after).take(most).cloned().collect(),
            None => {
                let mut found: Vec<Audited> = wanted.rev().take(most).cloned().collect();
                found.reverse();
                found
            }
        }
    }

    /// The number of the last one.
    pub fn latest(&self) -> u64 {
        let latest = self.pages.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.back().map_or(0, |last| last.number)
    }

    pub fn watch(&self) -> watch::Receiver<u64> {
        self.pages.count.subscribe()
    }
}

impl Audited {
    /// The job that it was about.
    pub fn job(&self) -> Option<TargetRef> {
        self.what.ends_with("jobs").then(|| self.on.parse().ok())?
    }
}

/// One line.
impl fmt::Display for Audited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Without a name it was somebody who has the cluster's own secret, or a cluster that has none.
        let who = if self.user.is_some() { &self.who } else { "an operator" };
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

impl fmt::Debug for AuditBook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuditBook(…)")
    }
}
