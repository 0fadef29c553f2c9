//! Names the running tasks of other users that are in the way of a new reservation.

use futures::TryStreamExt as _;

use crate::{Failure, Session, context::pages};
use drigs_client::api::{JobFilter, TaskFilter, TaskView};
use drigs_core::model::{AttemptStage, Reservation, TaskState, counted};

const PAGE_SIZE: u32 = 1000;
const PLACED: [TaskState; 3] = [TaskState::Scheduled, TaskState::Running, TaskState::Recovering];

/// A job whose tasks could hold the reserved workers when a reservation begins.
pub struct Conflict {
    pub tasks: Vec<String>,
    /// Names the job, and says what happens to it.
    pub line: String,
}

pub async fn find(
    reservation: &Reservation,
    session: &Session<'_>,
) -> Result<Vec<Conflict>, Failure> {
    let (api, consistency) = (session.api, session.consistency);
    let mut workers = api.workers(consistency).await?;
    workers.retain(|it| reservation.workers.iter().any(|id| it.worker_id == id.to_string()));
    let is_in_the_way = |task: &TaskView| {
        !task.stopping
            && task.latest_end.is_none_or(|end| end > reservation.from)
            && workers.iter().any(|it| task.worker_names.contains(&it.name))
    };
    let filter = JobFilter { states: PLACED.into(), limit: PAGE_SIZE, ..JobFilter::default() };
    let jobs: Vec<_> = pages::jobs(api, filter, consistency).try_collect().await?;
    let mut found = Vec::new();
    for job in jobs.iter().rev().filter(|it| !reservation.users.contains(&it.user)) {
        let (id, user) = (job.job_id, &job.user);
        let filter = TaskFilter {
            job: id,
            index: None,
            states: PLACED.into(),
            limit: PAGE_SIZE,
            after: None,
        };
        let mut tasks: Vec<_> = pages::tasks(api, filter, consistency).try_collect().await?;
        tasks.retain(is_in_the_way);
        if tasks.is_empty() {
            continue;
        }
        let spec = api.job(id, consistency).await?.spec;
        let is_before_command = |task: &TaskView| {
            task.stage.as_deref().is_none_or(|it| it == AttemptStage::Setup.as_str())
        };
        let outcome = if spec.preemptible {
            String::from("it is preemptible, so it is stopped in time")
        } else if spec.has_lead_time() && tasks.iter().any(is_before_command) {
            String::from("it gives way if its command begins too late, and otherwise keeps running")
        } else {
            format!("it keeps running, unless you run `drigs requeue {id}`")
        };
        let count = counted(tasks.len(), "task");
        let line = format!("job {id} of {user} has {count} in the way; {outcome}");
        found.push(Conflict { tasks: tasks.into_iter().map(|it| it.task_id).collect(), line });
    }
    Ok(found)
}
