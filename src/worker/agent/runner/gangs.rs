//! Tells the shims of coordinated attempts what holds for all their nodes.

use crate::data::attempt_dir::DataDir;
use crate::data::control::{self, GangState, ToShim};
use crate::system::clock::BootTime;
use drigs_core::model::{Assignment, CommonProgress};

/// Sends each shim its attempt's common progress. The leader answers every heartbeat with assignments, so a lost message is
/// repeated. An attempt that must stop gets none, so that its command does not begin.
pub(super) fn publish(assignments: &[Assignment], dir: &DataDir) {
    for assignment in assignments.iter().filter(|it| it.stop.is_none()) {
        if let Some(CommonProgress { progress, elapsed }) = assignment.common {
            let started = BootTime(BootTime::now().0.saturating_sub(elapsed.0));
            let message = ToShim::Gang(GangState { started, progress });
            let _ = control::send_to_shim(dir, assignment.attempt, &message);
        }
    }
}
