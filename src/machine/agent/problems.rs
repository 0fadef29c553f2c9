//! Turns the agent's findings into [problems](Problem).

use super::upgrade::shorten;
use crate::{layout::Layout, records::State, service::Service};
use drigs_client::api::machines::MachineReport;
use drigs_core::model::{Bytes, Problem, ProblemKind};

/// The default `--storage-reserve` is a fifth of the disk, and at most this.
const MAX_RESERVE: Bytes = Bytes::from_gib(2);

pub fn of_error(error: anyhow::Error) -> Problem {
    error.downcast().unwrap_or_else(|error| {
        let remedy = "remove the cause, and the machine continues by itself";
        Problem::new(ProblemKind::Agent, format!("{error:#}"), remedy)
    })
}

pub fn of_crash(layout: &Layout, state: &State, service: Service, cause: String) -> Problem {
    let previous =
        state.previous_program.as_ref().filter(|(_, level)| *level >= state.feature_level);
    let file = previous.map_or_else(
        || String::from("a corrected version"),
        |(hash, _)| format!("the previous one, {}", layout.program(hash).display()),
    );
    let remedy = format!(
        "if the program is at fault, give {file} to `drigs cluster upgrade`, or without a quorum to `sudo drigs join --program` on that machine"
    );
    let controller =
        state.controller.as_ref().filter(|_| service != Service::Worker).map(|it| it.id);
    Problem { controller, ..Problem::new(ProblemKind::Crash, cause, remedy) }
}

/// Cuts a list to what a report allows.
pub fn limit(problems: impl Iterator<Item = Problem>) -> Vec<Problem> {
    let cut = |it: Problem| Problem { cause: shorten(it.cause), remedy: shorten(it.remedy), ..it };
    problems.take(MachineReport::MAX_PROBLEMS).map(cut).collect()
}

/// Returns the disk space that more job data may take.
pub fn room(layout: &Layout) -> Bytes {
    let disk =
        rustix::fs::statvfs(layout.controller()).or_else(|_| rustix::fs::statvfs(&layout.root));
    Bytes(disk.map_or(0, |it| {
        let reserve = MAX_RESERVE.0.min(it.f_blocks.saturating_mul(it.f_frsize) / 5);
        it.f_bavail.saturating_mul(it.f_frsize).saturating_sub(reserve)
    }))
}
