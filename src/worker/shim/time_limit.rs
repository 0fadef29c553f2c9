//! The time limit of a running attempt, which `drigs update` can change, and the checkpoint signal that precedes it.

use crate::model::Millis;
use crate::worker::attempt_dir::{AttemptDir, Launch};

/// Copies the time limit from the attempt's `time_limit.json`, if there is one, to `launch`. `elapsed` is the attempt's run time.
///
/// Returns whether the limit has changed so that the time for its checkpoint signal is still ahead. A signal that was sent for
/// the old limit must then be sent again.
pub(super) fn reload(dir: &AttemptDir, launch: &mut Launch, elapsed: Millis) -> bool {
    let Some(limit) = dir.time_limit().filter(|limit| *limit != launch.time_limit) else {
        return false;
    };
    launch.time_limit = limit;
    let notice = launch.checkpoints.as_ref().and_then(|it| it.notice);
    notice.is_some_and(|notice| limit.is_none_or(|limit| elapsed + notice.before < limit))
}
