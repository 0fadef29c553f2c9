//! `scancel`: cancels or signals jobs.

use clap::Parser;
use futures::{StreamExt as _, stream};

use super::args::{self, CommonArgs, INVALID_JOB};
use super::jobs::{self, Query, Row};
use super::state::JobState;
use crate::slurm::context::Context;
use crate::slurm::ids::JobRef;
use crate::slurm::signal::{self, Target};
use crate::{Failure, code};
use drigs_client::api::{Api as _, ApiError, ErrorKind, JobAction, TargetRef};
use drigs_client::spec;
use drigs_client::telemetry::{print_stderr, sanitize::sanitize};
use drigs_core::model::{AttemptId, Collect as _, TaskId, TaskState};

const CONCURRENT_CALLS: usize = 32;

/// Cancel or signal jobs
#[derive(Debug, Parser)]
struct ScancelArgs {
    /// Jobs, such as 12, 13_4 or 13_[5-9], or steps, such as 12.0
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// Only jobs of this user [default without ids: your own, unless you are root]
    #[arg(short, long)]
    user: Option<String>,
    /// Only your own jobs
    #[arg(long)]
    me: bool,
    /// Only jobs with this name
    #[arg(short, long, alias = "jobname")]
    name: Option<String>,
    /// Only jobs in this state: PENDING or RUNNING
    #[arg(short = 't', long, value_delimiter = ',')]
    state: Vec<String>,
    /// Only jobs in this partition
    #[arg(short, long)]
    partition: Option<String>,
    /// Only jobs of this account
    #[arg(short = 'A', long)]
    account: Option<String>,
    /// Only jobs with this quality of service
    #[arg(short, long)]
    qos: Option<String>,
    /// Only jobs that name this reservation
    #[arg(short = 'R', long)]
    reservation: Option<String>,
    /// Only jobs with this workload key
    #[arg(long)]
    wckey: Option<String>,
    /// Only jobs on these nodes
    #[arg(short = 'w', long, value_name = "HOSTS")]
    nodelist: Option<String>,
    /// Send this signal to the jobs' steps instead of cancelling the jobs
    #[arg(short, long, value_parser = spec::signal)]
    signal: Option<i32>,
    /// Send the signal to the script instead of the steps
    #[arg(short, long)]
    batch: bool,
    /// Send the signal to the script and the steps
    #[arg(short, long)]
    full: bool,
    /// Do not report jobs that have already finished
    #[arg(short = 'Q', long)]
    quiet: bool,
    // DRIGS has no burst buffers, and every request goes through a controller.
    #[arg(short = 'H', long, hide = true, alias = "ctld")]
    hurry: bool,
    #[command(flatten)]
    common: CommonArgs,
}

pub async fn run(args: Vec<String>) -> Result<(), Failure> {
    let args: ScancelArgs = args::parse("scancel", args)?;
    let states = JobState::parse_list(&args.state).map_err(Failure::failed)?;
    if args.ids.is_empty() && !args.has_filter() {
        return Err(Failure::failed("No job identification provided"));
    }
    let context = Context::connect()?;
    let query = args.query(&context).await?;
    let mut rows = query.rows(&context).await?;
    // SIGKILL ends a job, also one that has not started.
    let signal = match query.ids.iter().any(|id| id.step.is_some()) {
        true => args.signal.or(Some(libc::SIGKILL)),
        false => args.signal.filter(|signal| *signal != libc::SIGKILL),
    };
    let mut errors = Vec::new();
    if !args.has_filter() && !args.quiet && (signal.is_some() || args.common.verbose > 0) {
        let unknown = query.ids.iter().filter(|id| !rows.iter().any(|row| selects(id, row)));
        unknown.for_each(|id| report(&id.to_string(), INVALID_JOB, &mut errors));
        errors.retain(|_| signal.is_some());
    }
    rows.retain(|row| args.state.is_empty() || states.contains(&row.state()));
    match signal {
        Some(signal) => send_signal(&context, &args, &query, &rows, signal, &mut errors).await?,
        None => cancel(&context, &args, &query, &rows, &mut errors).await?,
    }
    if errors.is_empty() { Ok(()) } else { Err(Failure::quiet(code::FAILED)) }
}

impl ScancelArgs {
    fn has_filter(&self) -> bool {
        let ScancelArgs {
            user, name, partition, account, qos, reservation, wckey, nodelist, ..
        } = self;
        let filters = [user, name, partition, account, qos, reservation, wckey, nodelist];
        self.me || !self.state.is_empty() || filters.iter().any(|filter| filter.is_some())
    }

    async fn query(&self, context: &Context) -> Result<Query, Failure> {
        let ids = jobs::parse_ids(&self.ids)?;
        // An empty list of ids would select every job.
        if ids.is_empty() && !self.ids.is_empty() {
            return Err(Failure::failed("Invalid job id: the id is empty"));
        }
        if ids.iter().any(|id| id.step.is_some()) && ids.iter().any(|id| id.step.is_none()) {
            return Err(Failure::failed(
                "jobs and steps cannot be mixed; run scancel once for each kind",
            ));
        }
        // Slurm lets only root cancel the jobs of others. In DRIGS, anyone with an admin token can, so a filter must ask for that.
        let is_own =
            self.me || (ids.is_empty() && self.user.is_none() && context.user.as_str() != "root");
        let nodes = jobs::named_nodes(context, self.nodelist.as_deref()).await?;
        let list = |value: &Option<String>| Vec::from_iter(value.clone());
        Ok(Query {
            ids,
            users: if is_own { vec![context.user.to_string()] } else { list(&self.user) },
            names: list(&self.name),
            partitions: list(&self.partition),
            annotations: vec![
                ("account", list(&self.account)),
                ("qos", list(&self.qos)),
                ("reservation", list(&self.reservation)),
                ("wckey", list(&self.wckey)),
            ],
            workers: nodes.iter().map(|node| node.worker).collect(),
            ..Query::default()
        })
    }
}

/// Whether a job id given to `scancel` refers to this row's job, or to one of the row's array tasks.
fn selects(id: &JobRef, row: &Row) -> bool {
    let job = row.job.job_id;
    let index = row.spec().task_of_number(job, id.number.0);
    id.number == job || index.is_some_and(|index| row.task.indices.contains(index))
}

fn report(id: &str, cause: &str, failed: &mut Vec<String>) {
    print_stderr(format_args!(
        "scancel: error: Kill job error on job id {id}: {}",
        sanitize(cause)
    ));
    failed.push(id.to_owned());
}

/// Sends a signal to the steps or scripts of the rows that are running.
async fn send_signal(
    context: &Context,
    args: &ScancelArgs,
    query: &Query,
    rows: &[Row],
    number: i32,
    failed: &mut Vec<String>,
) -> Result<(), Failure> {
    let default = match (args.full, args.batch) {
        (true, _) => Target::Both,
        (false, true) => Target::Script,
        (false, false) => Target::Steps,
    };
    let mut requests = Vec::new();
    for row in rows {
        if row.state() == JobState::Pending {
            // The waiting tasks of an array do not fail a signal to its running tasks.
            if !args.has_filter() && row.spec().array.is_none() {
                report(&row.id(), "Job is pending execution", failed);
            }
            continue;
        }
        let is_meant = |id: &&JobRef| {
            selects(id, row) && id.indices.as_ref().is_none_or(|it| it.contains(row.index()))
        };
        let steps = query.ids.iter().filter(is_meant).filter_map(|id| id.step.as_deref());
        let mut targets: Vec<Target> = steps.map(step_target).collect::<Result<_, _>>()?;
        if targets.is_empty() {
            targets.push(default);
        }
        let task = TaskId { job: row.job.job_id, index: row.index() };
        let attempt = AttemptId { task, number: row.task.attempt };
        requests.extend(targets.into_iter().map(|target| (row.id(), attempt, target)));
    }
    let send = async |(id, attempt, target): (String, AttemptId, Target)| {
        (id, signal::send(&context.client, attempt, number, target).await)
    };
    let mut results = stream::iter(requests).map(send).buffered(CONCURRENT_CALLS);
    while let Some((id, result)) = results.next().await {
        match result {
            Ok(()) => {}
            Err(ApiError { kind: ErrorKind::Conflict, .. }) if args.quiet || args.has_filter() => {}
            Err(error) => report(&id, &describe(&error), failed),
        }
    }
    Ok(())
}

fn step_target(step: &str) -> Result<Target, Failure> {
    match step {
        "batch" => Ok(Target::Script),
        _ => step.parse().map(Target::Step).map_err(|_| {
            Failure::failed(format!("Invalid step id `{step}`: use a number or `batch`"))
        }),
    }
}

async fn cancel(
    context: &Context,
    args: &ScancelArgs,
    query: &Query,
    rows: &[Row],
    failed: &mut Vec<String>,
) -> Result<(), Failure> {
    let whole_ids = query.ids.iter().filter(|id| id.indices.is_none()).map(|id| id.number);
    let whole_ids = whole_ids.into_set();
    // Waiting tasks go first. They would otherwise start on the resources that the running tasks free.
    let mut requests = [Vec::new(), Vec::new()];
    for rows in rows.chunk_by(|a, b| a.job.job_id == b.job.job_id) {
        let job = rows[0].job.job_id;
        let has_all_indices = query.ids.is_empty() || whole_ids.contains(&job);
        let is_started = |row: &Row| usize::from(row.state() != JobState::Pending);
        if has_all_indices && args.state.is_empty() && query.workers.is_empty() {
            let phase = rows.iter().map(is_started).max().unwrap_or(0);
            requests[phase].push((TargetRef::Job(job), JobAction::Cancel));
            continue;
        }
        for row in rows {
            if has_all_indices && row.task.attempt == 0 {
                let waiting = vec![TaskState::Pending, TaskState::Queued].into();
                requests[0].push((TargetRef::Job(job), JobAction::CancelInStates(waiting)));
                continue;
            }
            let tasks = row.task.indices.iter().map(|index| TargetRef::Task(TaskId { job, index }));
            requests[is_started(row)].extend(tasks.map(|task| (task, JobAction::Cancel)));
        }
    }
    for requests in requests {
        let send = async |(target, action)| {
            (target, context.client.act(target, action, context.user.clone()).await)
        };
        let mut results = stream::iter(requests).map(send).buffered(CONCURRENT_CALLS);
        while let Some((target, result)) = results.next().await {
            let id = TargetRef::to_string(&target).replace('.', "_");
            match result {
                Ok(_) if args.common.verbose > 0 => {
                    print_stderr(format_args!("scancel: Terminating job {id}"))
                }
                // A conflict means that the job has just finished.
                Ok(_) | Err(ApiError { kind: ErrorKind::Conflict | ErrorKind::NotFound, .. }) => {}
                Err(error @ ApiError { kind: ErrorKind::Unavailable, .. }) => {
                    return Err(error.into());
                }
                Err(error) => report(&id, &describe(&error), failed),
            }
        }
    }
    Ok(())
}

fn describe(error: &ApiError) -> String {
    match error.kind {
        ErrorKind::Denied => format!("Access/permission denied: {error}"),
        _ => error.to_string(),
    }
}
