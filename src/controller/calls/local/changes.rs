//! Validates requests that change the cluster, and proposes them as commands.

use std::{collections::VecDeque, sync::Arc, time::SystemTime};

use super::updates;
use crate::workers::path_queries::Preference;
use crate::{
    blobs::Storage,
    calls::replica::{Applied, Replica, invalid},
    monitoring::spans,
    notify,
    secrets::JobVariables,
    workers::hub::Sessions,
};
use drigs_client::api::{
    ActRequest, Acted, ApiError, ErrorKind, ErrorReason, JobAction, MAX_CANCELLED, MemberAction,
    Position, SubmitRequest, Submitted, TargetRef, WorkerAction,
};
use drigs_core::level::SHELL_LEVEL;
use drigs_core::model::{
    Capabilities, Gpu, Grant, JobId, JobSpec, Millis, Queue, QueueName, Readers, Reservation,
    RuleChange, Setting, TaskId, Token, TokenChange, TreeRef, UserName, Worker, WorkerId,
    check_queue, check_token, check_user, submit_context, typos,
};
use drigs_core::scheduler;
use drigs_core::state::{Command, Event, State, SubmitJob};

#[derive(Debug)]
pub struct Changes {
    pub replica: Replica,
    pub sessions: Arc<Sessions>,
    pub storage: Storage,
}

/// A checked job: the answer without its ID, and what to commit unless it is a dry run.
type Checked = (Submitted, Option<Box<SubmitJob>>);

/// The owner of a job's uploaded files, those files, and their times.
type Upload = (UserName, TreeRef, Option<TreeRef>);

fn upload(job: &SubmitJob) -> Option<Upload> {
    let remote = job.spec.remote();
    remote.files.map(|it| (job.user.clone(), it, remote.file_times))
}

impl Changes {
    pub async fn submit(&self, request: SubmitRequest) -> Result<Submitted, ApiError> {
        let began = SystemTime::now();
        let (mut answer, job) = self.check(request).await?;
        let Some(job) = job else { return Ok(answer) };
        // A batch of one would copy the job several times.
        let applied = match upload(&job) {
            None => self.replica.propose(Command::SubmitJob(job)).await,
            files => Box::pin(self.commit_jobs([job], files)).await?.remove(0),
        };
        self.complete(&mut answer, applied?, began);
        Ok(answer)
    }

    /// Adds the result of a job's commit to its answer.
    fn complete(
        &self,
        answer: &mut Submitted,
        (events, at): (Vec<Event>, Position),
        began: SystemTime,
    ) {
        (answer.job_id, answer.at) = (submitted_job(&events), Some(at));
        if let Some(job) = answer.job_id {
            spans::committed(&self.replica.raft, job, at.index, began);
        }
    }

    /// Checks the jobs, and commits them in order. An error that a retry can cure fails the whole call.
    pub async fn submit_batch(
        &self,
        requests: Vec<SubmitRequest>,
    ) -> Result<Vec<Result<Submitted, ApiError>>, ApiError> {
        SubmitRequest::check_batch(requests.len())?;
        let began = SystemTime::now();
        let (mut outcomes, mut accepted) = (Vec::new(), VecDeque::new());
        for request in requests {
            let checked = unless_transient(Box::pin(self.check(request)).await)?;
            let index = outcomes.len();
            outcomes.push(checked.map(|(answer, job)| {
                accepted.extend(job.map(|job| (index, job)));
                answer
            }));
            tokio::task::consume_budget().await;
        }
        while let Some(files) = accepted.front().map(|(_, job)| upload(job)) {
            let count = accepted.iter().take_while(|(_, job)| upload(job) == files).count();
            let (indices, jobs): (Vec<_>, Vec<_>) = accepted.drain(..count).unzip();
            let applied = unless_transient(Box::pin(self.commit_jobs(jobs, files)).await)?;
            let applied = applied.unwrap_or_else(|error| vec![Err(error); count]);
            for (index, applied) in indices.into_iter().zip(applied) {
                match (unless_transient(applied)?, &mut outcomes[index]) {
                    (Ok(applied), Ok(answer)) => self.complete(answer, applied, began),
                    (Err(error), outcome) => *outcome = Err(error),
                    (Ok(_), Err(_)) => {}
                }
            }
        }
        Ok(outcomes)
    }

    async fn check(&self, request: SubmitRequest) -> Result<Checked, ApiError> {
        if request.spec.command == [submit_context::REDACTED] {
            return Err(invalid(
                "the original job's command is private, or was deleted with its user; submit a new job",
            ));
        }
        let SubmitRequest { mut spec, user, key, strict, dry_run, user_is_meant: _ } = request;
        check_user(user.as_str()).map_err(invalid)?;
        JobVariables::check_rerun(&mut spec)?;
        spec.rebase_paths();
        spec.depend_on_inputs();
        submit_context::remove_secret_values(&mut spec);
        spec.check().map_err(invalid)?;
        typos::refusal(&spec).map_or(Ok(()), |mistake| Err(invalid(mistake)))?;
        let unrelayed = self.replica.raft.read(|state| stop_relaying(state, &mut spec));
        let notify_warning = notify::check_submission(&self.replica, &spec, &user).await?;
        if strict || dry_run {
            self.replica.read_barrier().await?;
        }
        if spec.remote().resume_output.is_some() || !spec.remote().inputs.is_empty() {
            Box::pin(crate::output_files::check_sources(&self.replica.raft, &spec, &user)).await?;
        }
        let tasks = spec.indices().len();
        let infeasible = self.replica.raft.read(|state| {
            let beyond_quota = || scheduler::beyond_quota(state, &user, &spec);
            scheduler::infeasible(state, &user, &spec).or_else(beyond_quota)
        });
        if let (true, Some(why)) = (strict, &infeasible) {
            return Err(invalid(format!("job not submitted, because it could never start: {why}"))
                .with_reason(ErrorReason::Infeasible));
        }
        let warnings = infeasible
            .into_iter()
            .chain(submit_context::override_warnings(&spec))
            .chain(self.replica.raft.read(|state| updates::exclude_warning(state, &spec)))
            .chain(typos::warnings(&spec))
            .chain(drigs_client::spec::launchers::warning(&spec))
            .chain(port_warning(&spec))
            .chain(artifacts_warning(&spec))
            .chain(dataset_warning(&spec))
            .chain(notify_warning)
            .chain(unrelayed)
            .collect();
        let mut answer = Submitted { job_id: None, tasks, warnings, at: None };
        let send = |worker: WorkerId, message| self.sessions.send(worker, message);
        let preference = self.sessions.paths.preferred(&self.replica.raft, &user, &mut spec, &send);
        let Preference { preferred, fallback, warning } =
            Box::pin(preference).await.map_err(invalid)?;
        answer.warnings.extend(warning);
        if dry_run {
            self.replica.raft.read(|state| state.check_job(&spec, &user))?;
            return Ok((answer, None));
        }
        // An older controller could become the leader, and would not decrypt them.
        if self.replica.raft.read(|state| state.counters.feature_level >= SHELL_LEVEL) {
            spec.record_project_path(&serde_json::to_string(&key).expect("a key has a JSON form"));
            Box::pin(self.sessions.variables.seal(&user, &mut spec)).await?;
        } else if submit_context::captured(&spec.env).next().is_some() {
            answer.warnings.push(String::from(
                "your exported variables are stored unencrypted until all controllers are upgraded",
            ));
        }
        Ok((answer, Some(Box::new(SubmitJob { preferred, fallback, spec, user, key }))))
    }

    /// Commits jobs that share the uploaded `files`, after verifying that those are stored durably under their user.
    async fn commit_jobs(
        &self,
        jobs: impl IntoIterator<Item = Box<SubmitJob>>,
        files: Option<Upload>,
    ) -> Result<Vec<Applied>, ApiError> {
        let Some((user, files, times)) = files else {
            return self
                .replica
                .propose_all(jobs.into_iter().map(Command::SubmitJob).collect())
                .await;
        };
        let limit = self.replica.raft.read(|state| state.settings().max_files_size);
        let mut verified = vec![Box::pin(self.storage.verify(&user, files, limit)).await?];
        if let Some(times) = times {
            let limit = drigs_client::blob::FileTimes::MAX_SIZE;
            verified.push(Box::pin(self.storage.verify(&user, times, limit)).await?);
        }
        let gc_epoch = verified.iter().map(|it| it.epoch).min().unwrap_or_default();
        let command = |submission| Command::SubmitJobWithFiles { submission, gc_epoch };
        let applied = self.replica.propose_all(jobs.into_iter().map(command).collect()).await?;
        if applied.iter().any(Result::is_ok) {
            verified.into_iter().for_each(|it| it.finish_upload());
        }
        Ok(applied)
    }

    pub async fn act_on_job(&self, request: ActRequest) -> Result<Acted, ApiError> {
        let ActRequest { target, action, by, key } = request;
        let mut command = command_for(target, action, by)?;
        if let Some(key) = key {
            command = Command::Once { key, job: target.job(), command: Box::new(command) };
        }
        let (_, at) = self.replica.propose(command).await?;
        Ok(Acted { at: Some(at) })
    }

    /// Cancels those of `jobs` that belong to `owner` in one log entry, and returns the ones that were unfinished.
    pub async fn cancel_jobs(
        &self,
        owner: UserName,
        mut jobs: Vec<JobId>,
        by: UserName,
    ) -> Result<Vec<JobId>, ApiError> {
        if jobs.len() > MAX_CANCELLED {
            return Err(invalid(format!("one request can cancel at most {MAX_CANCELLED} jobs")));
        }
        check_user(by.as_str()).map_err(invalid)?;
        self.replica.read_barrier().await?;
        self.replica.raft.read(|state| {
            jobs.retain(|id| {
                state.jobs.get(id).is_some_and(|job| job.user == owner && !job.is_finished())
            })
        });
        if jobs.is_empty() {
            return Ok(jobs);
        }
        let cancel = |job: &JobId| command_for(TargetRef::Job(*job), JobAction::Cancel, by.clone());
        let outcomes =
            self.replica.propose_all(jobs.iter().map(cancel).collect::<Result<_, _>>()?).await?;
        Ok(jobs
            .into_iter()
            .zip(outcomes)
            .filter_map(|(job, it)| it.is_ok().then_some(job))
            .collect())
    }

    pub async fn set_reader(
        &self,
        job: JobId,
        owner: UserName,
        reader: UserName,
        allow: bool,
    ) -> Result<(), ApiError> {
        check_user(reader.as_str()).map_err(invalid)?;
        // A misspelled name would give access to whoever gets it later.
        let is_known = |state: &State| {
            let is_own =
                |it: &Token| matches!(&it.grant, Grant::Person { user, .. } if *user == reader);
            state.tokens.values().any(is_own) || state.jobs.values().any(|it| it.user == reader)
        };
        if allow && reader.as_str() != Readers::EVERYONE && !self.replica.raft.read(is_known) {
            return Err(invalid(format!(
                "no user named `{reader}` has a login or a recent job; check the name, or ask an admin to run `drigs user create`"
            )));
        }
        self.replica.propose(Command::SetReader { job, owner, reader, allow }).await.map(drop)
    }

    pub async fn remove_user(&self, user: UserName) -> Result<(), ApiError> {
        check_user(user.as_str()).map_err(invalid)?;
        self.replica.propose(Command::RemoveUser { user }).await.map(drop)
    }

    pub async fn act_on_worker(&self, name: String, action: WorkerAction) -> Result<(), ApiError> {
        let worker = self.replica.raft.read(|state| find_worker(state, &name))?;
        let is_in_maintenance = self.replica.raft.read(|state| state.is_in_maintenance(worker));
        let command = match action {
            // Only `Resume` ends a maintenance.
            WorkerAction::Drain { reason } if is_in_maintenance && reason != Gpu::MAINTENANCE => {
                Command::DrainWorker { worker, reason: format!("{}: {reason}", Gpu::MAINTENANCE) }
            }
            WorkerAction::Drain { reason } => Command::DrainWorker { worker, reason },
            WorkerAction::Resume => Command::ResumeWorker { worker },
            WorkerAction::Forget => {
                self.check_gone(worker, &name)?;
                Command::ForgetWorker { worker }
            }
        };
        self.replica.propose(command).await.map(drop).map_err(|error| {
            // The user may not know the worker's id, so use the name from the request.
            let message = error.message.replace(&format!("worker {worker} "), &format!("{name} "));
            ApiError { message, ..error }
        })
    }

    /// Refuses to remove a worker that has only just disconnected, because it may reconnect at any moment. The worker's lease,
    /// the time for which the leader waits to hear from it, must expire first.
    fn check_gone(&self, worker: WorkerId, name: &str) -> Result<(), ApiError> {
        let has_lease =
            |state: &State| state.workers.get(&worker).is_some_and(Worker::is_connected);
        let Some(term) = self.replica.term() else { return Ok(()) };
        if self.sessions.live(worker).is_some() || !self.replica.raft.read(has_lease) {
            return Ok(());
        }
        // Round up to whole seconds, which also gives the leader time to notice the expiry.
        let left =
            Millis::from_secs(term.leases().left(worker, self.replica.clock.now()).0 / 1000 + 1);
        let message = format!(
            "worker {name} is disconnected but its lease has not expired, so it may still be running jobs: it can be forgotten in {left}"
        );
        Err(ApiError::new(ErrorKind::Conflict, message))
    }

    pub async fn put_queue(&self, name: String, queue: Queue) -> Result<(), ApiError> {
        check_queue(&name).and_then(|()| queue.check()).map_err(invalid)?;
        let name = QueueName::new(name);
        self.replica.propose(Command::PutQueue { name, queue }).await.map(drop)
    }

    pub async fn change_rules(&self, change: RuleChange) -> Result<(), ApiError> {
        change.check().map_err(invalid)?;
        if let RuleChange::Book { name, booking } = &change {
            self.replica.read_barrier().await?;
            self.replica.raft.read(|state| check_overlap(state, name, booking))?;
        }
        if let RuleChange::Set(Setting::ReleaseModel(name)) = &change {
            self.replica.read_barrier().await?;
            if !self.replica.raft.read(|state| state.counters.model_owners.contains_key(name)) {
                let message = format!(
                    "no model `{name}` has ended and kept its name; check the name, or cancel its job first"
                );
                return Err(ApiError::new(ErrorKind::NotFound, message));
            }
        }
        self.replica.propose(Command::ChangeRules(change)).await.map(drop)
    }

    pub async fn change_tokens(&self, change: TokenChange) -> Result<(), ApiError> {
        if let TokenChange::Create { name, grant, .. } = &change {
            check_token(name, grant).map_err(invalid)?;
            if let Grant::Person { user, role } = grant {
                self.replica.read_barrier().await?;
                let own = self.replica.raft.read(|state| state.rules().present_role(user, *role));
                if own < *role {
                    return Err(invalid(format!(
                        "{user} has the role {own}, and a token cannot have a higher one; to change that, run `drigs user create {user} --role {role}`"
                    )));
                }
            }
        }
        self.replica.propose(Command::ChangeTokens(change)).await.map(drop)
    }

    pub async fn act_on_members(&self, action: MemberAction) -> Result<(), ApiError> {
        let raft = &self.replica.raft;
        let _storage_guard = self.storage.prepare_member_change(&action).await?;
        let done = match action {
            MemberAction::Add { id, address } => raft.add_learner(id, address).await,
            MemberAction::Promote { id } => raft.promote(id).await,
            MemberAction::Move { id, address } => raft.move_member(id, address).await,
            MemberAction::Remove { id } => raft.remove_member(id).await,
            MemberAction::Replace { old, new } => raft.replace_member(old, new).await,
            MemberAction::TransferLeader { to } => raft.transfer_leadership(to).await,
        };
        done.map_err(ApiError::from)
    }
}

/// Moves an error that a retry can cure to the outer result.
fn unless_transient<T>(result: Result<T, ApiError>) -> Result<Result<T, ApiError>, ApiError> {
    match result {
        Err(error) if error.is_transient() => Err(error),
        result => Ok(result),
    }
}

fn submitted_job(events: &[Event]) -> Option<JobId> {
    events.iter().find_map(|event| match event {
        Event::JobSubmitted(job) => Some(*job),
        _ => None,
    })
}

/// Lets a job of `drigs run` start without its relayed streams while no worker is upgraded. Returns a warning about that.
fn stop_relaying(state: &State, spec: &mut JobSpec) -> Option<String> {
    state.workers.keys().next()?;
    if state.workers.values().any(|it| it.capabilities.contains(Capabilities::SHELL)) {
        return None;
    }
    spec.env.remove(submit_context::RELAYED_STREAMS)?;
    Some(String::from(
        "until a worker is upgraded, the command gets no input, and its stdout includes its stderr",
    ))
}

/// Warns if the tasks of an array may collect their artifacts from one shared working directory.
fn artifacts_warning(spec: &JobSpec) -> Option<String> {
    let uses_submit_dir = spec.env.contains_key(submit_context::SUBMIT_DIR)
        && !spec.uses_container()
        && !spec.has_empty_directory();
    let may_share = !spec.has_files() && (uses_submit_dir || spec.working_dir.is_some());
    let message = "tasks that share a working directory will upload each other's artifacts; use --files to give each task its own directory";
    let is_shared = |path: &String| !spec.sweep.as_ref().is_some_and(|it| it.separates_tasks(path));
    (may_share && spec.tasks() > 1 && spec.remote().artifacts.iter().any(is_shared))
        .then(|| message.to_owned())
}

fn dataset_warning(spec: &JobSpec) -> Option<String> {
    (spec.project().links_datasets() && !spec.has_files()).then(|| {
        String::from("--dataset NAME=DIR gives the job a working directory of its own, which is otherwise empty; to send your code, add --project or --files .")
    })
}

/// Warns about a fixed port in a job array, because the scheduler may place several of its tasks on one worker.
fn port_warning(spec: &JobSpec) -> Option<String> {
    let port =
        spec.remote().ports.first().filter(|_| spec.tasks() > 1 && !spec.uses_container())?;
    Some(format!(
        "tasks that share a worker cannot all listen on port {port}; for a service, omit --port and listen on $DRIGS_SERVICE_PORT"
    ))
}

/// Returns the state machine command for a job action such as cancel or hold.
///
/// # Errors
/// `action` is for whole jobs only, and `target` is a task.
fn command_for(target: TargetRef, action: JobAction, by: UserName) -> Result<Command, ApiError> {
    let whole_job = |done: &str, verb: &str| match target {
        TargetRef::Job(job) => Ok(job),
        TargetRef::Task(TaskId { job, .. }) => Err(invalid(format!(
            "only whole jobs can be {done}, not individual tasks: run `drigs {verb} {job}`"
        ))),
    };
    let target = target.into();
    Ok(match action {
        JobAction::Cancel => Command::CancelTasks { target, by },
        JobAction::CancelInStates(states) => Command::CancelInStates { target, states, by },
        JobAction::Requeue => Command::RequeueTasks { target },
        JobAction::RequeueInStates(states) => Command::RequeueInStates { target, states },
        JobAction::Hold => Command::HoldJob { job: whole_job("held", "hold")?, by },
        JobAction::Release => Command::ReleaseJob { job: whole_job("released", "release")? },
        JobAction::SetPriority(priority) => {
            Command::SetPriority { job: whole_job("updated", "update")?, priority }
        }
    })
}

/// Rejects a reservation if other users have reserved some of the same workers at the same time. Neither group could then use
/// those workers.
fn check_overlap(state: &State, name: &str, new: &Reservation) -> Result<(), ApiError> {
    let Some((other, existing, user)) = state.rules().find_conflict(name, new) else {
        return Ok(());
    };
    let both = existing.workers.intersection(&new.workers);
    let both = both.filter_map(|id| state.workers.get(id)).map(|row| row.name.as_str());
    let shared_workers = both.collect::<Vec<_>>().join(", ");
    let message = format!(
        "reservation `{other}` already reserves {shared_workers} during the requested time and does not include user {user}; choose another time or run `drigs reservation delete {other}`"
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
