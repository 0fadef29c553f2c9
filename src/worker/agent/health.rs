//! Whether this worker can start anything.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use super::{Agent, find_cgroups};
use crate::model::AttemptId;

/// A worker that starts nothing for now: what would come of it is that all jobs fail here one after the other.
#[derive(Clone, Debug)]
pub(super) struct Unwell {
    /// `None` once what it lacked seems to be there again; the next start will tell.
    until: Option<Instant>,
    pause: Duration,
    pub(super) why: String,
}

/// How long no attempt is started after one that failed for want of something of the worker's own, from the first time …
const FIRST_REST: Duration = Duration::from_secs(1);
/// … to the last.
const LONGEST_REST: Duration = Duration::from_secs(30);

impl Agent {
    /// A start that failed for want of something of the worker's own. The others of the same round fail for the same.
    pub(super) fn fail(&mut self, attempt: AttemptId, message: &str) {
        if self.resting().is_none() {
            warn!(%attempt, message, "cannot start attempts; marking the worker unhealthy");
            self.rest(message.to_owned());
        }
    }

    fn rest(&mut self, why: String) {
        let before = self.unwell.as_ref().map_or(FIRST_REST / 2, |unwell| unwell.pause);
        let pause = (before * 2).min(LONGEST_REST);
        self.unwell = Some(Unwell { until: Some(Instant::now() + pause), pause, why });
    }

    pub(super) fn resting(&self) -> Option<&Unwell> {
        self.unwell.as_ref().filter(|unwell| unwell.until.is_some())
    }

    /// Work comes again once there is room, and not only to find out.
    pub(super) async fn look_at_its_health(&mut self) {
        let now = Instant::now();
        if self.resting().is_none_or(|unwell| unwell.until.is_some_and(|until| now < until)) {
            return;
        }
        match self.supervisor.probe().await {
            Ok(()) => {
                // Somebody may have removed what it had.
                self.groups = find_cgroups(&self.supervisor, self.config.limits).await;
                self.unwell.iter_mut().for_each(|unwell| unwell.until = None);
            }
            Err(why) => {
                self.rest(why);
                // It may be its own old output that fills the disk.
                self.prune();
            }
        }
    }
}
