//! The time limit of a running attempt, which `drigs update` can change, and the checkpoint signal that precedes it.

use crate::data::attempt_dir::Launch;
use drigs_core::model::Millis;

/// Updates the time limit in `launch`, if `drigs update` has set a `new` one. `elapsed` is the attempt's run time.
///
/// Returns whether the caller must re-arm the checkpoint signal, which a job can request shortly before its time limit. That is so
/// if the limit has changed and the signal's new time is still in the future.
pub(super) fn update(new: Option<Option<Millis>>, launch: &mut Launch, elapsed: Millis) -> bool {
    let Some(limit) = new.filter(|limit| *limit != launch.time_limit) else {
        return false;
    };
    launch.time_limit = limit;
    let notice = launch.checkpoints.as_ref().and_then(|it| it.notice);
    notice.is_some_and(|notice| limit.is_none_or(|limit| elapsed + notice.before < limit))
}
