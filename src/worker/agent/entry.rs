//! The agent's in-memory record of one attempt.

use crate::{
    model::{EndReason, Ending, Epoch},
    worker::{
        attempt_dir::{Found, FoundState, Held},
        clock,
        process::Process,
        reconcile::Local,
    },
};

#[derive(Clone, Debug)]
pub struct Entry {
    pub held: Held,
    /// Random marker in the environment of the attempt's processes.
    pub nonce: String,
    pub shim: Option<Process>,
    pub running: bool,
    pub stopping: bool,
    pub outcome: Option<Ending>,
}

impl Entry {
    pub fn new(held: Held, nonce: String) -> Self {
        Entry { held, nonce, shim: None, running: false, stopping: false, outcome: None }
    }

    /// Rebuilds the record of an attempt found on disk after an agent restart. An attempt without a complete launch record gets
    /// the current `epoch`: the controllers have finished all attempts of earlier epochs, and would ignore its result otherwise.
    pub fn adopt(found: &Found, epoch: Epoch) -> Entry {
        let held = found.launch.as_ref().map(|launch| launch.held.clone());
        let held = held.unwrap_or_else(|| Held { epoch, ..Held::default() });
        let outcome = match &found.state {
            FoundState::Ended(exit) => Some(exit.to_ending()),
            FoundState::NeverStarted => Some(Ending {
                message: Some(String::from("the worker restarted before the attempt started")),
                ..Ending::new(EndReason::NodeLost, clock::wall_clock())
            }),
            FoundState::Running { .. } | FoundState::SupervisorLost { .. } => None,
        };
        let (shim, running) = match found.state {
            FoundState::Running { shim, main } => (Some(shim), main.is_some()),
            FoundState::NeverStarted | FoundState::SupervisorLost { .. } | FoundState::Ended(_) => {
                (None, false)
            }
        };
        let nonce = found.launch.as_ref().map(|launch| launch.nonce.clone()).unwrap_or_default();
        Entry { shim, running, outcome, ..Entry::new(held, nonce) }
    }

    pub fn local(&self) -> Local {
        match self.outcome {
            Some(_) => Local::Ended,
            None => Local::Live {
                cpus: self.held.cpus,
                memory: self.held.memory,
                stopping: self.stopping,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_record_is_reported_under_the_current_epoch() {
        let attempt = "12.0.1".parse().unwrap();
        let found = Found { attempt, launch: None, state: FoundState::NeverStarted };
        let entry = Entry::adopt(&found, Epoch(3));
        assert_eq!(entry.held.epoch, Epoch(3));
        assert_eq!(entry.outcome.unwrap().reason, EndReason::NodeLost);
    }
}
