//! A job that `salloc` or `srun` submits for its own use, and which ends when that command does.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::attach::running::{Progress, progress, read};
use crate::slurm::context::Context;
use crate::slurm::guard::{Cleanup, Guard};
use crate::slurm::options::{Opt, Options};
use crate::slurm::{hold, job, nodes, variables};
use crate::{Failure, attach::step::Step};
use drigs_client::api::exec::StepRequest;
use drigs_client::api::step::{Event, Instruction, Start, Task};
use drigs_client::api::{Api as _, Consistency, JobAction, JobDetail, TargetRef};
use drigs_client::telemetry::{print_stderr, sanitize::sanitize};
use drigs_core::model::submit_context::Variables;
use drigs_core::model::{AllocatedNode, AttemptId, JobId, JobSpec, Millis, TaskState};

/// How long `srun` may stay disconnected before the worker kills its step. Applies only if `srun` runs outside the job, and only
/// while the cluster is available.
pub const ABANDON_AFTER: Millis = Millis::from_secs(600);
/// For this long after the submission, the job's state is polled often, with stale reads. On an idle cluster it starts sooner.
const QUICK_START: Duration = Duration::from_millis(150);
const QUICK_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(30);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A job that has not started after this time is reported as queued.
const QUEUED_AFTER: Duration = Duration::from_secs(1);
/// How long `salloc` or `srun` waits to deliver its exit code to the job that holds its allocation. After that, the job is
/// cancelled in the background.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// A running job that belongs to this process. Dropping it cancels the job.
pub struct Allocation {
    pub attempt: AttemptId,
    /// A helper step that connects this process to the job. The job ends when this process sends an exit code through it, or
    /// disappears.
    step: Step,
    guard: Guard,
    has_ended: bool,
}

/// What a process outside a running job needs to know about the job.
pub struct JobFacts {
    pub spec: JobSpec,
    pub nodes: Vec<AllocatedNode>,
    /// The name of each of the job's nodes, as it appears in variables such as `SLURM_JOB_NODELIST`.
    pub names: Vec<String>,
    /// The job's `SLURM_*` variables.
    pub variables: Variables,
}

impl Allocation {
    /// Submits a job and waits until it runs. Returns `None` after `--test-only`.
    pub async fn acquire(
        context: &Context,
        options: &Options,
        work: job::Work,
    ) -> Result<Option<Allocation>, Failure> {
        let limit = immediate(options)?;
        let is_detached = options.has(Opt::NoShell);
        let mode = if is_detached { hold::FOREVER } else { hold::FOR_CLIENT };
        let change = |spec: &mut JobSpec| {
            let batch = spec.batch_mut();
            batch.no_requeue = true;
            batch.steps.get_or_insert_default().wrapper = hold_arguments(mode);
        };
        let Some(id) = job::submit(context, options, work, change).await? else { return Ok(None) };
        let mut guard = Guard::default();
        guard.set(&Cleanup::CancelJob(id))?;
        let attempt = wait_for_start(context, options, id, limit).await?;
        let request = StepRequest { id: Uuid::new_v4(), abandon_after: Some(ABANDON_AFTER) };
        let mut step = Step::new(context.client.clone(), attempt, request);
        if is_detached {
            guard.dismiss();
        } else {
            let tasks = vec![Task { input: true, ..Task::default() }];
            let start = Start { wrapper: hold_arguments(hold::CONNECT), tasks, ..Start::default() };
            step.send(0, Instruction::Start(start), Bytes::new());
        }
        Ok(Some(Allocation { attempt, step, guard, has_ended: false }))
    }

    /// Waits until the job ends without this process having released it, for example at its time limit. Cancel safe.
    pub async fn ended(&mut self) {
        while !self.has_ended {
            let event = self.step.next().await.event;
            self.has_ended =
                matches!(event, Ok((Event::Finished | Event::Failed { .. }, _)) | Err(_));
        }
    }

    /// Ends the job with the exit code `code`.
    pub async fn release(mut self, code: u8) {
        self.step.send(0, Instruction::Input, code.to_string().into());
        self.step.send(0, Instruction::InputEnd, Bytes::new());
        let releasing = async {
            self.ended().await;
            self.step.close(&[]).await;
        };
        if timeout(RELEASE_TIMEOUT, releasing).await.is_ok() {
            self.guard.dismiss();
        }
    }
}

impl JobFacts {
    /// Asks the controllers for the job's spec, and the job's first node for the list of nodes.
    pub async fn fetch(context: &Context, step: &mut Step) -> Result<JobFacts, Failure> {
        let AttemptId { task, number: attempt } = step.attempt;
        step.send(0, Instruction::ListNodes, Bytes::new());
        let JobDetail { job, spec, .. } =
            context.retrying().job(task.job, Consistency::Linearizable).await?;
        let nodes = match step.next().await.event?.0 {
            Event::Nodes { nodes } => nodes,
            other => return Err(unexpected(other)),
        };
        let names = host_names(&nodes);
        let number = spec.task_number(task.job, task.index);
        let placement = variables::Placement {
            job: task.job,
            task: task.index,
            number,
            attempt,
            nodes: &nodes,
            names: &names,
        };
        let mut variables = spec.env.clone();
        variables.retain(|name, _| variables::is_descriptive(name));
        variables.insert("SLURM_JOB_USER".to_owned(), job.user.to_string());
        variables.extend(variables::of_job(&|name| spec.env.get(name).cloned(), &placement));
        Ok(JobFacts { spec, nodes, names, variables })
    }
}

pub fn host_names(nodes: &[AllocatedNode]) -> Vec<String> {
    nodes::host_names(&nodes.iter().map(nodes::Node::from).collect::<Vec<_>>())
}

/// Converts an unexpected reply from a job's worker to an error, using the worker's own error message if it sent one.
pub fn unexpected(event: Event) -> Failure {
    match event {
        Event::Failed { message } => Failure::failed(message),
        _ => Failure::failed("the job's worker sent an unexpected answer; upgrade this program"),
    }
}

/// Returns how long `--immediate` allows a command to wait for resources.
pub fn immediate(options: &Options) -> Result<Option<Duration>, Failure> {
    let seconds = options.count(Opt::Immediate)?.unwrap_or(1);
    Ok(options.has(Opt::Immediate).then(|| Duration::from_secs(seconds.into())))
}

/// Prints a progress message, unless `--quiet` is given.
pub fn note(options: &Options, message: &str) {
    if !options.has(Opt::Quiet) {
        print_stderr(format_args!("{}: {}", options.program.name(), sanitize(message)));
    }
}

fn hold_arguments(mode: &str) -> Vec<String> {
    ["slurm", hold::COMMAND, mode].map(String::from).into()
}

async fn wait_for_start(
    context: &Context,
    options: &Options,
    job: JobId,
    limit: Option<Duration>,
) -> Result<AttemptId, Failure> {
    let (api, target, began) = (context.retrying(), TargetRef::Job(job), Instant::now());
    while began.elapsed() < QUICK_START {
        sleep(QUICK_POLL_INTERVAL).await;
        if let Ok(Progress { state: TaskState::Running, attempt }) =
            read(&api, target, Consistency::Stale).await
        {
            return Ok(attempt);
        }
    }
    let (mut interval, mut is_queued) = (MIN_POLL_INTERVAL, false);
    loop {
        let Progress { state, attempt } = progress(&api, target).await?;
        let is_waiting = matches!(state, TaskState::Pending | TaskState::Queued);
        if state == TaskState::Running {
            if is_queued {
                note(options, &format!("job {job} has been allocated resources"));
            }
            return Ok(attempt);
        } else if state.is_final() {
            let explained = api.explain(target, Consistency::Linearizable).await;
            let reason =
                explained.ok().and_then(|it| it.lines.into_iter().next()).unwrap_or_default();
            return Err(Failure::failed(format!(
                "Job allocation {job} has been revoked: {reason}"
            )));
        } else if is_waiting && limit.is_some_and(|limit| began.elapsed() >= limit) {
            api.act(target, JobAction::Cancel, context.user.clone()).await?;
            return Err(Failure::failed("Unable to allocate resources: Requested nodes are busy"));
        } else if is_waiting
            && began.elapsed() >= QUEUED_AFTER
            && !std::mem::replace(&mut is_queued, true)
        {
            note(options, &format!("job {job} queued and waiting for resources"));
        }
        sleep(interval).await;
        interval = MAX_POLL_INTERVAL.min(interval * 5 / 4);
    }
}
