//! Checks the controllers, and what they know about this machine's worker.

use std::path::PathBuf;

use super::{Check, check::CONTROLLERS, local_worker};
use drigs_client::api::{Api, ApiError, ClusterView, Consistency, ErrorKind, WorkerView};
use drigs_core::model::{Problem, ProblemKind};

const WORKER: &str = "worker";

/// Results of the `drigs doctor` checks that query the controllers. Empty with `--local`, which skips those checks.
#[derive(Debug, Default)]
pub struct Cluster {
    pub(super) checks: Vec<Check>,
    pub(super) worker: Option<WorkerView>,
    pub(super) workers: Vec<WorkerView>,
    /// Whether no controller answered the first query.
    is_unknown: bool,
}

impl Cluster {
    /// Checks the health of the controllers, and the status that they report for this machine's worker, `name`.
    pub async fn query(api: &dyn Api, name: String) -> Cluster {
        let answer = api.cluster().await;
        let is_unknown = answer.as_ref().is_err_and(|it| !it.blames_clock());
        let check = match answer {
            // Only a call that needs the leader tries the other controllers.
            Ok(view) if view.leader.is_none() => {
                match api.status(Consistency::Linearizable).await {
                    Err(error) if error.blames_clock() => failed(error),
                    Ok(_) | Err(_) => controllers(&view),
                }
            }
            Ok(view) => controllers(&view),
            Err(error) => failed(error),
        };
        let is_down = check.status == super::Status::Error;
        let mut cluster = Cluster { checks: vec![check], is_unknown, ..Cluster::default() };
        if is_down {
            return cluster;
        }
        match api.workers(Consistency::Linearizable).await {
            Ok(workers) => {
                cluster.worker = workers.iter().find(|worker| worker.name == name).cloned();
                cluster.workers = workers;
                cluster.checks.push(worker(&name, cluster.worker.as_ref()));
            }
            Err(error) => return Cluster { checks: vec![failed(error)], ..cluster },
        }
        match api.status(Consistency::Linearizable).await {
            Ok(status) => cluster.add_problems(status.problems),
            Err(error) => cluster.checks.push(failed(error)),
        }
        cluster
    }

    /// Adds the cluster's problems, except those that other checks describe in more detail.
    fn add_problems(&mut self, problems: Vec<Problem>) {
        let own = self.worker.as_ref().map(|it| &it.name);
        let is_covered = |it: &Problem| it.is(ProblemKind::Worker) && it.machine.as_ref() == own;
        // The list knows why a controller is down, so its remedy replaces the general one.
        if let Some(down) = self.checks.first_mut().filter(|it| it.fix.is_some())
            && problems.iter().any(|it| it.controller.is_some())
        {
            down.fix = Some(String::from("see the `cluster` checks"));
        }
        let others = problems.into_iter().filter(|it| !is_covered(it));
        self.checks.extend(others.map(|it| Check::warning("cluster", it.headline(), it.remedy)));
    }

    /// If the controllers could not be queried, reports instead what this machine's worker has recorded about them, if anything.
    pub(crate) fn or_local_worker(mut self, data_dir: Option<PathBuf>) -> Cluster {
        if self.is_unknown
            && let Some(check) = local_worker::check(data_dir)
        {
            self.checks = vec![check];
        }
        self
    }
}

fn failed(error: ApiError) -> Check {
    let fix = match error.kind == ErrorKind::Denied {
        true => "set DRIGS_TOKEN_FILE to a file with a valid token",
        false if error.blames_clock() => {
            "compare `date` on the machines, and correct the wrong clock"
        }
        false => {
            "check that a majority of the controllers run, and that this machine can reach their port. `drigs login` or \
             DRIGS_CONTROLLERS names other controllers; `--local` skips this check"
        }
    };
    Check::error(CONTROLLERS, error.message, fix)
}

fn controllers(view: &ClusterView) -> Check {
    let down = view.members.iter().filter(|member| member.reachable == Some(false));
    let down: Vec<&str> = down.map(|member| member.address.as_str()).collect();
    let total = view.members.len();
    let reachable = format!("{} of {total} reachable", total - down.len());
    match view.leader {
        None => Check::error(
            CONTROLLERS,
            format!("{reachable}, and there is no leader, so the cluster cannot start jobs"),
            "start a majority of the controllers; `drigs cluster status` lists them",
        ),
        Some(leader) if down.is_empty() => {
            Check::ok(CONTROLLERS, format!("{reachable}; the leader is {leader}"))
        }
        Some(_) => Check::warning(
            CONTROLLERS,
            reachable,
            format!(
                "start drigs-controller at {}, or use `drigs cluster remove` if that controller is permanently gone",
                down.join(", ")
            ),
        ),
    }
}

fn worker(name: &str, view: Option<&WorkerView>) -> Check {
    let Some(WorkerView { status, reason, .. }) = view else {
        let message = format!(
            "the cluster has no worker `{name}`; use --name if this machine's worker has another name"
        );
        return Check::skipped(WORKER, message);
    };
    let detail = reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    let message = format!("{name} is {status}{detail}");
    let read_log = "look for the cause in the worker's log: journalctl -u drigs-worker";
    match status.as_str() {
        "READY" if reason.is_none() => Check::ok(WORKER, message),
        "READY" => Check::warning(WORKER, message, read_log),
        "DRAINING" | "DRAINED" => {
            let name = shlex::try_quote(name).unwrap_or_default();
            Check::warning(WORKER, message, format!("drigs worker resume {name}"))
        }
        "UNREACHABLE" => Check::error(WORKER, message, "systemctl restart drigs-worker"),
        _ => Check::error(WORKER, message, read_log),
    }
}
