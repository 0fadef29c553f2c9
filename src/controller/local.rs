//! The API, answered from this controller's own state. Whoever must be up to date asks on the leader; see `front`.

mod tasks;

use std::{
    io,
    sync::{Arc, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use futures::StreamExt;
use tokio::{sync::watch, time::Instant};

use crate::controller::{
    hub::Sessions,
    leader::{SharedPlanner, Term},
    output::last_attempt,
    spans, views,
};
use crate::model::{
    Explanation, Job, JobId, Millis, Queue, QueueName, Reservation, RuleChange, Rules, SpecError,
    TaskId, TaskState, TokenChange, UserName, Worker, WorkerId, check_queue, check_token,
    check_user, submit_context,
};
use crate::raft::{Clock, Raft};
use crate::rpc::{
    api::{
        ActRequest, Acted, Answer, Api, ApiError, BackupStream, ClusterView, Consistency,
        ErrorKind, EventFilter, EventPage, GpuView, JobAction, JobDetail, JobFilter, JobPage,
        JobView, LogRequest, LogStream, MemberAction, Position, QueueView, StatusView,
        SubmitRequest, Submitted, TargetRef, TaskFilter, TaskPage, TokenView, UsageFilter,
        UsageReport, WaitAnswer, WorkerAction, WorkerView,
    },
    audit::AuditLog,
};
use crate::scheduler::{self, Planner};
use crate::state::{Command, Event, Rejection, State, SubmitJob, Target};
use crate::store;

/// One controller's answers.
#[derive(Clone, Debug)]
pub struct LocalApi {
    pub raft: Raft,
    pub terms: watch::Receiver<Option<Arc<Term>>>,
    pub sessions: Arc<Sessions>,
    pub clock: Clock,
    pub planner: SharedPlanner,
    pub audit: AuditLog,
}

/// Where a job was found.
enum Found<T> {
    InMemory(T),
    /// It is over.
    Stored(Box<Job>),
}

/// The longest that one `wait` call is held.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a question that waits for other controllers looks whether they are there at all.
const LOOK_FOR_QUORUM: Duration = Duration::from_millis(200);
/// The feature level from which on they are.
const ACTIONS_REMEMBERED: u32 = 3;
/// Tasks listed with their job.
const TASKS_WITH_JOB: u32 = 20;

impl Api for LocalApi {
    fn members(&self) -> Vec<String> {
        self.raft.members().borrow().values().cloned().collect()
    }

    fn submit(&self, request: SubmitRequest) -> Answer<Submitted> {
        let this = self.clone();
        Box::pin(async move { this.submit_job(request).await })
    }

    fn jobs(&self, filter: JobFilter, consistency: Consistency) -> Answer<JobPage> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            this.list_jobs(filter).await
        })
    }

    fn job(&self, id: JobId, consistency: Consistency) -> Answer<JobDetail> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            this.describe_job(id).await
        })
    }

    fn tasks(&self, filter: TaskFilter, consistency: Consistency) -> Answer<TaskPage> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            this.list_tasks(filter).await
        })
    }

    fn explain(&self, target: TargetRef, consistency: Consistency) -> Answer<Explanation> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            this.explain_target(target).await
        })
    }

    fn act_once(&self, request: ActRequest) -> Answer<Acted> {
        let this = self.clone();
        Box::pin(async move {
            let ActRequest { target, action, by, key } = request;
            let command = command_for(target, action, by)?;
            let command = match key {
                None => command,
                Some(_) if !this.remembers_actions() => {
                    let message = "idempotency keys for job actions are not supported until all controllers are upgraded";
                    return Err(ApiError::new(ErrorKind::Invalid, message));
                }
                Some(key) => Command::Once { key, job: target.job(), command: Box::new(command) },
            };
            let (_, at) = this.propose(command).await?;
            Ok(Acted { at: Some(at) })
        })
    }

    fn wait(&self, jobs: Vec<JobId>, timeout: Duration) -> Answer<WaitAnswer> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(Consistency::Linearizable).await?;
            this.wait_for(jobs, timeout.min(MAX_TIMEOUT)).await
        })
    }

    fn logs(&self, request: LogRequest) -> Answer<LogStream> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(Consistency::Linearizable).await?;
            this.open_logs(request).await
        })
    }

    fn workers(&self, consistency: Consistency) -> Answer<Vec<WorkerView>> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            let now = this.clock.now();
            let leases = this.term().map(|term| term.leases());
            Ok(this.raft.read(|state| {
                let view = |(id, row): (&WorkerId, _)| {
                    views::worker(state, *id, row, &this.sessions, leases.as_deref(), now)
                };
                state.workers.iter().map(view).collect()
            }))
        })
    }

    fn act_on_worker(&self, worker: String, action: WorkerAction) -> Answer<()> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(Consistency::Linearizable).await?;
            let name = worker;
            let worker = this.raft.read(|state| find_worker(state, &name))?;
            if action == WorkerAction::Forget {
                this.check_gone(worker, &name)?;
            }
            let command = match action {
                WorkerAction::Drain { reason } => Command::DrainWorker { worker, reason },
                WorkerAction::Resume => Command::ResumeWorker { worker },
                WorkerAction::Forget => Command::ForgetWorker { worker },
            };
            // A person may not know it by its number.
            let outcome = this.propose(command).await;
            outcome.map(|_| ()).map_err(|error| {
                let message =
                    error.message.replace(&format!("worker {worker} "), &format!("{name} "));
                ApiError { message, ..error }
            })
        })
    }

    fn gpus(&self, consistency: Consistency) -> Answer<Vec<GpuView>> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            let leases = this.term().map(|term| term.leases());
            Ok(this.raft.read(|state| views::gpus(state, leases.as_deref())))
        })
    }

    fn queues(&self, consistency: Consistency) -> Answer<Vec<QueueView>> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            Ok(this.raft.read(views::queues))
        })
    }

    fn put_queue(&self, name: String, queue: Queue) -> Answer<()> {
        let this = self.clone();
        Box::pin(async move {
            check_queue(&name).and_then(|()| queue.check()).map_err(invalid)?;
            let name = QueueName::new(name);
            this.propose(Command::PutQueue { name, queue }).await.map(|_| ())
        })
    }

    fn rules(&self, consistency: Consistency) -> Answer<Rules> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            Ok(this.raft.read(|state| state.rules().clone()))
        })
    }

    fn change_rules(&self, change: RuleChange) -> Answer<()> {
        let this = self.clone();
        Box::pin(async move {
            change.check().map_err(invalid)?;
            if let RuleChange::Book { name, booking } = &change {
                this.reach(Consistency::Linearizable).await?;
                this.raft.read(|state| check_overlap(state, name, booking))?;
            }
            this.propose(Command::ChangeRules(change)).await.map(|_| ())
        })
    }

    fn tokens(&self, consistency: Consistency) -> Answer<Vec<TokenView>> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            Ok(this.raft.read(views::tokens))
        })
    }

    fn change_tokens(&self, change: TokenChange) -> Answer<()> {
        let this = self.clone();
        Box::pin(async move {
            if let TokenChange::Create { name, grant, .. } = &change {
                check_token(name, grant)
                    .map_err(|fault| ApiError::new(ErrorKind::Invalid, fault.to_string()))?;
            }
            this.propose(Command::ChangeTokens(change)).await.map(|_| ())
        })
    }

    fn usage(&self, filter: UsageFilter, consistency: Consistency) -> Answer<UsageReport> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            this.count_usage(filter).await
        })
    }

    fn events(&self, filter: EventFilter, consistency: Consistency) -> Answer<EventPage> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            Ok(this.poll(filter, consistency).await)
        })
    }

    fn status(&self, consistency: Consistency) -> Answer<StatusView> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(consistency).await?;
            let now = this.clock.now();
            let mut summary = this.raft.read(|state| views::status(state, now));
            let cluster = this.raft.cluster_view().await;
            summary.cluster_id = cluster.cluster_id;
            summary.leader = this.raft.living_leader().await;
            summary.controllers = cluster.members.len() as u32;
            let reachable = cluster.members.iter().filter(|it| it.reachable == Some(true));
            summary.controllers_reachable = reachable.count() as u32;
            Ok(summary)
        })
    }

    fn cluster(&self) -> Answer<ClusterView> {
        let this = self.clone();
        Box::pin(async move { Ok(this.raft.cluster_view().await) })
    }

    fn act_on_members(&self, action: MemberAction) -> Answer<()> {
        let this = self.clone();
        Box::pin(async move {
            this.reach(Consistency::Linearizable).await?;
            let done = match action {
                MemberAction::Add { id, address } => this.raft.add_learner(id, address).await,
                MemberAction::Promote { id } => this.raft.promote(id).await,
                MemberAction::Move { id, address } => this.raft.move_member(id, address).await,
                MemberAction::Remove { id } => this.raft.remove_member(id).await,
                MemberAction::Replace { old, new } => this.raft.replace_member(old, new).await,
                MemberAction::TransferLeader { to } => this.raft.transfer_leadership(to).await,
            };
            done.map_err(ApiError::from)
        })
    }

    fn backup(&self) -> Answer<BackupStream> {
        let broken = |error| unanswered(ErrorKind::Internal, error);
        let chunks = self.raft.backup().map(|chunks| {
            let chunks = tokio_stream::wrappers::ReceiverStream::new(chunks);
            chunks.map(move |chunk: io::Result<_>| chunk.map_err(broken)).boxed()
        });
        let busy = || {
            let message = format!(
                "controller {} is already making a backup: retry later or use another controller",
                self.raft.id()
            );
            ApiError::new(ErrorKind::Overloaded, message)
        };
        Box::pin(std::future::ready(chunks.ok_or_else(busy)))
    }
}

impl LocalApi {
    pub fn term(&self) -> Option<Arc<Term>> {
        self.terms.borrow().clone()
    }

    /// Whether an action is done once for its key.
    pub(super) fn remembers_actions(&self) -> bool {
        self.raft.read(|state| state.counters.feature_level >= ACTIONS_REMEMBERED)
    }

    /// Makes sure that what is read next is as fresh as was asked for.
    async fn reach(&self, consistency: Consistency) -> Result<(), ApiError> {
        match consistency {
            Consistency::Stale => Ok(()),
            Consistency::Linearizable => self
                .with_quorum(self.raft.linearize())
                .await?
                .map_err(|error| ApiError::new(ErrorKind::Unavailable, error.to_string())),
        }
    }

    /// Waits for `work`, but not for controllers that this leader cannot reach.
    async fn with_quorum<T>(&self, work: impl Future<Output = T>) -> Result<T, ApiError> {
        let without = || {
            ApiError::new(
                ErrorKind::Unavailable,
                "no quorum: the leader cannot reach the other controllers",
            )
        };
        if self.raft.lacks_quorum() {
            return Err(without());
        }
        // A new cluster's first term begins only after the leader has set the feature level.
        if self.terms.borrow().is_none() && self.raft.read(State::is_new_cluster) {
            return Err(ApiError::new(ErrorKind::Unavailable, "the cluster is still starting"));
        }
        let until_lost = async {
            while !self.raft.lacks_quorum() {
                tokio::time::sleep(LOOK_FOR_QUORUM).await;
            }
        };
        tokio::select! {
            done = work => Ok(done),
            () = until_lost => Err(without()),
        }
    }

    /// One whose connection broke just now may be back in a moment, and is not given up before its lease ends.
    fn check_gone(&self, worker: WorkerId, name: &str) -> Result<(), ApiError> {
        let counts = |state: &State| state.workers.get(&worker).is_some_and(Worker::is_connected);
        let Some(term) = self.term() else { return Ok(()) };
        if self.sessions.live(worker).is_some() || !self.raft.read(counts) {
            return Ok(());
        }
        // In whole seconds, and one more for the leader to notice.
        let left = Millis::from_secs(term.leases().left(worker, self.clock.now()).0 / 1000 + 1);
        let message = format!(
            "worker {name} is disconnected but its lease has not expired: it can be forgotten in {left}"
        );
        Err(ApiError::new(ErrorKind::Conflict, message))
    }

    /// Only while the state is being read: see [`SharedPlanner`].
    fn planner(&self) -> MutexGuard<'_, Planner> {
        self.planner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What happened, and by which entry.
    async fn propose(&self, command: Command) -> Result<(Vec<Event>, Position), ApiError> {
        let needed = command.level();
        let present = || self.raft.read(|state| state.counters.feature_level);
        // In a cluster that was upgraded just now nobody may have looked yet.
        if needed > present()
            && let Some(level) = self.raft.next_feature_level().await
        {
            let raise = Command::RaiseFeatureLevel { level };
            self.with_quorum(self.raft.propose(vec![raise])).await??;
        }
        let present = present();
        if needed > present {
            let message = format!(
                "this request needs feature level {needed}, and the cluster is at {present}: upgrade all controllers"
            );
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        let written = self.with_quorum(self.raft.propose(vec![command])).await??;
        let node = self.raft.id();
        let at = Position { index: written.index, term: written.term, node };
        let outcome = written.outcomes.into_iter().next().expect("one outcome per command");
        match outcome {
            Ok(events) => Ok((events, at)),
            Err(rejection) => Err(ApiError::from(rejection).at(at)),
        }
    }

    async fn submit_job(&self, request: SubmitRequest) -> Result<Submitted, ApiError> {
        let SubmitRequest { spec, user, key, strict, dry_run, user_is_meant: _ } = request;
        check_user(user.as_str()).map_err(invalid)?;
        spec.check().map_err(invalid)?;
        if strict || dry_run {
            self.reach(Consistency::Linearizable).await?;
        }
        let tasks = spec.indices().len();
        let infeasible = self.raft.read(|state| {
            let beyond_quota = || scheduler::beyond_quota(state, &user, &spec);
            scheduler::infeasible(state, &spec).or_else(beyond_quota)
        });
        if let (true, Some(why)) = (strict, &infeasible) {
            return Err(ApiError::new(
                ErrorKind::Invalid,
                format!("job not submitted, because it could never start: {why}"),
            ));
        }
        let warnings =
            infeasible.into_iter().chain(submit_context::override_warnings(&spec)).collect();
        if dry_run {
            self.raft.read(|state| state.check_job(&spec, &user))?;
            return Ok(Submitted { job_id: None, tasks, warnings, at: None });
        }
        let began = SystemTime::now();
        let submission = SubmitJob { spec, user, key };
        let (events, at) = self.propose(Command::SubmitJob(Box::new(submission))).await?;
        let job_id = events.iter().find_map(|event| match event {
            Event::JobSubmitted(job) => Some(*job),
            _ => None,
        });
        if let Some(job) = job_id {
            spans::committed(&self.raft, job, at.index, began);
        }
        Ok(Submitted { job_id, tasks, warnings, at: Some(at) })
    }

    async fn list_jobs(&self, filter: JobFilter) -> Result<JobPage, ApiError> {
        let filter = checked(filter)?;
        let limit = filter.limit as usize;
        let now = self.clock.now();
        let term = self.term();
        let mut jobs = self.raft.read(|state| {
            let view = views::scheduler_view(state, term.as_deref(), now);
            let mut planner = self.planner();
            let reasons = planner.reasons(state, &view);
            let newest = filter.before.map_or(u64::MAX, |id| id.0);
            state
                .jobs
                .range(..JobId(newest))
                .rev()
                .filter(|(id, job)| may_match(&filter, **id, job))
                .map(|(id, job)| (views::job(state, &reasons, *id, job), retried_task(*id, job)))
                .filter(|(job, _)| {
                    filter.states.is_empty()
                        || filter.states.iter().any(|it| job.matches_state(*it))
                })
                .take(limit + 1)
                .collect::<Vec<_>>()
        });
        // Jobs leave memory in the order in which they finish, so older ones may still be there when newer ones are not.
        if wants_finished(&filter) {
            let stored = self.raft.history().jobs(filter.clone()).await.map_err(store_error)?;
            let summary =
                |(id, job): &(JobId, Job)| (views::finished_job(*id, job), retried_task(*id, job));
            jobs.extend(stored.iter().map(summary));
            jobs.sort_by_key(|(job, _)| std::cmp::Reverse(job.job_id));
            jobs.dedup_by_key(|(job, _)| job.job_id);
        }
        let more = jobs.len() > limit;
        jobs.truncate(limit);
        for (job, task) in &mut jobs {
            let Some(task) = task else { continue };
            let row = self.raft.history().task(*task).await.map_err(store_error)?;
            let attempt = row.as_ref().and_then(last_attempt);
            job.started_at = attempt.and_then(|it| it.started_at).or(job.started_at);
        }
        let jobs: Vec<JobView> = jobs.into_iter().map(|(job, _)| job).collect();
        let next = if more { jobs.last().map(|job| job.job_id) } else { None };
        Ok(JobPage { jobs, next })
    }

    async fn describe_job(&self, id: JobId) -> Result<JobDetail, ApiError> {
        let now = self.clock.now();
        let term = self.term();
        let lookup = |state: &State| {
            let view = views::scheduler_view(state, term.as_deref(), now);
            let job = state.jobs.get(&id)?;
            let mut planner = self.planner();
            Some((views::job(state, &planner.reasons(state, &view), id, job), job.clone()))
        };
        let (found, at) = self.find_job(id, lookup).await?;
        let (mut summary, job) = match found {
            Found::InMemory(found) => found,
            Found::Stored(job) => (views::finished_job(id, &job), *job),
        };
        let filter = TaskFilter {
            job: id,
            index: None,
            states: Vec::new(),
            limit: TASKS_WITH_JOB,
            after: None,
        };
        let task_list = self.list_tasks(filter).await?.tasks;
        if let (Some(_), [task]) = (retried_task(id, &job), task_list.as_slice()) {
            summary.started_at = task.started_at.or(summary.started_at);
        }
        Ok(JobDetail {
            job: summary,
            spec: job.spec.without_file_contents(),
            waits_for: job.waits_for.keys().copied().collect(),
            held_by: job.hold.as_ref().map(|hold| hold.by.clone()),
            task_list,
            at: Some(at),
        })
    }

    /// In memory, by `look`, or in the store once it has left memory; and in which state.
    async fn find_job<T>(
        &self,
        id: JobId,
        lookup: impl Fn(&State) -> Option<T>,
    ) -> Result<(Found<T>, Position), ApiError> {
        loop {
            let (found, at) = self.raft.read_at(&lookup);
            if let Some(found) = found {
                return Ok((Found::InMemory(found), at));
            }
            let stored = self.raft.history().job(id).await.map_err(store_error)?;
            let stored = stored.ok_or_else(|| ApiError::from(Rejection::UnknownJob(id)).at(at))?;
            // One that is not over was submitted after the look at memory, and is there by now.
            if stored.is_finished() {
                let ((), at) = self.raft.read_at(|_| ());
                return Ok((Found::Stored(Box::new(stored)), at));
            }
        }
    }

    async fn list_tasks(&self, filter: TaskFilter) -> Result<TaskPage, ApiError> {
        let now = self.clock.now();
        let lookup =
            |state: &State| Some(tasks::page(state, state.jobs.get(&filter.job)?, &filter, now));
        let mut page = match self.find_job(filter.job, lookup).await?.0 {
            Found::InMemory(page) => page,
            Found::Stored(job) => self.raft.read(|state| tasks::page(state, &job, &filter, now)),
        };
        // Requeued tasks keep their old rows, so the rows of one page can take several reads.
        let finished = page.tasks.iter().filter(|task| task.status.is_final());
        let mut missing: Vec<u32> = finished.map(|task| task.index).collect();
        while let Some(first) = missing.first() {
            let query = TaskFilter { after: first.checked_sub(1), ..filter.clone() };
            let stored = self.raft.history().tasks(query).await.map_err(store_error)?;
            self.raft.read(|state| tasks::add_details(state, &mut page, &stored));
            missing.retain(|index| stored.last().is_some_and(|(last, _)| *index > last.index));
        }
        Ok(page)
    }

    async fn explain_target(&self, target: TargetRef) -> Result<Explanation, ApiError> {
        let now = self.clock.now();
        let term = self.term();
        let (job, index) = match target {
            TargetRef::Job(job) => (job, None),
            TargetRef::Task(task) => (task.job, Some(task.index)),
        };
        let lookup = |state: &State| {
            let view = views::scheduler_view(state, term.as_deref(), now);
            let failed = failed_task(job, state.jobs.get(&job)?, index);
            let explanation = scheduler::explain(&mut self.planner(), state, &view, job, index);
            Some((explanation, failed))
        };
        let (mut explanation, failed) = match self.find_job(job, lookup).await?.0 {
            Found::InMemory((explanation, failed)) => (explanation?, failed),
            Found::Stored(stored) => {
                let explanation = Explanation {
                    target: job.to_string(),
                    state: views::finished_job(job, &stored).status,
                    reason: None,
                    ended: stored.first_failure.as_ref().map(|failure| failure.ending.reason),
                    lines: vec![describe_outcome(job, &stored)],
                    ahead: None,
                    earliest_start: None,
                };
                (explanation, failed_task(job, &stored, None))
            }
        };
        if let (TaskState::Failed, Some((task, name))) = (explanation.state, failed) {
            // What is known without the store is told all the same.
            explanation.lines.extend(self.failure_excerpt(task, name).await.unwrap_or_default());
        }
        if explanation.state == TaskState::Cancelled {
            explanation.lines.splice(..0, self.who_cancelled(target));
        }
        Ok(explanation)
    }

    async fn wait_for(&self, ids: Vec<JobId>, timeout: Duration) -> Result<WaitAnswer, ApiError> {
        let deadline = Instant::now() + timeout;
        let mut applied = self.raft.applied();
        loop {
            applied.borrow_and_update();
            let done = self.raft.read(|state| {
                ids.iter().all(|id| state.jobs.get(id).is_none_or(|job| job.is_finished()))
            });
            let out_of_time = tokio::time::timeout_at(deadline, applied.changed());
            if done || !matches!(out_of_time.await, Ok(Ok(()))) {
                return self.standing(&ids, done).await;
            }
            if self.term().is_none() {
                return Err(ApiError::new(
                    ErrorKind::Unavailable,
                    "the leader changed; retry the request",
                ));
            }
        }
    }

    async fn standing(&self, ids: &[JobId], done: bool) -> Result<WaitAnswer, ApiError> {
        let mut jobs = Vec::new();
        for id in ids {
            jobs.push(self.describe_job(*id).await?.job);
        }
        Ok(WaitAnswer { jobs, done })
    }
}

fn invalid(fault: SpecError) -> ApiError {
    ApiError::new(ErrorKind::Invalid, fault.to_string())
}

/// Of a job that has left memory.
fn describe_outcome(id: JobId, job: &Job) -> String {
    match &job.first_failure {
        None => format!(
            "finished; `drigs inspect {id}` shows how each task ended, and `drigs logs {id}` shows the output"
        ),
        Some(first) => {
            let task = TaskId { job: id, index: first.index };
            format!(
                "finished: task {task} was the first to fail: {}; `drigs inspect {id}` shows how each task ended",
                first.ending
            )
        }
    }
}

/// The only task of a job that is over and had more than one attempt. It knows when the last one began, and the job when
/// the first one did.
fn retried_task(id: JobId, job: &Job) -> Option<TaskId> {
    let was_retried = job.is_finished() && job.highest_attempt > 1 && job.spec.tasks() == 1;
    let index = job.spec.indices().first().filter(|_| was_retried)?;
    Some(TaskId { job: id, index })
}

/// The task whose output may say why a job failed, and by what name people ask for it.
fn failed_task(id: JobId, job: &Job, index: Option<u32>) -> Option<(TaskId, TargetRef)> {
    let first = job.first_failure.as_ref().map(|failure| failure.index);
    let task = TaskId { job: id, index: index.or(first)? };
    let name = if job.spec.tasks() > 1 { TargetRef::Task(task) } else { TargetRef::Job(id) };
    Some((task, name))
}

/// # Errors
/// `action` is for whole jobs only, and `target` is a task.
fn command_for(target: TargetRef, action: JobAction, by: UserName) -> Result<Command, ApiError> {
    let whole_job = |done: &str, verb: &str| match target {
        TargetRef::Job(job) => Ok(job),
        TargetRef::Task(TaskId { job, .. }) => {
            let message = format!("only whole jobs can be {done}: `drigs {verb} {job}`");
            Err(ApiError::new(ErrorKind::Invalid, message))
        }
    };
    let target = match target {
        TargetRef::Job(job) => Target::Job(job),
        TargetRef::Task(task) => Target::Task(task),
    };
    Ok(match action {
        JobAction::Cancel => Command::CancelTasks { target, by },
        JobAction::CancelInStates(states) => Command::CancelInStates { target, states, by },
        JobAction::Requeue => Command::RequeueTasks { target },
        JobAction::Hold => Command::HoldJob { job: whole_job("held", "hold")?, by },
        JobAction::Release => Command::ReleaseJob { job: whole_job("released", "release")? },
        JobAction::SetPriority(priority) => {
            Command::SetPriority { job: whole_job("updated", "update")?, priority }
        }
    })
}

/// Where two groups have reserved a worker for themselves, neither may use it.
fn check_overlap(state: &State, name: &str, booking: &Reservation) -> Result<(), ApiError> {
    let Some((other, present, user)) = state.rules().find_conflict(name, booking) else {
        return Ok(());
    };
    let both = present.workers.intersection(&booking.workers);
    let both = both.filter_map(|id| state.workers.get(id)).map(|row| row.name.as_str());
    let both = both.collect::<Vec<_>>().join(", ");
    let message = format!(
        "{both}: reservation `{other}` overlaps that period and excludes {user}; choose another time or run `drigs reserve {other} --cancel`"
    );
    Err(ApiError::new(ErrorKind::Conflict, message))
}

fn find_worker(state: &State, text: &str) -> Result<WorkerId, ApiError> {
    if let Some((id, _)) = state.worker_named(text) {
        return Ok(id);
    }
    let by_id = text.strip_prefix('w').and_then(|digits| digits.parse().ok()).map(WorkerId);
    by_id.filter(|id| state.workers.contains(id)).ok_or_else(|| {
        let names: Vec<&str> = state.workers.values().map(|row| row.name.as_str()).collect();
        ApiError::new(
            ErrorKind::NotFound,
            format!("no worker `{text}`; known workers: {}", names.join(", ")),
        )
    })
}

fn checked(filter: JobFilter) -> Result<JobFilter, ApiError> {
    match filter.limit {
        1..=10_000 => Ok(filter),
        limit => Err(ApiError::new(
            ErrorKind::Invalid,
            format!("limit {limit} is out of range: 1 to 10000"),
        )),
    }
}

fn wants_finished(filter: &JobFilter) -> bool {
    filter.finished || !filter.ids.is_empty() || filter.states.iter().any(|it| it.is_final())
}

fn may_match(filter: &JobFilter, id: JobId, job: &Job) -> bool {
    (filter.ids.is_empty() || filter.ids.contains(&id))
        && (wants_finished(filter) || !job.is_finished())
        && filter.user.as_ref().is_none_or(|user| user == job.user.as_str())
        && filter.queue.as_ref().is_none_or(|queue| queue == job.spec.queue.as_str())
        && filter.name.as_ref().is_none_or(|name| job.spec.name.contains(name.as_str()))
}

/// What is damaged stays so; whatever else went wrong may be over when it is asked again.
pub(super) fn store_error(error: store::Error) -> ApiError {
    let kind = match error {
        store::Error::Corrupt { .. } => ErrorKind::Internal,
        _ => ErrorKind::Unavailable,
    };
    unanswered(kind, error)
}

fn unanswered(kind: ErrorKind, error: impl std::fmt::Display) -> ApiError {
    ApiError::new(kind, format!("cannot read the controller's database: {error}"))
}
