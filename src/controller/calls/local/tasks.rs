//! Lists the tasks of a job. Unfinished tasks are in memory; the details of finished tasks are in the store.

use crate::{calls::views, history::live_results::LiveResults};
use drigs_client::api::{MAX_PAGE_SIZE, TaskFilter, TaskPage, TaskView};
use drigs_core::model::{
    Collect as _, Job, JobId, JobSpec, Results, Sort as _, Task, TaskId, TaskState, Timestamp,
};
use drigs_core::state::State;

/// Size of the parameters and results at which a page ends, so that it fits into a message.
const MAX_PAGE_BYTES: usize = 2 << 20;

/// Returns one page of a job's tasks that match the filter. Finished tasks have only their status, because the rest is not kept
/// in memory. Call [`add_details`] to complete them from the database.
pub(super) fn page(state: &State, job: &Job, filter: &TaskFilter, now: Timestamp) -> TaskPage {
    let limit = filter.limit.clamp(1, MAX_PAGE_SIZE) as usize;
    let Some(first) = filter.after.map_or(Some(0), |after| after.checked_add(1)) else {
        return TaskPage::default();
    };
    let indices = first.max(filter.index.unwrap_or(0))..=filter.index.unwrap_or(u32::MAX);
    let is_selected = |status| filter.states.is_empty() || filter.states.contains(&status);
    let mut tasks: Vec<TaskView> = state
        .tasks_of(filter.job)
        .filter(|(id, task)| indices.contains(&id.index) && is_selected(state.state_of(**id, task)))
        .map(|(id, task)| views::task(state, *id, task))
        .take(limit + 1)
        .collect();
    let (ready, blocked) = (job.ready_tasks(), job.blocked_tasks());
    let sets = [
        (&*ready, state.unstarted_state(job, now)),
        (&blocked, TaskState::Pending),
        (&job.completed, TaskState::Completed),
        (&job.failed, TaskState::Failed),
        (&job.cancelled, TaskState::Cancelled),
    ];
    for (set, status) in sets.into_iter().filter(|(_, status)| is_selected(*status)) {
        let selected = set.iter_from(*indices.start()).take_while(|index| indices.contains(index));
        let view = |index| views::waiting_task(TaskId { job: filter.job, index }, status);
        tasks.extend(selected.take(limit + 1).map(view));
    }
    tasks.order_by_key(|task| task.index);
    let next = (tasks.len() > limit).then(|| tasks[limit - 1].index);
    tasks.truncate(limit);
    TaskPage { tasks, next }
}

/// Fills in the details of a page's finished tasks from their database records.
pub(super) fn add_details(state: &State, page: &mut TaskPage, stored: &[(TaskId, Task)]) {
    let rows = stored.iter().map(|row| (row.0.index, row)).into_map();
    for task in page.tasks.iter_mut().filter(|task| task.status.is_final()) {
        let Some((id, row)) = rows.get(&task.index) else { continue };
        let detailed = views::task(state, *id, row);
        if detailed.status == task.status {
            *task = detailed;
        } else {
            // The row describes a run before a requeue. The task then finished without starting again.
            task.attempt = detailed.attempt;
        }
    }
}

/// Adds what the running tasks of a page last wrote to their results files.
pub(super) fn add_live_results(state: &State, job: JobId, page: &mut TaskPage, live: &LiveResults) {
    for task in page.tasks.iter_mut().filter(|task| !task.status.is_final()) {
        let id = TaskId { job, index: task.index };
        let attempt = state.tasks.get(&id).and_then(Task::attempt);
        task.results = attempt.and_then(|it| live.first(id, it)).map(|(_, results)| results);
    }
}

/// Adds each task's parameters, and shortens the page if it gets too large.
pub(super) fn add_parameters(page: &mut TaskPage, spec: &JobSpec) {
    let mut bytes = 0;
    let last = page.tasks.iter_mut().position(|task| {
        task.parameters = spec.sweep.iter().flat_map(|it| it.values(task.index)).into_map();
        bytes += task.parameters.iter().map(|(name, it)| name.len() + it.len()).sum::<usize>();
        bytes += task.results.as_ref().map_or(0, Results::size);
        bytes > MAX_PAGE_BYTES
    });
    if let Some(last) = last.filter(|last| last + 1 < page.tasks.len()) {
        page.next = Some(page.tasks[last].index);
        page.tasks.truncate(last + 1);
    }
}
