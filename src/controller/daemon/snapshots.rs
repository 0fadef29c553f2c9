//! Periodic backups in the controller's data directory. They protect against operator error, not against disk loss.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::raft::Raft;

/// Shortens the wait for a backup that is overdue at startup. Each controller has a time offset that staggers its backups against
/// the others'. An overdue backup waits for that offset divided by this number, so it runs soon but is still staggered.
const CATCH_UP_DIVISOR: u32 = 100;

pub async fn run(
    raft: Raft,
    dir: PathBuf,
    every: Duration,
    count: usize,
    stopping: CancellationToken,
) {
    if count == 0 {
        return;
    }
    let mut pause = until_due(last_taken(&dir), now(), every, offset(&raft, every));
    loop {
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = stopping.cancelled() => return,
        }
        // A failure is not fatal here. If the disk is full, the log writer detects that too.
        match raft.keep_backup(dir.clone(), count).await {
            Ok(Some(file)) => info!(file = %file.display(), "saved an automatic state backup"),
            Ok(None) => {}
            Err(error) => {
                warn!(%error, "automatic state backup failed, so no snapshot was taken of the cluster state; will retry")
            }
        }
        // Wait at least half an interval, so that a clock adjustment cannot repeat the same slot.
        let min_delay = every / 2;
        pause = min_delay + until_slot(now() + min_delay, every, offset(&raft, every));
    }
}

/// Returns this controller's offset within the backup interval. The offsets stagger the controllers' backups, so that their disks
/// do not all fill up at once.
fn offset(raft: &Raft, every: Duration) -> Duration {
    let members = raft.status().members;
    let before = members.iter().filter(|member| member.id < raft.id()).count() as u32;
    every * before / members.len().max(1) as u32
}

/// Returns the time until the next scheduled backup. Backups are due at Unix times `n * every + offset`.
fn until_slot(now: Duration, every: Duration, offset: Duration) -> Duration {
    let since = (now + every - offset).as_nanos() % every.as_nanos().max(1);
    every.saturating_sub(Duration::from_nanos(u64::try_from(since).unwrap_or(u64::MAX)))
}

/// Returns the delay before the first backup after startup. This is the time until the next scheduled backup, or a short delay if
/// one was missed. Backing up at every startup would let frequent restarts push out all older backups, since only a few are kept.
fn until_due(last: Option<Duration>, now: Duration, every: Duration, offset: Duration) -> Duration {
    let next = until_slot(now, every, offset);
    // The clock may have been set back since the last backup.
    let age = last.and_then(|last| now.checked_sub(last));
    match age {
        Some(age) if age + next <= every => next,
        _ => offset / CATCH_UP_DIVISOR,
    }
}

fn last_taken(dir: &Path) -> Option<Duration> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let taken = entries.filter_map(|entry| entry.metadata().ok()?.modified().ok()).max();
    taken.and_then(|at| at.duration_since(UNIX_EPOCH).ok())
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts the minutes until the next backup of three controllers that each back up every 30 minutes.
    #[track_caller]
    fn check(last: Option<u64>, now: u64, expected: [u64; 3]) {
        let minutes = |count: u64| Duration::from_secs(60 * count);
        let due = [0, 10, 20].map(|offset| {
            let due = until_due(last.map(minutes), minutes(now), minutes(30), minutes(offset));
            due.as_secs().div_ceil(60)
        });
        assert_eq!(due, expected, "at {now}, last at {last:?}");
    }

    #[test]
    fn backups_are_staggered() {
        // No controller has missed a slot.
        check(Some(85), 85, [5, 15, 25]);
        // The first controller missed its slot at minute 90.
        check(Some(85), 95, [0, 5, 15]);
        check(Some(95), 95, [25, 5, 15]);
    }

    #[test]
    fn missed_backup_is_taken_soon() {
        check(None, 95, [0, 1, 1]);
        check(Some(5), 95, [0, 1, 1]);
        // The clock was set back, so the age of the last backup is unknown.
        check(Some(200), 95, [0, 1, 1]);
    }
}
