//! Builds API responses from the replicated state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    leadership::{reconcile, term::Term},
    workers::{hub::Sessions, lease::Leases},
};
use drigs_client::api::{
    EndingView, GpuView, JobView, QueueView, StatusView, TaskCountsView, TaskView, TokenView,
    WorkerView,
};
use drigs_core::model::{
    Attempt, Bytes, Collect as _, Deadline, Ending, Gpu, GpuHealth, GpuUsage, Grant, Job, JobId,
    JobSpec, Link, Millis, Mode, Sweep, Task, TaskId, TaskState, TaskStatus, Tenancy, Timestamp,
    Token, TokenName, VramGuard, Worker, WorkerId,
    submit_context::{SUBMIT_DIR, display_command},
};
use drigs_core::scheduler::{MeasuredVram, Reasons, View};
use drigs_core::state::{State, TaskCounts};

/// Maximum number of worker names listed for one job.
const MAX_WORKERS_SHOWN: usize = 8;

/// Builds the scheduler input that says which workers are reachable. The leader knows this from their heartbeats. A follower
/// (`term` is `None`) uses the worker status in the replicated state.
pub fn scheduler_view(state: &State, term: Option<&Term>, now: Timestamp) -> View {
    match term {
        Some(term) => reconcile::view(state, &term.leases(), now),
        None => View {
            now,
            leading_since: now,
            lease: Millis(0),
            unwell: BTreeMap::new(),
            low_disk: BTreeMap::new(),
            full_for: BTreeMap::new(),
            vram: Arc::default(),
            memory: Arc::default(),
            foreign_programs: BTreeMap::new(),
            countdowns: BTreeMap::new(),
            idle: BTreeMap::new(),
            in_touch: state
                .workers
                .iter()
                .filter(|(_, worker)| worker.is_connected())
                .map(|(id, _)| *id)
                .into_set(),
        },
    }
}

/// Summarizes a job that is in memory.
pub fn job(state: &State, reasons: &Reasons, id: JobId, job: &Job) -> JobView {
    let counts = state.counts(id, job, reasons.now());
    let mut view = job_row(id, job, counts);
    view.ended = job.first_failure.as_ref().map(|it| current_ending(state, id, &it.ending));
    if matches!(view.status, TaskState::Pending | TaskState::Queued | TaskState::Recovering) {
        view.reason = reasons.of(id);
    }
    if job.spec.tasks() == 1 {
        let attempt = state.tasks_of(id).find_map(|(_, task)| task.attempt());
        view.started_at = attempt.and_then(|it| it.started_at).or(view.started_at);
    }
    view.warnings.extend(drigs_core::scheduler::directory::lost_warning(state, id, job));
    let mut workers = BTreeSet::new();
    for (_, task) in state.tasks_of(id) {
        let parts = task.attempt().into_iter().flat_map(|attempt| &attempt.parts);
        workers.extend(parts.filter(|part| part.is_live()).map(|part| part.slice.worker));
        if workers.len() > MAX_WORKERS_SHOWN {
            break;
        }
    }
    view.workers =
        workers.into_iter().take(MAX_WORKERS_SHOWN).map(|id| worker_name(state, id)).collect();
    view
}

/// Summarizes a finished job from the store.
pub fn finished_job(id: JobId, job: &Job) -> JobView {
    let counts = TaskCounts {
        completed: job.completed.len(),
        failed: job.failed.len(),
        cancelled: job.cancelled.len(),
        ..TaskCounts::default()
    };
    job_row(id, job, counts)
}

fn job_row(id: JobId, job: &Job, counts: TaskCounts) -> JobView {
    let spec = &job.spec;
    JobView {
        job_id: id,
        name: spec.name.clone(),
        user: job.user.clone(),
        queue: spec.queue.to_string(),
        status: counts.summary(),
        reason: None,
        priority: spec.priority,
        submitted_at: job.submitted_at,
        started_at: job.started_at,
        completed_at: job.finished_at,
        tasks: task_counts(counts),
        cpus: spec.request.cpus,
        memory: spec.request.memory,
        gpus: spec.request.gpus.count.saturating_mul(spec.nodes()),
        gpus_per_node: spec.request.gpus.count,
        nodes: spec.nodes(),
        is_array: spec.array.is_some(),
        workers: Vec::new(),
        ended: job.first_failure.as_ref().map(|failure| ending(&failure.ending)),
        time_limit_ms: spec.time_limit.map(|limit| limit.0),
        warnings: job
            .warning
            .iter()
            .map(|it| it.as_str())
            .chain(job.snapshot_warning())
            .map(String::from)
            .collect(),
        has_unstored_snapshot: job.snapshot_warning().is_some(),
        asleep: job.is_fully_asleep() && job.hold.is_none(),
        command: Some(command(spec)),
        project: spec.env.get(SUBMIT_DIR).and_then(|it| project(it)),
        readers: Vec::new(),
        sweep_values: Some(spec.sweep.as_deref().map(sweep_values).unwrap_or_default()),
    }
}

/// Returns [`JobView::sweep_values`]. The parameters take turns, so that one with many values does not displace the others.
fn sweep_values(sweep: &Sweep) -> String {
    let mut text = String::new();
    let longest = sweep.0.values().map(Vec::len).max().unwrap_or(0);
    // A line has at least three bytes, so no later value fits.
    for at in 0..longest.min(JobView::MAX_SWEEP_BYTES / 3) {
        for (name, value) in sweep.0.iter().filter_map(|(name, all)| Some((name, all.get(at)?))) {
            let line = [name, "=", value, "\n"];
            if text.len() + line.iter().map(|it| it.len()).sum::<usize>()
                <= JobView::MAX_SWEEP_BYTES
            {
                text.extend(line);
            }
        }
    }
    text
}

/// Returns the start of the job's command, on one line.
fn command(spec: &JobSpec) -> String {
    let limit = JobView::MAX_COMMAND_BYTES;
    let words = match drigs_client::spec::shell_entrypoint(&spec.command) {
        Some((script, args)) => {
            [script].into_iter().chain(args.iter().map(String::as_str)).collect()
        }
        None => display_command(spec),
    };
    let mut text = String::new();
    let pieces = words.iter().flat_map(|it| it.split_whitespace());
    for c in pieces.flat_map(|it| " ".chars().chain(it.chars())).skip(1) {
        if text.len() + c.len_utf8() > limit {
            return text + "…";
        }
        text.push(c);
    }
    text
}

fn project(submit_dir: &str) -> Option<String> {
    const MAX_CHARS: usize = 64;
    Some(std::path::Path::new(submit_dir).file_name()?.to_str()?.chars().take(MAX_CHARS).collect())
}

/// Adds the job's readers, which are not in its record.
pub fn add_readers(state: &State, job: &mut JobView) {
    job.readers
        .extend(state.counters.readers.get(&job.job_id).iter().flat_map(|it| it.users.clone()));
}

pub fn task_counts(counts: TaskCounts) -> TaskCountsView {
    TaskCountsView {
        pending: counts.pending,
        queued: counts.queued,
        scheduled: counts.scheduled,
        running: counts.running,
        recovering: counts.recovering,
        completed: counts.completed,
        failed: counts.failed,
        cancelled: counts.cancelled,
    }
}

/// Removes from `text` the worker's advice on where the job's files are, if their owner or the worker has deleted them since.
pub fn correct_file_advice(state: &State, job: JobId, text: &mut String) {
    let Some(start) = text.find(Ending::FILES_REMAIN) else { return };
    let end = text[start..].find("; ").map_or(text.len(), |length| start + length);
    let warning = state.jobs.get(&job).and_then(|it| it.warning.as_deref());
    // The advice has the path of the attempt's directory, which is named by its id.
    let was_evicted = text[start..end].split('/').filter_map(|it| it.parse().ok()).any(|attempt| {
        // From `OUTPUT_FILES_LEVEL` on, the older files remain.
        let notice = |name| Job::deletion_notice(attempt, name, drigs_core::level::STAGES_LEVEL);
        state.workers.values().any(|it| warning == Some(&notice(&it.name)))
    });
    if was_evicted || u32::try_from(job.0).is_ok_and(|it| state.counters.deleted_jobs.contains(it))
    {
        text.replace_range(start..end, "the job's files were deleted");
    }
}

fn current_ending(state: &State, job: JobId, stored: &Ending) -> EndingView {
    let mut view = ending(stored);
    view.message.iter_mut().for_each(|it| correct_file_advice(state, job, it));
    view
}

fn ending(ending: &Ending) -> EndingView {
    EndingView {
        reason: ending.reason.to_string(),
        exit_code: ending.exit_code,
        signal: ending.signal,
        message: ending.display_message(),
    }
}

/// Summarizes a task that has had at least one attempt.
pub fn task(state: &State, id: TaskId, task: &Task) -> TaskView {
    let (attempt, last): (Option<&Attempt>, Option<&Ending>) = match &task.status {
        TaskStatus::Queued { last, .. } => (None, last.as_ref()),
        TaskStatus::Active(attempt) => (Some(attempt), None),
        TaskStatus::Ended { attempt, ending } => (attempt.as_ref(), Some(ending)),
    };
    let parts = || attempt.into_iter().flat_map(|attempt| &attempt.parts);
    let deadline = || Some(task.attempt()?.deadline(&state.jobs.get(&id.job)?.spec));
    TaskView {
        task_id: id.to_string(),
        index: id.index,
        status: state.state_of(id, task),
        attempt: task.attempts,
        failures: task.failures + task.cluster_failures,
        worker_names: parts().map(|part| worker_name(state, part.slice.worker)).collect(),
        gpus: parts()
            .flat_map(|part| &part.slice.gpus)
            .map(|grant| grant.gpu.to_string())
            .collect(),
        placed_at: attempt.map(|attempt| attempt.placed_at),
        started_at: attempt.and_then(|attempt| attempt.started_at),
        ended_at: match &task.status {
            TaskStatus::Ended { ending, .. } => Some(ending.at),
            TaskStatus::Queued { .. } | TaskStatus::Active(_) => None,
        },
        stopping: attempt.is_some_and(|attempt| attempt.stop.is_some()) && last.is_none(),
        ended: last.map(|it| current_ending(state, id.job, it)),
        parameters: Default::default(),
        results: attempt.filter(|_| last.is_some()).and_then(Attempt::results).cloned(),
        stage: task.attempt().and_then(Attempt::stage).map(|it| it.to_string()),
        earlier_run: Some(task.last_run()).filter(|run| {
            *run > 0 && attempt.is_none_or(|it| it.started_at.is_none() && it.number > *run)
        }),
        latest_end: match deadline() {
            Some(Deadline::At(at)) => Some(at),
            Some(Deadline::In(_) | Deadline::Unknown) | None => None,
        },
    }
}

/// Summarizes a task that has never started.
pub fn waiting_task(id: TaskId, status: TaskState) -> TaskView {
    TaskView {
        task_id: id.to_string(),
        index: id.index,
        status,
        attempt: 0,
        failures: 0,
        worker_names: Vec::new(),
        gpus: Vec::new(),
        placed_at: None,
        started_at: None,
        ended_at: None,
        stopping: false,
        ended: None,
        parameters: Default::default(),
        results: None,
        stage: None,
        latest_end: None,
        earlier_run: None,
    }
}

fn worker_name(state: &State, id: WorkerId) -> String {
    state.workers.get(&id).map_or_else(|| format!("{id} (forgotten)"), |row| row.name.to_string())
}

pub fn worker(
    state: &State,
    id: WorkerId,
    row: &Worker,
    sessions: &Sessions,
    leases: Option<&Leases>,
    now: Timestamp,
) -> WorkerView {
    let (cpus_used, memory_used) = state.held(id);
    let running = state.attempts_on(id).count() as u64;
    let lease = leases.map_or(Millis(0), |leases| leases.lease().length);
    let (mut status, mut reason) = worker_status(row, running, now, lease);
    let unwell = leases.and_then(|Leases { readings, .. }| {
        let low_disk = || readings.low_disk().find_map(|(other, it)| (other == id).then_some(it));
        readings.unhealthy().get(&id).or_else(low_disk)
    });
    let live = sessions.live(id);
    // A worker whose disk hangs stays connected, but stops its heartbeats.
    let is_connected = status == "READY" || (status == "UNREACHABLE" && live.is_some());
    match (unwell, &mut reason) {
        (Some(cause), _) if is_connected => (status, reason) = ("UNHEALTHY", Some(cause.clone())),
        (Some(cause), Some(reason)) => *reason += &format!("; {cause}"),
        _ => {}
    }
    if let Some(live) = live.as_ref().filter(|live| live.clock_ahead.unsigned_abs() > 60_000) {
        let off = Millis(live.clock_ahead.unsigned_abs());
        let side = if live.clock_ahead > 0 { "ahead" } else { "behind" };
        let note = format!("clock is {off} {side}");
        reason = Some(reason.map_or(note.clone(), |reason| format!("{reason}; {note}")));
    }
    // A new leader counts from its election, but the state has when the worker's lease expired.
    let recorded = match row.link {
        Link::Silent { since } => Millis(now.since(since).0 + row.lease.0),
        Link::Connected => Millis(0),
    };
    let silence = leases.map(|leases| now.since(leases.last_contact(id)).max(recorded));
    if let (None, Link::Connected, Some(absence)) = (&live, &row.link, silence) {
        let note = format!("no connection for {absence}");
        reason = Some(reason.map_or(note.clone(), |reason| format!("{reason}; {note}")));
    }
    if let Some(trouble) = leases.and_then(|leases| leases.readings.gpu_trouble(id)) {
        reason = Some(reason.map_or(trouble.to_owned(), |reason| format!("{reason}; {trouble}")));
    }
    if row.tenancy == Tenancy::Unclaimed {
        let note = Tenancy::UNCLAIMED;
        reason = Some(reason.map_or(note.to_owned(), |reason| format!("{reason}; {note}")));
    }
    WorkerView {
        owner: row.tenancy.owner().map(ToString::to_string),
        worker_id: id.to_string(),
        name: row.name.to_string(),
        address: live.as_ref().map_or_else(|| row.address.clone(), |live| live.peer.clone()),
        node_address: row.address.clone(),
        status: status.to_owned(),
        reason,
        version: row.version.clone(),
        cpus: row.cpus,
        cpus_used,
        memory: row.memory,
        memory_used,
        gpus: row.gpus.len() as u32,
        gpus_used: row.gpus.iter().filter(|gpu| !state.holders_of(id, &gpu.uuid).is_empty()).count()
            as u32,
        running,
        labels: row.labels.clone(),
        ephemeral: row.ephemeral,
        capabilities: row.capabilities,
        registered_at: row.registered_at,
        host: live.as_ref().and_then(|live| live.host.clone()),
        heard_ms_ago: live
            .map(|live| u64::try_from(live.last_report.elapsed().as_millis()).unwrap_or(u64::MAX))
            .or(silence.map(|silence| silence.0)),
        confinement: leases.and_then(|leases| leases.readings.isolation(id)).cloned(),
    }
}

/// Returns a worker's status and the reason for it. `lease` is the heartbeat timeout after which a worker is marked unreachable.
fn worker_status(
    row: &Worker,
    running: u64,
    now: Timestamp,
    lease: Millis,
) -> (&'static str, Option<String>) {
    match (&row.link, &row.mode) {
        (Link::Silent { since }, _) => {
            let silence = Millis(now.since(*since).0 + lease.0);
            ("UNREACHABLE", Some(format!("no heartbeat for {silence}")))
        }
        (Link::Connected, Mode::Draining { reason, .. }) if running > 0 => {
            ("DRAINING", Some(reason.clone()))
        }
        (Link::Connected, Mode::Draining { reason, .. }) => ("DRAINED", Some(reason.clone())),
        (Link::Connected, Mode::Active) => ("READY", None),
    }
}

/// Lists all GPUs. Driver readings are included only on the leader, which receives the workers' reports.
pub fn gpus(state: &State, leases: Option<&Leases>) -> Vec<GpuView> {
    let rows = state.workers.iter();
    rows.flat_map(|(id, worker)| {
        let reported =
            leases.filter(|_| worker.is_connected()).map(|leases| leases.readings.usage(*id));
        worker.gpus.iter().map(move |card| {
            let usage = reported.unwrap_or_default().iter().find(|usage| usage.gpu == card.uuid);
            let vram = leases.and_then(|leases| leases.readings.vram().get(&card.uuid));
            gpu(state, *id, worker, card, usage, vram.copied().unwrap_or_default())
        })
    })
    .collect()
}

fn gpu(
    state: &State,
    id: WorkerId,
    worker: &Worker,
    gpu: &Gpu,
    usage: Option<&GpuUsage>,
    vram: MeasuredVram,
) -> GpuView {
    let holders = state.holders_of(id, &gpu.uuid);
    let (health, reason) = match (&gpu.health, &worker.link) {
        (_, Link::Silent { .. }) => ("OFFLINE", Some(String::from("worker is unreachable"))),
        (GpuHealth::Healthy, Link::Connected) => ("HEALTHY", None),
        (GpuHealth::Quarantined { reason }, Link::Connected) => {
            // Released clients know no other states.
            (if gpu.has_fault() { "QUARANTINED" } else { "OFFLINE" }, Some(reason.clone()))
        }
    };
    let (guard, gap) = match usage.and_then(|usage| usage.guard.as_ref()) {
        Some(VramGuard::Enforced) => (Some("ENFORCED"), None),
        Some(VramGuard::Unenforced { why: cause }) => (Some("UNENFORCED"), Some(cause)),
        None => (None, None),
    };
    let gap = gap.map(|cause| format!("VRAM shares are not enforced: {cause}"));
    let reasons: Vec<String> = reason.into_iter().chain(gap).collect();
    let free = state.free(id).and_then(|free| free.gpus.get(&gpu.uuid).copied());
    // Count free VRAM the way the planner does.
    let free = free.map(|free| vram.left(gpu.memory, gpu.memory - free));
    GpuView {
        worker: worker.name.to_string(),
        device_id: format!("gpu-{}", gpu.index),
        uuid: gpu.uuid.to_string(),
        model_name: gpu.model.clone(),
        total_memory_bytes: gpu.memory,
        available_memory_bytes: free.unwrap_or(Bytes(0)),
        compute_capability: gpu.compute_capability,
        state: health.to_owned(),
        reason: (!reasons.is_empty()).then(|| reasons.join("; ")),
        held_by: holders.into_iter().map(|(attempt, _)| attempt.to_string()).collect(),
        used_memory_bytes: usage.map(|usage| usage.used),
        foreign_memory_bytes: usage.map(|usage| usage.foreign),
        foreign_programs: usage.map(|it| it.foreign_programs.clone()).unwrap_or_default(),
        utilization_percent: usage.and_then(|usage| usage.utilization),
        temperature_celsius: usage.and_then(|usage| usage.temperature),
        power_watts: usage.and_then(|usage| usage.power),
        vram_guard: guard.map(str::to_owned),
    }
}

pub fn tokens(state: &State) -> Vec<TokenView> {
    let view = |(name, token): (&TokenName, &Token)| TokenView {
        name: name.clone(),
        grant: match token.grant.clone() {
            Grant::Person { user, role } => {
                Grant::Person { role: state.rules().present_role(&user, role), user }
            }
            other => other,
        },
        created_at: token.created_at,
        expires_at: token.expires_at,
    };
    state.tokens.iter().map(view).collect()
}

pub fn queues(state: &State) -> Vec<QueueView> {
    let waiting = |name: &str| {
        let jobs = state.pending().filter_map(|id| state.jobs.get(&id));
        jobs.filter(|job| job.spec.queue.as_str() == name).count() as u64
    };
    let active = |name: &str| {
        state
            .active_tasks()
            .filter_map(|(id, _, _)| state.jobs.get(&id.job))
            .filter(|job| job.spec.queue.as_str() == name)
            .count() as u64
    };
    state
        .queues
        .iter()
        .map(|(name, queue)| QueueView {
            name: name.to_string(),
            queue: queue.clone(),
            waiting_jobs: waiting(name.as_str()),
            active_tasks: active(name.as_str()),
        })
        .collect()
}

/// Summarizes capacity and load. The caller fills in the fields about controllers.
pub fn status(state: &State, now: Timestamp) -> StatusView {
    let mut view = StatusView {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        jobs_submitted: state.counters.jobs_taken(),
        ..StatusView::default()
    };
    for (id, worker) in state.workers.iter() {
        view.workers += 1;
        view.workers_ready += u32::from(worker.is_ready());
        if !worker.is_connected() {
            continue;
        }
        let (cpus, memory) = state.held(*id);
        view.cpus += worker.cpus;
        view.cpus_used += cpus;
        view.memory += worker.memory;
        view.memory_used += memory;
        view.gpus += worker.gpus.len() as u32;
        let held = |gpu: &&Gpu| !state.holders_of(*id, &gpu.uuid).is_empty();
        view.gpus_used += worker.gpus.iter().filter(held).count() as u32;
    }
    view.tasks = all_counts(state, now);
    view
}

/// Counts tasks by state. The counts of finished tasks are totals since the cluster was created.
pub fn all_counts(state: &State, now: Timestamp) -> TaskCountsView {
    let mut counts = TaskCountsView {
        completed: state.counters.tasks_completed,
        failed: state.counters.tasks_failed,
        cancelled: state.counters.tasks_cancelled,
        ..TaskCountsView::default()
    };
    for id in state.pending() {
        let Some(job) = state.jobs.get(&id) else { continue };
        match state.is_eligible(job, now) {
            true => {
                let ready = job.ready_tasks().len();
                counts.queued += ready;
                counts.pending += job.queued.len() - ready;
            }
            false => counts.pending += job.queued.len(),
        }
    }
    for (id, task) in state.tasks.iter() {
        match state.state_of(*id, task) {
            TaskState::Pending => counts.pending += 1,
            TaskState::Queued => counts.queued += 1,
            TaskState::Scheduled => counts.scheduled += 1,
            TaskState::Running => counts.running += 1,
            TaskState::Recovering => counts.recovering += 1,
            TaskState::Completed | TaskState::Failed | TaskState::Cancelled => {}
        }
    }
    counts
}
