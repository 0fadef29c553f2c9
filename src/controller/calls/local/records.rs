//! Lists many jobs with their tasks. Unfinished tasks come from memory, and the details of finished tasks from the database.

use std::{cmp::Reverse, collections::BTreeMap, path::Path};

use super::jobs::JobQueries;
use crate::store::{self, JobQuery, TaskQuery};
use crate::{
    calls::{replica::store_error, views},
    logs::output::last_attempt,
};
use drigs_client::api::{
    ApiError,
    records::{JobRecord, RecordFilter, RecordPage, TaskRecord, TaskStart},
};
use drigs_core::model::{
    Bytes, EndReason, IndexSet, Job, JobId, JobSpec, MilliCpus, Sort as _, Task, TaskId, TaskState,
    TaskStatus, Timestamp,
    submit_context::{self, SCRIPT, STDIN_SCRIPT, SUBMIT_DIR},
};
use drigs_core::scheduler::{Reasons, StartEstimates};
use drigs_core::state::State;

/// A page ends when its estimated size reaches this many bytes, which is half of the limit for a message.
const MAX_PAGE_BYTES: usize = 8 << 20;
const MAX_COMMAND_BYTES: usize = 1024;

/// A partly built job record for the response. The details of its finished tasks must still be read from the database.
struct Entry {
    record: JobRecord,
    /// The job's finished tasks, grouped into one record per final state: completed, failed or cancelled.
    finished: Vec<TaskRecord>,
}

pub(super) async fn list(jobs: &JobQueries, filter: RecordFilter) -> Result<RecordPage, ApiError> {
    let JobQueries { replica, planner, .. } = jobs;
    let estimates = if filter.estimates { jobs.estimates_for(&filter.ids).await? } else { None };
    let (now, term, store) = (replica.clock.now(), replica.term(), replica.raft.store());
    let (mut entries, unknown_ids) = replica.raft.read(|state| {
        let view = views::scheduler_view(state, term.as_deref(), now);
        let mut planner = planner.lock();
        in_memory(state, &planner.reasons(state, &view), estimates.as_deref(), &filter)
    });
    if filter.archived && filter.finished_since.is_some() {
        let archived = archived(store, &filter, unknown_ids).await.map_err(store_error)?;
        entries.extend(archived.iter().map(|(id, job)| Entry::new(*id, job, &filter)));
        // Of a job that was archived meanwhile, this keeps the entry from memory.
        entries.order_by_key(|entry| Reverse(entry.record.job_id));
        entries.dedup_by_key(|entry| entry.record.job_id);
    }
    let mut next = None;
    let limit = filter.limit as usize;
    if let Some(first_omitted) = entries.get(limit) {
        next = Some(TaskId { job: first_omitted.record.job_id, index: 0 });
        entries.truncate(limit);
    }
    let mut page = RecordPage { jobs: Vec::with_capacity(entries.len()), next, now };
    add_entries(&mut page, entries, store, &filter).await.map_err(store_error)?;
    Ok(page)
}

/// Returns the jobs in memory that match the filter, newest first and up to one more than the page size, so that the caller can tell
/// whether another page follows. Also returns the requested job ids that were not found in memory.
fn in_memory(
    state: &State,
    reasons: &Reasons,
    estimates: Option<&StartEstimates>,
    filter: &RecordFilter,
) -> (Vec<Entry>, Vec<JobId>) {
    let entry = |(id, job): (&JobId, &Job)| {
        let mut entry = Entry::new(*id, job, filter);
        entry.record.reason = reasons.of(*id);
        entry.record.tasks = unfinished_tasks(state, *id, job, reasons.now());
        let starts = estimates.into_iter().flat_map(|it| it.of_job(state, *id));
        let start = |(index, at, basis)| TaskStart { index, at: reasons.now().max(at), basis };
        entry.record.starts = starts.map(start).collect();
        entry
    };
    let is_selected = |(id, job): &(&JobId, &Job)| matches(filter, **id, job);
    if filter.ids.is_empty() {
        let newest = filter.from.map_or(JobId(u64::MAX), |from| from.job);
        let jobs = state.jobs.range(..=newest).rev().filter(is_selected);
        return (jobs.take(filter.limit as usize + 1).map(entry).collect(), Vec::new());
    }
    let (mut jobs, mut unknown_ids) = (BTreeMap::new(), Vec::new());
    for number in &filter.ids {
        let previous = state.jobs.range(..=*number).next_back();
        match previous.filter(|(id, job)| has_number(**id, job, *number)) {
            Some(job) => jobs.extend([job]),
            None => unknown_ids.push(*number),
        }
    }
    (jobs.into_iter().rev().filter(is_selected).map(entry).collect(), unknown_ids)
}

/// Reads the finished jobs that match the filter from the database. If the filter lists job ids, reads only `unknown_ids`: those
/// that were not found in memory.
async fn archived(
    store: &store::History,
    filter: &RecordFilter,
    mut unknown_ids: Vec<JobId>,
) -> Result<Vec<(JobId, Job)>, store::Error> {
    let after = |id: JobId| JobId(id.0.saturating_add(1).min(i64::MAX as u64));
    if filter.ids.is_empty() {
        let query = JobQuery {
            user: filter.user.clone(),
            name: filter.name.clone(),
            before: filter.from.map(|from| after(from.job)),
            since: filter.finished_since,
            limit: filter.limit + 1,
            ..JobQuery::default()
        };
        return store.jobs(query).await;
    }
    unknown_ids.sort_unstable();
    let mut jobs = Vec::new();
    while let Some(number) = unknown_ids.last().copied() {
        let query = JobQuery { before: Some(after(number)), limit: 1, ..JobQuery::default() };
        let Some((id, job)) = store.jobs(query).await?.pop() else { break };
        // No other archived job has an id from `id` to `number`.
        let numbers = unknown_ids.split_off(unknown_ids.partition_point(|it| *it < id));
        if numbers.iter().any(|number| has_number(id, &job, *number)) && matches(filter, id, &job) {
            jobs.push((id, job));
        }
    }
    Ok(jobs)
}

/// Reads each job's finished tasks from the database, and adds the completed job records to the response page until it is full.
async fn add_entries(
    page: &mut RecordPage,
    entries: Vec<Entry>,
    store: &store::History,
    filter: &RecordFilter,
) -> Result<(), store::Error> {
    let first_index = |job| filter.from.filter(|from| from.job == job).map_or(0, |from| from.index);
    let query = |entry: &Entry| TaskQuery {
        job: entry.record.job_id,
        index: None,
        states: Vec::new(),
        after: first_index(entry.record.job_id).checked_sub(1),
        limit: u32::MAX,
    };
    let queries: Vec<_> = entries.iter().filter(|it| !it.finished.is_empty()).map(query).collect();
    let stored = match queries.is_empty() {
        true => Vec::new(),
        false => store.tasks_of_jobs(queries, filter.limit).await?,
    };
    let (mut stored, mut rows_left, mut bytes) = (stored.into_iter(), filter.limit as usize, 0);
    for entry in entries {
        let job = entry.record.job_id;
        if rows_left == 0 || bytes >= MAX_PAGE_BYTES {
            page.next = Some(TaskId { job, index: 0 });
            break;
        }
        let rows = if entry.finished.is_empty() { None } else { stored.next() }.unwrap_or_default();
        rows_left -= rows.len();
        // If the rows were cut off at the limit, the job's later tasks are left for the next page.
        let last = rows.last().filter(|_| rows_left == 0).map_or(u32::MAX, |(id, _)| id.index);
        let record = entry.finish(&rows, &IndexSet::from_range(first_index(job), last), filter);
        bytes += estimated_bytes(&record);
        page.jobs.extend(Some(record).filter(|record| !record.tasks.is_empty()));
        if let Some(index) = last.checked_add(1) {
            page.next = Some(TaskId { job, index });
            break;
        }
    }
    Ok(())
}

impl Entry {
    /// Starts a job's record with its settings and a summary of its finished tasks. The caller adds the unfinished tasks.
    fn new(job_id: JobId, job: &Job, filter: &RecordFilter) -> Entry {
        let failure = job.first_failure.as_ref().map(|failure| failure.ending.reason);
        let sets = [
            (&job.completed, TaskState::Completed, Some(EndReason::Success)),
            (&job.failed, TaskState::Failed, failure),
            (&job.cancelled, TaskState::Cancelled, Some(EndReason::User)),
        ];
        let wanted =
            sets.into_iter().filter(|it| filter.finished_since.is_some() && !it.0.is_empty());
        let finished = wanted.map(|(indices, status, end_reason)| TaskRecord {
            ended_at: job.finished_at.or(job.latest_end).or(Some(job.submitted_at)),
            end_reason,
            ..unplaced(indices.clone(), status)
        });
        let record = JobRecord {
            job_id,
            user: job.user.clone(),
            spec: if filter.brief { brief(&job.spec) } else { abridged(&job.spec) },
            submitted_at: job.submitted_at,
            reason: None,
            waits_for: job.blocking_jobs().into_iter().collect(),
            tasks: Vec::new(),
            starts: Vec::new(),
        };
        Entry { record, finished: finished.collect() }
    }

    /// Completes a job's record with the task details read from the database (`rows`). Keeps only the tasks whose indices are in
    /// `window`, which are those that belong on the current page.
    fn finish(
        self,
        rows: &[(TaskId, Task)],
        window: &IndexSet,
        filter: &RecordFilter,
    ) -> JobRecord {
        let Entry { mut record, mut finished } = self;
        for (id, task) in rows {
            let TaskStatus::Ended { ending, .. } = &task.status else { continue };
            let status = ending.reason.final_state();
            // A row that matches no finished task describes a run before a requeue.
            let group = finished.iter_mut().find(|group| group.status == status);
            if group.is_some_and(|group| group.indices.remove(id.index)) {
                record.tasks.push(placed(*id, task, status));
            }
        }
        record.tasks.append(&mut finished);
        record.tasks.retain_mut(|task| {
            task.indices = task.indices.intersection(window);
            !task.indices.is_empty()
                && task.ended_at.is_none_or(|at| Some(at) >= filter.finished_since)
        });
        record.tasks.order_by_key(|task| task.indices.first());
        record
    }
}

fn matches(filter: &RecordFilter, id: JobId, job: &Job) -> bool {
    filter.from.is_none_or(|from| id <= from.job)
        && job.finished_at.is_none_or(|at| filter.finished_since.is_some_and(|since| at >= since))
        && filter.user.as_ref().is_none_or(|user| user == job.user.as_str())
        && filter.name.as_ref().is_none_or(|name| job.spec.name.contains(name.as_str()))
}

/// Whether the job id `number` refers to this job, or to one of its array tasks. As in Slurm, each array task has a job id of its
/// own.
fn has_number(id: JobId, job: &Job, number: JobId) -> bool {
    id == number || job.spec.task_of_number(id, number.0).is_some()
}

fn unfinished_tasks(state: &State, id: JobId, job: &Job, now: Timestamp) -> Vec<TaskRecord> {
    let placed = state.tasks_of(id).map(|(id, task)| placed(*id, task, state.state_of(*id, task)));
    let waiting = [
        unplaced(job.ready_tasks().into_owned(), state.unstarted_state(job, now)),
        unplaced(job.blocked_tasks(), TaskState::Pending),
    ];
    placed.chain(waiting).filter(|tasks| !tasks.indices.is_empty()).collect()
}

fn unplaced(indices: IndexSet, status: TaskState) -> TaskRecord {
    TaskRecord {
        indices,
        status,
        attempt: 0,
        workers: Vec::new(),
        cpus: MilliCpus(0),
        memory: Bytes(0),
        gpus: 0,
        placed_at: None,
        started_at: None,
        ended_at: None,
        stopping: false,
        end_reason: None,
        exit_code: None,
        signal: None,
    }
}

fn placed(id: TaskId, task: &Task, status: TaskState) -> TaskRecord {
    let mut record = unplaced(IndexSet::from_range(id.index, id.index), status);
    record.attempt = task.attempts;
    if let Some(attempt) = last_attempt(task) {
        (record.started_at, record.stopping) = (attempt.started_at, attempt.stop.is_some());
        record.placed_at = Some(attempt.placed_at).filter(|_| !attempt.prefetched);
        for slice in attempt.parts.iter().map(|part| &part.slice) {
            record.workers.push(slice.worker);
            record.cpus += slice.cpus;
            record.memory += slice.memory;
            record.gpus += slice.gpus.len() as u32;
        }
    }
    if let TaskStatus::Ended { ending, .. } = &task.status {
        (record.ended_at, record.end_reason) = (Some(ending.at), Some(ending.reason));
        (record.exit_code, record.signal, record.stopping) =
            (ending.exit_code, ending.signal, false);
    }
    record
}

/// Returns a reduced copy of a job spec for listing in a [`JobRecord`]: without environment, container or uploads, and with a long
/// command shortened.
fn abridged(spec: &JobSpec) -> JobSpec {
    let mut words = submit_context::display_command(spec);
    let (script, directory) = (spec.env.get(SCRIPT), spec.env.get(SUBMIT_DIR));
    let path = script.zip(directory).filter(|(script, _)| *script != STDIN_SCRIPT);
    let path = path.map(|(script, directory)| Path::new(directory).join(script));
    // A script's interpreter is left out.
    if let Some(start) = words.iter().position(|word| Some(*word) == script.map(String::as_str)) {
        words.drain(..start);
        words[0] = path.as_ref().and_then(|path| path.to_str()).unwrap_or(words[0]);
    }
    let mut bytes_left = MAX_COMMAND_BYTES;
    let command = words.iter().map_while(|word| {
        bytes_left = bytes_left.checked_sub(1)?;
        let end = (0..=word.len().min(bytes_left)).rfind(|end| word.is_char_boundary(*end))?;
        bytes_left = bytes_left.saturating_sub(word.len());
        Some(word[..end].to_owned())
    });
    JobSpec {
        command: command.collect(),
        working_dir: spec.working_dir.as_ref().or(directory).cloned(),
        dependencies: spec.dependencies.clone(),
        constraints: spec.constraints.clone(),
        batch: spec.batch.clone(),
        ..brief(spec)
    }
}

/// Returns the part of a job spec that [`RecordFilter::brief`] asks for.
fn brief(spec: &JobSpec) -> JobSpec {
    let mut brief = JobSpec {
        name: spec.name.clone(),
        queue: spec.queue.clone(),
        priority: spec.priority,
        request: spec.request.clone(),
        layout: spec.layout,
        time_limit: spec.time_limit,
        array: spec.array.clone(),
        begin: spec.begin,
        ..JobSpec::default()
    };
    if spec.array.is_some() && spec.batch().numbered_tasks {
        brief.batch_mut().numbered_tasks = true;
    }
    brief
}

/// Returns an upper estimate of a job record's encoded size in bytes, used to keep a response page under the message size limit.
fn estimated_bytes(JobRecord { spec, tasks, waits_for, starts, .. }: &JobRecord) -> usize {
    let (batch, constraints) = (spec.batch(), spec.constraints());
    let files = [&spec.working_dir, &batch.stdio.stdin, &batch.stdio.stdout, &batch.stdio.stderr];
    let texts = (files.into_iter().flatten())
        .chain([&spec.name])
        .chain(&spec.command)
        .chain(batch.steps.iter().flat_map(|steps| &steps.wrapper))
        .chain(batch.annotations.iter().flat_map(<[&String; 2]>::from))
        .chain(batch.nodes.features.iter().flat_map(|features| &features.all))
        .map(String::as_str)
        .chain(batch.nodes.required.iter().chain(&constraints.exclude).map(|name| name.as_str()));
    let numbers = spec.dependencies.len() + constraints.conditions.len() + waits_for.len();
    let ranges = spec.array.as_ref().map_or(0, |array| array.indices.ranges().count());
    let task = |task: &TaskRecord| 64 + 10 * task.indices.ranges().count() + 4 * task.workers.len();
    256 + texts.map(|text| text.len() + 4).sum::<usize>()
        + 32 * (numbers + starts.len())
        + 10 * ranges
        + tasks.iter().map(task).sum::<usize>()
}
