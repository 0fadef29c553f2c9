//! The time limit of a running attempt, which `drigs update` can change, and the checkpoint signal that precedes it.

use crate::model::Millis;
use crate::worker::attempt_dir::{AttemptDir, Launch};

/// Applies a time limit that `drigs update` has changed, by copying it from the attempt's `time_limit.json` to `launch`. `elapsed`
/// is the attempt's run time.
///
/// Returns `true` if the limit has changed, and the checkpoint signal that precedes the new limit is not due yet. A signal that was
/// sent for the old limit must then be sent again.
pub(super) fn reload(dir: &AttemptDir, launch: &mut Launch, elapsed: Millis) -> bool {
    let Some(limit) = dir.time_limit().filter(|limit| *limit != launch.time_limit) else {
        return false;
    };
    launch.time_limit = limit;
    let notice = launch.checkpoints.as_ref().and_then(|it| it.notice);
    notice.is_some_and(|notice| limit.is_none_or(|limit| elapsed + notice.before < limit))
}
