//! Tells the agent the progress of this node of a coordinated attempt.

use crate::data::attempt_dir::DataDir;
use crate::data::control::{ToAgent, notify_agent};
use crate::system::clock::BootTime;
use drigs_core::model::{AttemptId, Millis, Progress};

/// How often an unchanged progress is repeated, because the agent may restart.
const REPEAT_INTERVAL: Millis = Millis::from_secs(1);

/// What the agent was last told, and when.
#[derive(Default)]
pub struct ProgressSender(Option<(Progress, BootTime)>);

impl ProgressSender {
    pub fn send(&mut self, data: &DataDir, attempt: AttemptId, progress: Progress, now: BootTime) {
        if !self.0.is_some_and(|(sent, at)| sent == progress && now < at + REPEAT_INTERVAL) {
            self.0 = Some((progress, now));
            notify_agent(data, attempt, Some(&ToAgent::Progress(progress)));
        }
    }
}
