//! Turns the deletions of output files that a worker repeats in its reports into one event each.

use crate::raft::Raft;
use drigs_client::rpc::session::Report;
use drigs_core::model::{AttemptId, ClusterEvent, EventKind, Job, WorkerId};
use drigs_core::state::Command;

/// Maximum number of deletions that are read from one report. Each new one needs a search of the recent events.
const MAX_DELETIONS: usize = 64;

/// Returns the deletions in a report, each with whether it is an expiry.
pub fn listed(report: &Report) -> Vec<(AttemptId, bool)> {
    let expired = report.expired.iter().map(|it| (*it, true));
    report.deleted.iter().map(|it| (*it, false)).chain(expired).take(MAX_DELETIONS).collect()
}

/// Returns the commands for the reported deletions that are neither `known` from this session nor among the recent events.
pub fn commands(
    raft: &Raft,
    worker: WorkerId,
    report: &Report,
    known: &[(AttemptId, bool)],
) -> Vec<Command> {
    let new = listed(report).into_iter().filter(|it| !known.contains(it));
    let command = |(attempt, is_expiry): (AttemptId, bool)| {
        let command = match is_expiry {
            true => Command::RecordExpiry { attempt, worker },
            false => Command::RecordDeletion { attempt, worker },
        };
        let text = raft.read(|state| {
            let name = &state.workers.get(&worker)?.name;
            let text = match is_expiry {
                true => Job::expiry_notice(attempt, name),
                false => Job::deletion_notice(attempt, name, state.counters.feature_level),
            };
            // Unlike the recent events, the job's warning survives a restart.
            let warning = state.jobs.get(&attempt.task.job).and_then(|it| it.warning.as_deref());
            (warning != Some(&text)).then_some(text)
        })?;
        let is_same =
            |it: &ClusterEvent| matches!(&it.what, EventKind::Other(note) if note.text == text);
        raft.events().read(None, 1, is_same).happenings.is_empty().then_some(command)
    };
    new.filter_map(command).collect()
}
