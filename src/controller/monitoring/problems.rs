//! Builds the cluster's list of [problems](Problem).

use std::collections::BTreeSet;

use crate::machines::{Autopilot, start_or_forget};
use crate::raft::{Member, NodeId};
use drigs_client::api::{GpuView, WorkerView};
use drigs_core::model::{Collect as _, Problem, ProblemKind};

/// `down` are the controllers that do not answer. `of_jobs` comes from [`resource_problems`](super::resource_problems).
pub fn list(
    (members, down): (&[Member], &BTreeSet<NodeId>),
    workers: &[WorkerView],
    gpus: &[GpuView],
    lab: Option<&Autopilot>,
    of_jobs: Vec<Problem>,
) -> Vec<Problem> {
    let mut problems = lab.map_or_else(Vec::new, |it| it.problems(down));
    for member in members.iter().filter(|it| down.contains(&it.id)) {
        if problems.iter().all(|it| it.controller != Some(member.id)) {
            problems.push(of_controller(member));
        }
    }
    problems.extend(of_jobs);
    let explained =
        problems.iter().filter(|it| it.is(ProblemKind::Offline) || it.is(ProblemKind::Disk));
    let explained = explained.filter_map(|it| it.machine.clone()).into_set();
    // These machines run, so starting or forgetting them is no remedy.
    let is_running = |it: &&Problem| {
        it.is(ProblemKind::Clock) || it.is(ProblemKind::Crash) && it.controller.is_none()
    };
    let mut running = lab.map_or_else(Vec::new, Autopilot::rivals);
    running.extend(problems.iter().filter(is_running).filter_map(|it| it.machine.clone()));
    let is_explained = |it: &WorkerView| {
        explained.contains(&it.name) || it.status == "UNREACHABLE" && running.contains(&it.name)
    };
    problems.extend(workers.iter().filter(|it| !is_explained(it)).filter_map(of_worker));
    problems.extend(gpus.iter().filter(|it| it.state == "QUARANTINED").map(of_gpu));
    problems
}

fn of_controller(Member { id, address, .. }: &Member) -> Problem {
    let cause = format!("controller {id} at {address} is unreachable");
    let remedy = format!("start it, or run `drigs cluster remove {id}` if it is gone for good");
    Problem { controller: Some(*id), ..Problem::new(ProblemKind::Controller, cause, remedy) }
}

fn of_worker(worker: &WorkerView) -> Option<Problem> {
    let (name, state) = (&worker.name, worker.status.as_str());
    let remedy = match state {
        "UNREACHABLE" => start_or_forget(name),
        "UNHEALTHY" => String::from("remove the cause; the worker then recovers by itself"),
        _ => return None,
    };
    let cause = format!("the worker is {}{}", state.to_lowercase(), because(&worker.reason));
    Some(Problem::new(ProblemKind::Worker, cause, remedy).on(name))
}

fn of_gpu(gpu: &GpuView) -> Problem {
    let cause = format!("{} is quarantined{}", gpu.device_id, because(&gpu.reason));
    Problem::new(ProblemKind::Gpu, cause, "run `drigs doctor` on that machine").on(&gpu.worker)
}

fn because(reason: &Option<String>) -> String {
    reason.as_ref().map_or_else(String::new, |it| format!(" ({it})"))
}
