//! The time limit of a running attempt, which `drigs update` can change, and the checkpoint signal that precedes it.

use crate::model::Millis;
use crate::worker::attempt_dir::{AttemptDir, Launch};

/// Reloads the attempt's time limit from `time_limit.json` into `launch`, in case `drigs update` has changed it. `elapsed` is the
/// attempt's run time.
///
/// A job can ask for a signal shortly before its time limit, to save a checkpoint. Returns `true` if the limit has changed and that
/// signal is not yet due under the new limit. The signal must then be sent when it is due, even if it was already sent for the old
/// limit.
pub(super) fn reload(dir: &AttemptDir, launch: &mut Launch, elapsed: Millis) -> bool {
    let Some(limit) = dir.time_limit().filter(|limit| *limit != launch.time_limit) else {
        return false;
    };
    launch.time_limit = limit;
    let notice = launch.checkpoints.as_ref().and_then(|it| it.notice);
    notice.is_some_and(|notice| limit.is_none_or(|limit| elapsed + notice.before < limit))
}
