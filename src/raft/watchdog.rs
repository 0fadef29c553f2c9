//! Exits the process if the Raft core or the state machine stops making progress.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use openraft::errors::Fatal as CoreFatal;
use tokio::runtime::Handle;

use crate::blocking::BlockingExecutor;
use crate::raft::{
    Fatal,
    log_storage::LogStorage,
    state_machine::Shared,
    types::{Core, Types},
};

/// Reports the first fatal error. Later errors, and errors during shutdown, are ignored.
#[derive(Clone)]
pub struct Alarm {
    state: Arc<State>,
}

struct State {
    silent: AtomicBool,
    tell: Arc<dyn Fn(Fatal) + Send + Sync>,
}

const INTERVAL: Duration = Duration::from_secs(1);

impl Alarm {
    pub fn new(tell: Arc<dyn Fn(Fatal) + Send + Sync>) -> Self {
        Alarm { state: Arc::new(State { silent: AtomicBool::new(false), tell }) }
    }

    pub fn raise(&self, fatal: Fatal) {
        if !self.silence() {
            (self.state.tell)(fatal);
        }
    }

    /// Suppresses further fatal errors. Returns whether they were already suppressed.
    pub fn silence(&self) -> bool {
        self.state.silent.swap(true, Ordering::SeqCst)
    }

    fn is_silent(&self) -> bool {
        self.state.silent.load(Ordering::SeqCst)
    }
}

/// The components that the watchdog monitors, and their timeouts.
pub struct Watched {
    pub core: Core,
    pub log: LogStorage,
    pub shared: Arc<Shared>,
    /// Time allowed for the Raft core to answer a liveness check.
    pub answers_within: Duration,
    /// Time for which applying committed entries may stall.
    pub applies_within: Duration,
}

/// Starts periodic liveness checks of the Raft core. Fails if no thread can be spawned.
pub fn start(hands: &BlockingExecutor, watched: Watched, alarm: Alarm) -> std::io::Result<()> {
    match hands {
        BlockingExecutor::Threads => {
            let runtime = Handle::current();
            thread::Builder::new()
                .name(String::from("watchdog"))
                .spawn(move || watch(&watched, &runtime, &alarm))?;
        }
        BlockingExecutor::Turns(_) => {
            tokio::spawn(watch_in_turns(watched, alarm));
        }
    }
    Ok(())
}

/// The Raft core's reply to a liveness check: its commit index.
type Sign = Result<u64, CoreFatal<Types>>;

/// Runs the watchdog on a dedicated thread, which a busy runtime cannot block.
fn watch(watched: &Watched, runtime: &Handle, alarm: &Alarm) {
    let mut applying = Applying::default();
    while !alarm.is_silent() {
        let (sender, answer) = mpsc::channel::<Sign>();
        let core = watched.core.clone();
        runtime.spawn(async move {
            // The thread has stopped listening when it has already raised the alarm.
            let _ = sender.send(ask(&core).await);
        });
        let fatal = match patiently(&answer, watched.answers_within) {
            Ok(sign) => judge(sign, watched, &mut applying),
            Err(mpsc::RecvTimeoutError::Timeout) => Some(stuck(watched.answers_within)),
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                Some(dead(String::from("the Raft runtime has stopped")))
            }
        };
        match fatal {
            Some(fatal) => return alarm.raise(fatal),
            None => thread::sleep(watched.interval()),
        }
    }
}

/// Waits for a message in ten slices of `timeout`, so that suspending the process uses up only one slice.
fn patiently<T>(
    answer: &mpsc::Receiver<T>,
    patience: Duration,
) -> Result<T, mpsc::RecvTimeoutError> {
    const PIECES: u32 = 10;
    for _ in 1..PIECES {
        match answer.recv_timeout(patience / PIECES) {
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            told => return told,
        }
    }
    answer.recv_timeout(patience / PIECES)
}

async fn watch_in_turns(watched: Watched, alarm: Alarm) {
    let mut applying = Applying::default();
    while !alarm.is_silent() {
        let sign = tokio::time::timeout(watched.answers_within, ask(&watched.core)).await;
        let fatal = match sign {
            Ok(sign) => judge(sign, &watched, &mut applying),
            Err(_) => Some(stuck(watched.answers_within)),
        };
        match fatal {
            Some(fatal) => return alarm.raise(fatal),
            None => tokio::time::sleep(watched.interval()).await,
        }
    }
}

async fn ask(core: &Core) -> Sign {
    core.with_raft_state(|state| state.local_committed().map_or(0, |at| at.index)).await
}

fn judge(sign: Sign, watched: &Watched, applying: &mut Applying) -> Option<Fatal> {
    let committed = match sign {
        Ok(committed) => committed,
        Err(error) => return Some(ended(error)),
    };
    if !watched.log.is_in_place() {
        let message = String::from(
            "log.db was removed or replaced while it was in use: this controller's votes and log entries would be lost on restart. \
             If the file cannot be put back, run `drigs cluster remove` for this controller, and `drigs cluster add` for a controller with an empty directory and a new ID",
        );
        return Some(Fatal { exit_code: Fatal::STORAGE, message });
    }
    let applied = watched.shared.stored().applied.map_or(0, |at| at.index);
    let standing = applying.stands_for(committed, applied) * watched.interval();
    (standing > watched.applies_within).then(|| {
        dead(format!(
            "the state machine is stuck: nothing was applied after entry {applied} for {:?}, although entry {committed} is committed",
            watched.applies_within
        ))
    })
}

impl Watched {
    /// Returns the interval between liveness checks.
    fn interval(&self) -> Duration {
        INTERVAL.min(self.applies_within / 10)
    }
}

/// Counts consecutive checks in which committed entries waited and none was applied. Counting checks rather than elapsed time
/// avoids a false alarm after the process was suspended.
#[derive(Default)]
struct Applying {
    last: u64,
    looks: u32,
}

impl Applying {
    fn stands_for(&mut self, committed: u64, applied: u64) -> u32 {
        let stands = applied < committed && applied == self.last;
        self.looks = if stands { self.looks + 1 } else { 0 };
        self.last = applied;
        self.looks
    }
}

fn ended(error: CoreFatal<Types>) -> Fatal {
    match error {
        CoreFatal::StorageError(error) => {
            Fatal { exit_code: Fatal::STORAGE, message: error.to_string() }
        }
        CoreFatal::Panicked | CoreFatal::Stopped => {
            dead(format!("the Raft core has stopped: {error}"))
        }
    }
}

fn stuck(patience: Duration) -> Fatal {
    dead(format!("the Raft core has not responded for {patience:?}"))
}

fn dead(message: String) -> Fatal {
    Fatal { exit_code: Fatal::CORE, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_waits_and_does_not_move_stands() {
        let mut applying = Applying::default();
        for (committed, applied, looks) in
            [(0, 0, 0), (5, 0, 1), (9, 0, 2), (9, 3, 0), (9, 3, 1), (9, 9, 0), (9, 9, 0), (9, 2, 0)]
        {
            assert_eq!(applying.stands_for(committed, applied), looks, "{applied} of {committed}");
        }
    }
}
