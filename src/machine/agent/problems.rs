//! Turns the agent's findings into [problems](Problem).

use super::{
    controller::{MOVED_DATA_REMEDY, is_copied},
    upgrade::shorten,
};
use crate::{
    layout::Layout,
    records::{Env, State},
    service::Service,
};
use drigs_client::api::machines::MachineReport;
use drigs_core::model::{Bytes, Problem, ProblemKind};

/// The default `--storage-reserve` is a fifth of the disk, and at most this.
const MAX_RESERVE: Bytes = Bytes::from_gib(2);

const DAMAGE_REMEDY: &str = "beside a healthy majority, the machine sets that data aside and rebuilds its controller by itself; if there is none, see `--recover` and `--restore` in `drigs help init`, which can lose recent work";

/// Parts of the system's and SQLite's errors, with their remedy.
const REMEDIES: [(&[&str], &str); 5] = [
    (
        &["Read-only file system", "readonly database"],
        "make that directory writable; `dmesg` shows whether the disk has failed",
    ),
    (
        &["No space left", "uota exceeded", "disk is full", "not enough disk space"],
        "free space on that disk",
    ),
    (&["Permission denied"], "restore the owner and the mode of that path"),
    (&["Input/output error", "disk I/O error"], "check that disk with `df` and `dmesg`"),
    (&["Address already in use", "Address in use"], "stop the program that uses that port"),
];

pub fn of_error(error: anyhow::Error) -> Problem {
    error.downcast().unwrap_or_else(|error| {
        let remedy = "remove the cause, and the machine continues by itself";
        Problem::new(ProblemKind::Agent, format!("{error:#}"), remedy)
    })
}

/// `error` is the daemon's last.
pub fn of_crash(
    layout: &Layout,
    state: &State,
    service: Service,
    cause: String,
    error: Option<&str>,
    is_damaged: bool,
) -> Problem {
    let remedy = match error {
        _ if is_damaged => String::from(DAMAGE_REMEDY),
        _ if service == Service::Controller && is_copied(layout) => String::from(MOVED_DATA_REMEDY),
        Some(error) => remedy_for(error),
        None => replace_program(layout, state),
    };
    let controller =
        state.controller.as_ref().filter(|_| service != Service::Worker).map(|it| it.id);
    Problem { controller, ..Problem::new(ProblemKind::Crash, cause, remedy) }
}

fn remedy_for(error: &str) -> String {
    let known = REMEDIES.iter().find(|(signs, _)| signs.iter().any(|it| error.contains(it)));
    format!(
        "{}; the machine then continues by itself",
        known.map_or("remove that cause", |it| it.1)
    )
}

fn replace_program(layout: &Layout, state: &State) -> String {
    let previous =
        state.previous_program.as_ref().filter(|(_, level)| *level >= state.feature_level);
    let file = previous.map_or_else(
        || String::from("a corrected version"),
        |(hash, _)| format!("the previous one, {}", layout.program(hash).display()),
    );
    format!(
        "if the program is at fault, give {file} to `drigs cluster upgrade`, or without a quorum to `sudo drigs join --program` on that machine"
    )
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
