//! Turns the early deletions that a worker repeats in its reports into one event each.

use crate::raft::Raft;
use drigs_core::model::{AttemptId, ClusterEvent, EventKind, Job, WorkerId};
use drigs_core::state::Command;

/// Maximum number of deletions that are read from one report. Each new one needs a search of the recent events.
const MAX_DELETIONS: usize = 64;

/// Returns the commands for the `reported` deletions that are neither `known` from this session nor among the recent events.
pub fn commands(
    raft: &Raft,
    worker: WorkerId,
    reported: &[AttemptId],
    known: &[AttemptId],
) -> Vec<Command> {
    let new = reported.iter().take(MAX_DELETIONS).filter(|it| !known.contains(it));
    let command = |attempt: &AttemptId| {
        let command = Command::RecordDeletion { attempt: *attempt, worker };
        let text = raft.read(|state| {
            let name = &state.workers.get(&worker)?.name;
            let text = Job::deletion_notice(*attempt, name);
            // Unlike the recent events, the job's warning survives a restart.
            let warning = state.jobs.get(&attempt.task.job).and_then(|it| it.warning.as_deref());
            (state.counters.feature_level >= command.level() && warning != Some(&text))
                .then_some(text)
        })?;
        let is_same =
            |it: &ClusterEvent| matches!(&it.what, EventKind::Other(note) if note.text == text);
        raft.events().read(None, 1, is_same).happenings.is_empty().then_some(command)
    };
    new.filter_map(command).collect()
}
