//! Keeps the latest results of the running attempts, and reports those that have changed.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use drigs_core::model::{AttemptId, Results};

/// How long a change waits for those of other attempts.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of attempts in one report, so that it fits in a message.
const MAX_REPORTED: usize = 1000;

#[derive(Default)]
pub struct LiveResults {
    /// When a report is due for the changes since the last one.
    pub report_at: Option<Instant>,
    /// Each attempt's results, and whether the leader has them.
    attempts: BTreeMap<AttemptId, (Results, bool)>,
}

impl LiveResults {
    pub fn record(&mut self, attempt: AttemptId, results: Results) {
        if self.attempts.get(&attempt).is_none_or(|(known, _)| *known != results) {
            self.attempts.insert(attempt, (results, false));
            self.report_at.get_or_insert_with(|| Instant::now() + REPORT_DELAY);
        }
    }

    /// Makes the next report carry all results, because a new leader has none.
    pub fn begin_session(&mut self) {
        self.attempts.values_mut().for_each(|(_, is_reported)| *is_reported = false);
    }

    /// Returns the results that the leader lacks, and forgets the attempts that are not `live`.
    pub fn take_updates(&mut self, live: &dyn Fn(AttemptId) -> bool) -> Vec<(AttemptId, Results)> {
        self.report_at = None;
        self.attempts.retain(|attempt, _| live(*attempt));
        let due = self.attempts.iter_mut().filter(|(_, (_, is_reported))| !is_reported);
        let take = |(attempt, (results, is_reported)): (&AttemptId, &mut (Results, bool))| {
            *is_reported = true;
            (*attempt, results.clone())
        };
        due.take(MAX_REPORTED).map(take).collect()
    }
}
