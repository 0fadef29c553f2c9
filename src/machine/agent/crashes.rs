//! Counts the agent's own crashes.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::warn;

use crate::layout::{Layout, Readers, load, save};
use drigs_core::model::Timestamp;
use drigs_worker::system::clock::{boot_id, wall_clock};

/// A service keeps crashing if it has crashed [`MAX_CRASHES`] times within this period.
pub const CRASH_PERIOD: Duration = Duration::from_secs(3600);
pub const MAX_CRASHES: usize = 2;
const MIN_RECOVERY: Duration = Duration::from_secs(20);

/// Whether a service has run for clearly longer than between its last two crashes.
pub fn has_recovered(uptime: Duration, between_crashes: Duration) -> bool {
    uptime >= MIN_RECOVERY.max(between_crashes.saturating_mul(2)).min(CRASH_PERIOD)
}

/// The starts of one program since the machine booted and since the agent last ended in good order.
#[derive(Default, Serialize, Deserialize)]
pub struct Starts {
    boot_id: String,
    program: String,
    /// The times of all but the first.
    restarts: Vec<Timestamp>,
    #[serde(skip)]
    started: Option<Instant>,
}

impl Starts {
    /// Records a start. The agent must also run if its disk is full.
    pub fn add(layout: &Layout, program: &str) -> Starts {
        let (boot_id, program) = (boot_id().unwrap_or_default(), program.to_owned());
        let mut restarts = match load::<Starts>(&layout.agent_starts()) {
            Ok(old) if old.boot_id == boot_id && old.program == program => {
                [old.restarts, vec![wall_clock()]].concat()
            }
            Ok(_) | Err(_) => Vec::new(),
        };
        restarts.drain(..restarts.len().saturating_sub(MAX_CRASHES));
        let starts = Starts { boot_id, program, restarts, started: Some(Instant::now()) };
        if let Err(error) = save(&layout.agent_starts(), &starts, Readers::Owner) {
            warn!("{error:#}");
        }
        starts
    }

    pub fn has_recovered(&self) -> bool {
        let (Some(started), [.., before, last]) = (self.started, &*self.restarts) else {
            return true;
        };
        has_recovered(started.elapsed(), last.since(*before).to_duration())
    }

    pub fn keeps_crashing(&self) -> bool {
        let is_recent = |at: &&Timestamp| wall_clock().since(**at).to_duration() < CRASH_PERIOD;
        self.restarts.iter().filter(is_recent).count() >= MAX_CRASHES
    }
}
