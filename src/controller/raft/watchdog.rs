//! Exits the process if the Raft core or the state machine stops making progress. A leader first hands over to another voter.

use std::{
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use openraft::errors::Fatal as CoreFatal;
use tokio::runtime::Handle;
use tracing::warn;

use crate::blocking::BlockingExecutor;
use crate::raft::{
    Fatal,
    alarm::Alarm,
    log_storage::LogStorage,
    peers::Peers,
    state_machine::{Core, Shared},
    types::Types,
};

const INTERVAL: Duration = Duration::from_secs(1);
/// Number of checks without progress after which a leader transfers its leadership. A leader whose disk hangs still sends
/// heartbeats, so no election would replace it.
const TRANSFER_AFTER_CHECKS: u32 = 5;

/// The components that the watchdog monitors, and their timeouts.
pub struct Watched {
    pub peers: Peers,
    pub log: LogStorage,
    pub shared: Arc<Shared>,
    /// Time allowed for the Raft core to answer a liveness check.
    pub core_timeout: Duration,
    /// Time for which applying committed log entries may stall before the watchdog exits the process.
    pub apply_timeout: Duration,
}

/// Starts periodic liveness checks of the Raft core. Fails if no thread can be spawned.
pub fn start(executor: &BlockingExecutor, watched: Watched, alarm: Alarm) -> std::io::Result<()> {
    match executor {
        BlockingExecutor::Threads => {
            let runtime = Handle::current();
            thread::Builder::new()
                .name(String::from("watchdog"))
                .spawn(move || watch(&watched, &runtime, &alarm))?;
        }
        BlockingExecutor::Turns(_) => {
            drigs_client::spawn(watch_simulated(watched, alarm));
        }
    }
    Ok(())
}

/// The Raft core's reply to a liveness check: its commit index.
type Liveness = Result<u64, CoreFatal<Types>>;

/// Runs the watchdog on a dedicated thread, which a busy runtime cannot block.
fn watch(watched: &Watched, runtime: &Handle, alarm: &Alarm) {
    let _runtime = runtime.enter();
    let mut detector = StallDetector::default();
    while !alarm.is_silent() {
        let (sender, answer) = mpsc::channel::<Liveness>();
        let core = watched.peers.core.clone();
        runtime.spawn(async move {
            // Sending fails only if the watchdog has already timed out.
            let _ = sender.send(ping(&core).await);
        });
        let fatal = match recv_in_slices(&answer, watched.core_timeout) {
            Ok(liveness) => evaluate(liveness, watched, &mut detector),
            Err(mpsc::RecvTimeoutError::Timeout) => Some(stuck(watched.core_timeout)),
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

/// Waits up to `timeout` for a channel message, in ten consecutive waits of a tenth each. If the whole process is paused, as when
/// its VM is suspended, only one of those waits expires, so the pause does not cause a false timeout.
fn recv_in_slices<T>(
    answer: &mpsc::Receiver<T>,
    timeout: Duration,
) -> Result<T, mpsc::RecvTimeoutError> {
    const SLICES: u32 = 10;
    for _ in 1..SLICES {
        match answer.recv_timeout(timeout / SLICES) {
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            result => return result,
        }
    }
    answer.recv_timeout(timeout / SLICES)
}

async fn watch_simulated(watched: Watched, alarm: Alarm) {
    let mut detector = StallDetector::default();
    while !alarm.is_silent() {
        let liveness = tokio::time::timeout(watched.core_timeout, ping(&watched.peers.core)).await;
        let fatal = match liveness {
            Ok(liveness) => evaluate(liveness, &watched, &mut detector),
            Err(_) => Some(stuck(watched.core_timeout)),
        };
        match fatal {
            Some(fatal) => return alarm.raise(fatal),
            None => tokio::time::sleep(watched.interval()).await,
        }
    }
}

async fn ping(core: &Core) -> Liveness {
    core.with_raft_state(|state| state.local_committed().map_or(0, |at| at.index)).await
}

fn evaluate(liveness: Liveness, watched: &Watched, detector: &mut StallDetector) -> Option<Fatal> {
    let committed = match liveness {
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
    let applied = watched.shared.flusher.written_index().unwrap_or(0);
    let checks = detector.stalled_checks(committed, applied);
    if checks > 0
        && checks.is_multiple_of(TRANSFER_AFTER_CHECKS)
        && watched.peers.leader_metrics().is_ok()
    {
        drigs_client::spawn(step_down(watched.peers.clone()));
    }
    let stalled_for = checks * watched.interval();
    (stalled_for > watched.apply_timeout).then(|| {
        dead(format!(
            "the state machine is stuck: nothing was applied after entry {applied} for {:?}, although entry {committed} is committed",
            watched.apply_timeout
        ))
    })
}

async fn step_down(peers: Peers) {
    let error = peers.transfer_leadership(None).await.err().map(|error| error.to_string());
    warn!(
        error,
        "the leader cannot store committed entries, so it tried to transfer leadership; check its disk"
    );
}

impl Watched {
    /// Returns the interval between liveness checks.
    fn interval(&self) -> Duration {
        INTERVAL.min(self.apply_timeout / 10)
    }
}

/// Detects a stuck state machine by counting consecutive checks in which committed entries were pending but none was applied.
/// Counting checks rather than elapsed time avoids a false alarm after the process was suspended.
#[derive(Default)]
struct StallDetector {
    last: u64,
    checks: u32,
}

impl StallDetector {
    fn stalled_checks(&mut self, committed: u64, applied: u64) -> u32 {
        let stalled = applied < committed && applied == self.last;
        self.checks = if stalled { self.checks + 1 } else { 0 };
        self.last = applied;
        self.checks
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

fn stuck(timeout: Duration) -> Fatal {
    dead(format!("the Raft core has not responded for {timeout:?}"))
}

fn dead(message: String) -> Fatal {
    Fatal { exit_code: Fatal::CORE, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_requires_pending_entries_and_no_progress() {
        let mut detector = StallDetector::default();
        for (committed, applied, checks) in
            [(0, 0, 0), (5, 0, 1), (9, 0, 2), (9, 3, 0), (9, 3, 1), (9, 9, 0), (9, 9, 0), (9, 2, 0)]
        {
            assert_eq!(
                detector.stalled_checks(committed, applied),
                checks,
                "{applied} of {committed}"
            );
        }
    }
}
