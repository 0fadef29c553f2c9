//! The running job in which `srun` starts its step, and the environment that the step's tasks get.

use super::task::is_node_specific;
use crate::attach::running::{Progress, progress};
use crate::slurm::allocation::{JobFacts, host_names};
use crate::slurm::context::{Context, variable};
use crate::slurm::ids::JobRef;
use crate::slurm::options::{Opt, Options};
use crate::slurm::{container, variables::is_descriptive};
use crate::{Failure, attach::step::Step};
use drigs_client::api::{Api as _, Consistency, TargetRef};
use drigs_core::model::submit_context::Variables;
use drigs_core::model::{AllocatedNode, AttemptId, Collect as _, TaskId, TaskState};

/// Environment variables that a nested `srun` must not pass on, because they describe the enclosing step and the new step may not
/// overwrite them.
const STALE: [&str; 3] = ["SLURM_STEP_GPUS", "SLURM_GPUS_ON_NODE", "SLURMD_TRES_BIND"];

/// How `srun` is related to the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// `srun` is one of the job's processes.
    Inside,
    /// `srun` runs elsewhere, as under `salloc` or with `--jobid`.
    Outside,
    /// `srun` was started outside any job, and submitted this job itself to run its step.
    Owner,
}

pub struct Job {
    pub relation: Relation,
    pub nodes: Vec<AllocatedNode>,
    /// The name of each of the job's nodes, as it appears in variables such as `SLURM_JOB_NODELIST`.
    pub names: Vec<String>,
    /// The job's `SLURM_*` variables.
    pub variables: Variables,
    /// Whether the step's tasks inherit the environment variables and working directory of the `srun` process.
    pub shares_environment: bool,
    /// The GPUs per node that an exclusive job requested. `None` if it requested none, or is not exclusive.
    pub requested_gpus: Option<u32>,
}

/// Finds the running attempt that `--jobid` or `SLURM_JOB_ID` names. Needs no controller if this process belongs to that attempt.
pub async fn find(context: &Context, id: &str) -> Result<(AttemptId, Relation), Failure> {
    if variable("DRIGS_TASK_NUMBER").as_deref() == Some(id)
        && let Some(attempt) = variable("DRIGS_ATTEMPT_ID").and_then(|text| text.parse().ok())
    {
        return Ok((attempt, Relation::Inside));
    }
    let api = context.retrying();
    let failed = |cause: &str| {
        Failure::failed(format!("Unable to confirm allocation for job {id}: {cause}"))
    };
    let reference = id.parse::<JobRef>().map_err(|error| failed(&error.to_string()))?;
    let selection = reference.resolve(&api).await.map_err(|error| failed(&error.message))?;
    let indices = selection.indices.unwrap_or_else(|| selection.job.spec.indices());
    let task = TaskId { job: selection.job.job.job_id, index: indices.iter().next().unwrap_or(0) };
    let Progress { state, attempt } = progress(&api, TargetRef::Task(task)).await?;
    match state {
        TaskState::Scheduled | TaskState::Running | TaskState::Recovering => {
            Ok((attempt, Relation::Outside))
        }
        _ => Err(failed(&format!(
            "the job is {state}; to allocate a new job, omit --jobid and unset SLURM_JOB_ID"
        ))),
    }
}

impl Job {
    pub async fn describe(
        context: &Context,
        step: &mut Step,
        relation: Relation,
    ) -> Result<Job, Failure> {
        if relation != Relation::Inside {
            let JobFacts { spec, nodes, names, mut variables } =
                JobFacts::fetch(context, step).await?;
            if relation == Relation::Owner {
                variables.remove("SLURM_NODE_ALIASES");
            }
            // A job that `srun` submitted has its environment already, and a container has its own paths.
            let shares_environment = relation == Relation::Outside && spec.container.is_none();
            let requested_gpus = spec.exclusive_gpu_request();
            return Ok(Job {
                relation,
                nodes,
                names,
                variables,
                shares_environment,
                requested_gpus,
            });
        }
        let nodes = variable("DRIGS_NODE_LIST").and_then(|json| serde_json::from_str(&json).ok());
        let nodes: Vec<AllocatedNode> = nodes.filter(|it: &Vec<_>| !it.is_empty()).ok_or_else(|| {
            Failure::failed("this job cannot run steps, because DRIGS_NODE_LIST is not set; submit it with `sbatch`")
        })?;
        let mut variables = own_environment();
        variables.retain(|name, _| name.starts_with("SLURM"));
        let requested_gpus = variable("DRIGS_REQUESTED_GPUS").and_then(|text| text.parse().ok());
        Ok(Job {
            relation,
            names: host_names(&nodes),
            nodes,
            variables,
            shares_environment: true,
            requested_gpus,
        })
    }

    /// Returns the environment variables that `srun` exports to all its tasks. The flag in the result is true if they replace the
    /// job's environment, and false if they are added to it.
    pub fn environment(&self, options: &Options) -> (Variables, bool) {
        let own = own_environment();
        let entries: Vec<&str> = options.text(Opt::Export).unwrap_or("ALL").split(',').collect();
        let is_all = entries.iter().any(|entry| entry.eq_ignore_ascii_case("ALL"));
        let mut env = Variables::new();
        if self.shares_environment {
            let is_exported = |name: &str| is_all || name == "PATH" || name.starts_with("SLURM");
            env.extend(own.clone().into_iter().filter(|(name, _)| is_exported(name)));
        }
        crate::slurm::node_defaults::remove_from(&mut env);
        // `srun` may belong to another job.
        if env.get("SLURM_JOB_ID") != self.variables.get("SLURM_JOB_ID") {
            env.retain(|name, _| !is_descriptive(name));
        }
        env.extend(self.variables.clone());
        env.retain(|name, _| !STALE.contains(&name.as_str()));
        for entry in entries {
            match entry.split_once('=') {
                Some((name, value)) => _ = env.insert(name.to_owned(), value.to_owned()),
                None => env.extend(
                    own.get_key_value(entry).map(|(name, value)| (name.clone(), value.clone())),
                ),
            }
        }
        env.retain(|name, value| !name.is_empty() && !is_node_specific(name, value));
        (env, self.shares_environment && (self.relation == Relation::Inside || !is_all))
    }

    /// Whether the step needs a container of its own. Fails if the job runs in another image than the step's `--container-image`.
    pub async fn needs_container(
        &self,
        context: &Context,
        options: &Options,
        attempt: AttemptId,
    ) -> Result<bool, Failure> {
        let image = options.parse(Opt::ContainerImage, container::image)?;
        let Some(wanted) = image.filter(|_| self.relation != Relation::Owner) else {
            return Ok(false);
        };
        let spec = context.retrying().job(attempt.task.job, Consistency::Linearizable).await?.spec;
        match spec.container.as_ref().filter(|_| spec.uses_container()) {
            None => Ok(true),
            Some(own) if own.image == wanted => Ok(false),
            Some(_) => Err(container::step_image_error()),
        }
    }
}

/// Returns the variables of this process whose names and values are UTF-8.
fn own_environment() -> Variables {
    let as_text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        name.into_string().ok().zip(value.into_string().ok())
    };
    std::env::vars_os().filter_map(as_text).into_map()
}
