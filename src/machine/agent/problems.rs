//! Turns the agent's findings into [problems](Problem).

use super::upgrade::shorten;
use crate::{
    layout::Layout,
    records::{Env, State},
    service::Service,
};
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

/// Returns the disk space that more job data may take, for a controller with the variables `env`.
pub fn room(layout: &Layout, env: &Env) -> Bytes {
    let configured = env.get("DRIGS_STORAGE_RESERVE");
    let configured = configured.and_then(|text| Bytes::parse(text, Bytes::from_mib(1)).ok());
    let disk =
        rustix::fs::statvfs(layout.controller()).or_else(|_| rustix::fs::statvfs(&layout.root));
    Bytes(disk.map_or(0, |it| {
        let default = MAX_RESERVE.min(Bytes(it.f_blocks.saturating_mul(it.f_frsize) / 5));
        it.f_bavail.saturating_mul(it.f_frsize).saturating_sub(configured.unwrap_or(default).0)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configured_reserve_replaces_the_default() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout { root: dir.path().to_owned() };
        let with = |size: &str| Env::from([("DRIGS_STORAGE_RESERVE".into(), size.into())]);
        assert!(room(&layout, &with("0")) > Bytes(0));
        assert_eq!(room(&layout, &with("100000T")), Bytes(0));
    }
}
