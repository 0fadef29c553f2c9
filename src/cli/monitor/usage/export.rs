//! `drigs usage --export`: writes the cluster's job history as a trace for `drigs simulate`.

use std::{collections::BTreeMap, fs, future::ready, path::Path};

use futures::{StreamExt as _, TryStreamExt as _};

use crate::context::pages;
use crate::{Failure, Session};
use drigs_client::api::{Api, Consistency, JobDetail, JobFilter, JobView, TaskFilter, TaskView};
use drigs_core::model::{Array, IndexSet, JobSpec, Millis, Timestamp, counted};
use drigs_core::replay::{Job, Machine, Model};

/// Page size for listing jobs and tasks.
const PAGE: u32 = 1000;
const CONCURRENCY: usize = 16;
/// Maximum number of task run times that `drigs usage --export` writes for one job array. If the array has more tasks, `drigs
/// simulate` reuses those run times for the rest.
const MAX_TASKS: usize = 1000;

/// Writes the trace to `target`, or to stdout for `-`.
pub async fn run(
    target: &Path,
    since: Timestamp,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let now = session.screen.now();
    let machines = machines(session.api, session.consistency).await?;
    let (api, consistency) = (session.api, session.consistency);
    let filter = JobFilter { finished: true, limit: PAGE, ..JobFilter::default() };
    // Job IDs increase with submission time, so all later jobs of the listing are older.
    let ran = pages::jobs(api, filter, consistency)
        .try_take_while(|job| ready(Ok(job.submitted_at >= since)))
        .try_filter(|job| ready(job.started_at.is_some()));
    let read = ran.map_err(Failure::from).map_ok(|view| job(api, consistency, view, now));
    let jobs: Vec<Job> = read.try_buffered(CONCURRENCY).try_collect().await?;
    // Jobs were listed newest first; the trace is chronological.
    let lines = machines.iter().map(Machine::line).chain(jobs.iter().rev().map(Job::line));
    let text: String = lines.map(|line| line + "\n").collect();
    if target.as_os_str() == "-" {
        return session.screen.print(&text);
    }
    let file = target.display();
    fs::write(target, text).map_err(|error| Failure::cannot_write(target, error))?;
    let (machines, jobs) = (counted(machines.len(), "machine"), counted(jobs.len(), "job"));
    session.screen.note(format!(
        "wrote {machines} and {jobs}; compare policies with `drigs simulate {file}`"
    ));
    Ok(())
}

async fn machines(api: &dyn Api, consistency: Consistency) -> Result<Vec<Machine>, Failure> {
    let mut gpus: BTreeMap<String, Vec<Model>> = BTreeMap::new();
    for gpu in api.gpus(consistency).await? {
        gpus.entry(gpu.worker).or_default().push(Model {
            name: gpu.model_name,
            memory: gpu.total_memory_bytes,
            compute_capability: gpu.compute_capability,
        });
    }
    let workers = api.workers(consistency).await?.into_iter();
    let machine = |worker: drigs_client::api::WorkerView| Machine {
        gpus: gpus.remove(&worker.name).unwrap_or_default(),
        name: worker.name,
        cpus: worker.cpus,
        memory: worker.memory,
        labels: worker.labels,
    };
    Ok(workers.map(machine).collect())
}

async fn job(
    api: &dyn Api,
    consistency: Consistency,
    view: JobView,
    now: Timestamp,
) -> Result<Job, Failure> {
    let detail = api.job(view.job_id, consistency).await?;
    let run_time = |task: &TaskView| {
        let started = task.started_at?;
        Some(task.ended_at.unwrap_or(now).since(started))
    };
    let mut run_times: Vec<Millis> = match detail.spec.array {
        None => detail.task_list.iter().filter_map(run_time).collect(),
        Some(_) => tasks(api, consistency, &detail).await?.iter().filter_map(run_time).collect(),
    };
    if run_times.is_empty() {
        let started = view.started_at.unwrap_or(now);
        run_times.push(view.completed_at.unwrap_or(now).since(started));
    }
    let JobSpec { name, queue, priority, request, layout, time_limit, labels, preemptible, .. } =
        detail.spec;
    // Omit array tasks that never ran.
    let array = detail.spec.array.map(|array| {
        let counts = &view.tasks;
        let started = counts.completed + counts.failed + counts.running + counts.recovering;
        let ran = (run_times.len() as u64).max(started).min(array.indices.len());
        let last = u32::try_from(ran.saturating_sub(1)).unwrap_or(u32::MAX);
        Box::new(Array { indices: IndexSet::from_range(0, last), ..*array })
    });
    // Omit the command and the environment, because traces may be shared.
    let spec = JobSpec {
        name,
        queue,
        priority,
        request,
        layout,
        time_limit,
        array,
        labels,
        preemptible,
        ..JobSpec::default()
    };
    let (submitted_at, user) = (view.submitted_at, view.user);
    Ok(Job { submitted_at, user, run_times, spec, divides: false })
}

/// Returns the first [`MAX_TASKS`] tasks of an array.
async fn tasks(
    api: &dyn Api,
    consistency: Consistency,
    detail: &JobDetail,
) -> Result<Vec<TaskView>, Failure> {
    let job = detail.job.job_id;
    let filter = TaskFilter { job, index: None, states: Vec::new(), limit: PAGE, after: None };
    Ok(pages::tasks(api, filter, consistency).take(MAX_TASKS).try_collect().await?)
}
