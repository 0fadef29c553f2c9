//! `srun`: runs a command as a step of a job, with one or more tasks on the job's nodes. Outside a job, it first allocates one.

mod check;
mod job;
mod launch;
mod layout;
mod output;
mod relay;
mod request;
mod stdio;
pub mod task;

use std::time::Duration;

use bytes::Bytes;
use libc::{SIGINT, SIGTERM};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

pub use self::check::script_warnings;
use self::job::{Job, Relation};
use self::launch::Launch;
use self::layout::{Capacity, Gpus, Part, Request};
use self::relay::{NodeStart, Rules};
use self::request::Binding;
use self::stdio::Stdio;
use crate::slurm::allocation::{ABANDON_AFTER, Allocation, immediate, note, unexpected};
use crate::slurm::container;
use crate::slurm::context::{Context, print, variable, warn};
use crate::slurm::guard::{Cleanup, Guard};
use crate::slurm::job::Work;
use crate::slurm::options::{Opt, Options, Program};
use crate::{Failure, attach::step::Step, context::signals::Signals};
use drigs_client::api::exec::StepRequest;
use drigs_client::api::step::{Event, Instruction, MAX_TASKS_PER_NODE, usable_cpus};
use drigs_core::model::AttemptId;

/// The options that `srun` applies to the job that it allocates, and therefore not to its step.
const JOB_OPTIONS: [Opt; 12] = [
    Opt::Nodes,
    Opt::NodeList,
    Opt::NodeFile,
    Opt::Exclude,
    Opt::Relative,
    Opt::Exclusive,
    Opt::Gpus,
    Opt::GpusPerNode,
    Opt::Gres,
    Opt::CpusPerGpu,
    Opt::Time,
    Opt::Immediate,
];

pub async fn run(args: Vec<String>) -> Result<(), Failure> {
    let (options, command) = Options::from_args(Program::Srun, &args)?;
    if options.print_help_or_version()? {
        return Ok(());
    }
    let options = options.over(Options::from_environment(Program::Srun, &variable));
    options.check_support()?;
    check::check_launch(&options, &command)?;
    if let Some(warning) = check::command_warning(&command) {
        warn("srun", warning);
    }
    if options.text(Opt::Mpi) == Some("list") {
        return print("MPI plugin types are...\n\tnone\n");
    }
    let program = command.first().ok_or_else(|| Failure::failed("No command given to execute."))?;
    let (context, stdio) = (Context::connect()?, Stdio::read(&options)?);
    let code = match options.text(Opt::JobId) {
        Some(id) => {
            let (attempt, relation) = job::find(&context, id).await?;
            let mut step = new_step(&context, attempt, relation);
            run_step(&context, options, &command, stdio, &mut step, relation).await?
        }
        None => {
            // Invalid options must fail before the job waits in the queue.
            Rules::read(&options)?;
            let name = program.rsplit('/').next().unwrap_or(program).to_owned();
            let work = Work { name, command: command.clone(), script: None };
            let Some(allocation) = Allocation::acquire(&context, &options, work).await? else {
                return Ok(());
            };
            let mut step = new_step(&context, allocation.attempt, Relation::Owner);
            let result =
                run_step(&context, options, &command, stdio, &mut step, Relation::Owner).await;
            let code = *result.as_ref().unwrap_or_else(|failure| &failure.code);
            let ending = async { _ = tokio::join!(step.close(&[]), allocation.release(code)) };
            unless_interrupted(ending).await?;
            result?
        }
    };
    if code == 0 { Ok(()) } else { Err(Failure::quiet(code)) }
}

fn new_step(context: &Context, attempt: AttemptId, relation: Relation) -> Step {
    // A client inside the job cannot be cut off for good without the job ending.
    let abandon_after = (relation != Relation::Inside).then_some(ABANDON_AFTER);
    Step::new(context.client.clone(), attempt, StepRequest { id: Uuid::new_v4(), abandon_after })
}

/// Runs the step, and returns the highest exit code of its tasks. Closes the step, unless `relation` is `Owner`.
async fn run_step(
    context: &Context,
    mut options: Options,
    command: &[String],
    mut stdio: Stdio,
    step: &mut Step,
    relation: Relation,
) -> Result<u8, Failure> {
    let attempt = step.attempt;
    let mut guard = Guard::default();
    // A job that `srun` owns is cancelled as a whole.
    let mut guard_nodes = |step: &Step, mut nodes: Vec<u32>| {
        nodes.retain(|node| !step.is_local(*node) && relation != Relation::Owner);
        match nodes.is_empty() {
            true => Ok(()),
            false => guard.set(&Cleanup::CloseStep { attempt, request: step.request, nodes }),
        }
    };
    guard_nodes(step, vec![0])?;
    let job = Job::describe(context, step, relation).await?;
    let needs_container = job.needs_container(context, &options, attempt).await?;
    let container = needs_container.then(|| container::of_step(&options, command)).transpose()?;
    if relation == Relation::Owner {
        JOB_OPTIONS.into_iter().for_each(|option| options.remove(option));
        // The job's resources determine the number of tasks, if no option does.
        if let Some(tasks) = job.variables.get("SLURM_NTASKS").filter(|_| !options.has(Opt::Ntasks))
        {
            options.set(Opt::Ntasks, tasks);
        }
        options.set(Opt::Nodes, &job.nodes.len().to_string());
        options.set(Opt::Overlap, "");
    }
    // A step inherits the GPU request of its job, even though an exclusive job has all GPUs of its nodes.
    if let Some(count) = job.requested_gpus
        && options.text(Opt::Gres).or(options.text(Opt::GpusPerTask)).is_none()
    {
        options.set(Opt::Gres, &format!("gpu:{count}"));
    }
    let request = request::read(&options, &job.nodes, &job.names)?;
    let (binding, rules) = (Binding::read(&options, &request)?, Rules::read(&options)?);
    if options.has(Opt::TestOnly) {
        return place_in_idle_job(&request, &job).map(|_| 0);
    }
    let (number, parts) = reserve(step, &options, &request, &job).await?;
    let nodes = || parts.iter().map(|part| part.share.node);
    guard_nodes(step, nodes().filter(|node| *node != 0).chain([0]).collect())?;
    let tasks_per_node = request.tasks_per_node;
    let launch = Launch {
        options: &options,
        command,
        container,
        job: &job,
        number,
        parts: &parts,
        binding: &binding,
        tasks_per_node,
    };
    let starts = nodes().zip(launch.starts(&mut stdio)?);
    let starts = starts.map(|(node, start)| NodeStart {
        node,
        name: job.names[node as usize].clone(),
        start,
    });
    let code = relay::run(step, starts.collect(), rules, stdio.printer, stdio.has_terminal).await?;
    if relation != Relation::Owner && unless_interrupted(step.close(&[])).await? {
        guard.dismiss();
    }
    Ok(code)
}

/// Reserves CPUs and GPUs for the step, waiting if the job's other steps hold them. Returns the step's number and its share of each
/// node.
async fn reserve(
    step: &mut Step,
    options: &Options,
    request: &Request,
    job: &Job,
) -> Result<(u32, Vec<Part>), Failure> {
    let deadline =
        Instant::now() + immediate(options)?.unwrap_or(Duration::from_secs(u32::MAX.into()));
    let id = job.variables.get("SLURM_JOB_ID").map_or("", String::as_str);
    let (mut parts, mut has_waited) = (Some(place_in_idle_job(request, job)?), false);
    let mut version = 0;
    loop {
        let instruction = match &parts {
            Some(_) if options.has(Opt::Overlap) => Instruction::Reserve { shares: Vec::new() },
            Some(parts) => {
                Instruction::Reserve { shares: parts.iter().map(|it| it.share.clone()).collect() }
            }
            None => Instruction::Watch { version },
        };
        if parts.is_none() && !std::mem::replace(&mut has_waited, true) {
            note(
                options,
                &format!(
                    "Job {id} step creation temporarily disabled, retrying (Requested nodes are busy; --overlap shares them with other steps)"
                ),
            );
        }
        step.send(0, instruction, Bytes::new());
        let answer = match parts {
            Some(_) => step.next().await,
            None => timeout_at(deadline, step.next()).await.map_err(|_| {
                Failure::failed(format!(
                    "Unable to create step for job {id}: Requested nodes are busy"
                ))
            })?,
        };
        match answer.event?.0 {
            Event::Reserved { number } => {
                if has_waited {
                    note(options, &format!("Step created for job {id}"));
                }
                return Ok((number, parts.unwrap_or_default()));
            }
            Event::InUse { shares, version: latest } => {
                (parts, version) = (request.place(&capacities(job), &shares), latest);
            }
            other => return Err(unexpected(other)),
        }
    }
}

/// Places the step as if the job had no other steps. Fails if the step could never run.
fn place_in_idle_job(request: &Request, job: &Job) -> Result<Vec<Part>, Failure> {
    let nodes = capacities(job);
    request.place(&nodes, &[]).ok_or_else(|| {
        let fits = |request: Request| request.place(&nodes, &[]).is_some();
        let Capacity { cpus, gpus } = nodes[0];
        let cause = if fits(Request { gpus: Gpus::PerNode(0), ..request.clone() }) {
            format!("Invalid generic resource (gres) specification; the job has {gpus} GPUs on each node")
        } else if request.overcommits {
            format!("a step can have at most {MAX_TASKS_PER_NODE} tasks on one node")
        } else {
            format!("More processors requested than permitted; the job has {cpus} CPUs on each node, so use fewer tasks or --overcommit")
        };
        let id = job.variables.get("SLURM_JOB_ID").map_or("", String::as_str);
        Failure::failed(format!("Unable to create step for job {id}: {cause}"))
    })
}

fn capacities(job: &Job) -> Vec<Capacity> {
    job.nodes.iter().map(|node| Capacity { cpus: usable_cpus(node), gpus: node.gpus }).collect()
}

/// Awaits `cleanup`, which can block for as long as the cluster is unavailable. Returns `false` if SIGINT or SIGTERM arrives first.
async fn unless_interrupted(cleanup: impl Future<Output = ()>) -> Result<bool, Failure> {
    let mut signals = Signals::catch(&[SIGINT, SIGTERM])?;
    Ok(tokio::select! {
        () = cleanup => true,
        _ = signals.next() => false,
    })
}
