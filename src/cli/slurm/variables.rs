//! The `SLURM_*` variables of a job, as listed under "output environment variables" in Slurm's manual page for `sbatch`.
//!
//! The variables that repeat an option are stored in the job at submission. The others are computed when the job starts.

use crate::slurm::context::CLUSTER_NAME;
use crate::slurm::options::{Opt, Options, Program};
use crate::slurm::{hostlist, resources};
use drigs_core::model::{AllocatedNode, JobId, JobSpec, submit_context::SUBMIT_DIR};

/// The `SLURM_*` variables that give a job the value of a submit option, each with its option. They are set only if the option is
/// given.
const FROM_OPTIONS: [(&str, Opt); 15] = [
    ("SLURM_CPUS_PER_GPU", Opt::CpusPerGpu),
    ("SLURM_CPUS_PER_TASK", Opt::CpusPerTask),
    ("SLURM_DISTRIBUTION", Opt::Distribution),
    ("SLURM_GPUS", Opt::Gpus),
    ("SLURM_GPUS_PER_NODE", Opt::GpusPerNode),
    ("SLURM_GPUS_PER_TASK", Opt::GpusPerTask),
    ("SLURM_GPU_BIND", Opt::GpuBind),
    ("SLURM_JOB_ACCOUNT", Opt::Account),
    ("SLURM_JOB_DEPENDENCY", Opt::Dependency),
    ("SLURM_JOB_QOS", Opt::Qos),
    ("SLURM_JOB_RESERVATION", Opt::Reservation),
    ("SLURM_NTASKS_PER_CORE", Opt::NtasksPerCore),
    ("SLURM_NTASKS_PER_GPU", Opt::NtasksPerGpu),
    ("SLURM_NTASKS_PER_NODE", Opt::NtasksPerNode),
    ("SLURM_THREADS_PER_CORE", Opt::ThreadsPerCore),
];

const MEMORY_OPTIONS: [(&str, Opt); 3] = [
    ("SLURM_MEM_PER_CPU", Opt::MemPerCpu),
    ("SLURM_MEM_PER_GPU", Opt::MemPerGpu),
    ("SLURM_MEM_PER_NODE", Opt::Mem),
];

/// Name prefixes, without the leading `SLURM_`, of the environment variables that describe a job, a step or a Slurm installation.
const DESCRIPTIVE_PREFIXES: &str = "ARRAY_ CLUSTER_NAME CONF CPUS_ DISTRIBUTION EXPORT_ENV GPU GTIDS JOB JWT LAUNCH_ LOCALID MEM_PER_ \
    NNODES NODE NPROCS NTASKS OPEN_MODE OVERCOMMIT PRIO_PROCESS PROCID PTY_ RESTART_COUNT SRUN_ STEP SUBMIT_ TASK THREADS_PER_CORE \
    TOPOLOGY_ UMASK WORKING_CLUSTER";

/// One attempt of a job, and its nodes.
pub struct Placement<'a> {
    pub job: JobId,
    /// The task's index in its array.
    pub task: u32,
    /// The value of `SLURM_JOB_ID`. As in Slurm, each task of a job array has a job id of its own.
    pub number: u64,
    /// The attempt's number, from 1.
    pub attempt: u32,
    pub nodes: &'a [AllocatedNode],
    /// The name of each node for the node list.
    pub names: &'a [String],
}

/// Returns the variables that are known at submission. `tasks` is the number of tasks, if the options set or imply one.
pub fn of_request(options: &Options, spec: &JobSpec, tasks: Option<u32>) -> Vec<(String, String)> {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let mut set = vec![
        ("SLURM_CLUSTER_NAME", CLUSTER_NAME.to_owned()),
        ("SLURM_JOB_NAME", spec.name.clone()),
        ("SLURM_JOB_PARTITION", spec.queue.to_string()),
        ("SLURM_SUBMIT_HOST", host),
    ];
    set.extend(spec.env.get(SUBMIT_DIR).map(|directory| ("SLURM_SUBMIT_DIR", directory.clone())));
    for (name, option) in FROM_OPTIONS {
        set.extend(options.text(option).map(|value| (name, value.to_owned())));
    }
    for (name, option) in MEMORY_OPTIONS {
        let size = options.text(option).and_then(|text| resources::memory(text).ok());
        set.extend(size.filter(|size| size.0 > 0).map(|size| (name, (size.0 >> 20).to_string())));
    }
    for name in ["SLURM_NTASKS", "SLURM_NPROCS"] {
        set.extend(tasks.map(|tasks| (name, tasks.to_string())));
    }
    if options.has(Opt::Overcommit) {
        set.push(("SLURM_OVERCOMMIT", String::from("1")));
    }
    if options.program == Program::Sbatch {
        set.push(("ENVIRONMENT", String::from("BATCH")));
        let mode = options.text(Opt::OpenMode).map(|mode| mode.chars().take(1).collect());
        set.extend(mode.map(|letter| ("SLURM_OPEN_MODE", letter)));
    }
    if let Some(array) = &spec.array {
        let (first, last) = (array.indices.first().unwrap_or(0), array.indices.last().unwrap_or(0));
        let step = array.indices.iter().nth(1).map_or(1, |second| second - first);
        let is_regular =
            array.indices.iter().zip(array.indices.iter().skip(1)).all(|(a, b)| b - a == step);
        set.extend([
            ("SLURM_ARRAY_TASK_COUNT", array.indices.len().to_string()),
            ("SLURM_ARRAY_TASK_MIN", first.to_string()),
            ("SLURM_ARRAY_TASK_MAX", last.to_string()),
            ("SLURM_ARRAY_TASK_STEP", if is_regular { step } else { 1 }.to_string()),
        ]);
    }
    owned(set)
}

/// Returns the `SLURM_*` variables that are known only once a job starts, such as its id and node list. The callback `env` reads
/// the variables that [`of_request`] set at submission.
pub fn of_job(
    env: &dyn Fn(&str) -> Option<String>,
    placement: &Placement<'_>,
) -> Vec<(String, String)> {
    let Placement { job, task, number, attempt, nodes, names } = *placement;
    let (list, count) = (hostlist::compress(names), nodes.len().to_string());
    let (tasks, cpus) = tasks_and_cpus(env, nodes);
    let mut set = vec![
        ("SLURM_JOB_ID", number.to_string()),
        ("SLURM_JOBID", number.to_string()),
        ("SLURM_JOB_NODELIST", list.clone()),
        ("SLURM_NODELIST", list),
        ("SLURM_JOB_NUM_NODES", count.clone()),
        ("SLURM_NNODES", count),
        ("SLURM_NODE_ALIASES", String::from("(null)")),
        ("SLURM_JOB_CPUS_PER_NODE", repeated(&cpus)),
        ("SLURM_TASKS_PER_NODE", repeated(&tasks)),
    ];
    if env("SLURM_ARRAY_TASK_COUNT").is_some() {
        set.push(("SLURM_ARRAY_JOB_ID", job.to_string()));
        set.push(("SLURM_ARRAY_TASK_ID", task.to_string()));
    }
    if attempt > 1 {
        set.push(("SLURM_RESTART_COUNT", (attempt - 1).to_string()));
    }
    owned(set)
}

/// Whether a variable describes a job, a step or a Slurm installation, so that it must not pass from one job to another.
pub fn is_descriptive(name: &str) -> bool {
    let rest = name.strip_prefix("SLURM_");
    rest.is_some_and(|rest| DESCRIPTIVE_PREFIXES.split(' ').any(|prefix| rest.starts_with(prefix)))
}

/// Formats one number for each node in Slurm's notation, in which `2(x3),1` means 2, 2, 2 and 1.
pub fn repeated(counts: &[u32]) -> String {
    let run = |run: &[u32]| match run.len() {
        1 => run[0].to_string(),
        length => format!("{}(x{length})", run[0]),
    };
    counts.chunk_by(|a, b| a == b).map(run).collect::<Vec<_>>().join(",")
}

/// Returns a node's number of whole CPUs, which is at least one.
pub fn whole_cpus(node: &AllocatedNode) -> u32 {
    (node.cpus.0 / 1000).max(1) as u32
}

/// Returns the numbers of tasks and of CPUs on each node.
fn tasks_and_cpus(
    env: &dyn Fn(&str) -> Option<String>,
    nodes: &[AllocatedNode],
) -> (Vec<u32>, Vec<u32>) {
    let number = |name| env(name)?.parse::<u32>().ok().filter(|number| *number > 0);
    let cpus_per_task = number("SLURM_CPUS_PER_TASK").unwrap_or(1);
    let (total, count) = (number("SLURM_NTASKS"), nodes.len() as u32);
    let on_node = |(index, node): (u32, &AllocatedNode)| {
        let cpus = whole_cpus(node);
        match (number("SLURM_NTASKS_PER_NODE"), total) {
            (Some(each), _) => (each.min(total.unwrap_or(each)), cpus),
            (None, Some(total)) => {
                let tasks = (total / count + u32::from(index < total % count)).max(1);
                // Every node has the CPUs of the largest share. Slurm counts only those that the node's tasks need.
                let is_rounded_up = cpus == total.div_ceil(count).saturating_mul(cpus_per_task);
                (tasks, if is_rounded_up { tasks * cpus_per_task } else { cpus })
            }
            (None, None) => ((cpus / cpus_per_task).max(1), cpus),
        }
    };
    (0..).zip(nodes).map(on_node).unzip()
}

fn owned(set: Vec<(&str, String)>) -> Vec<(String, String)> {
    set.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::{Bytes, MilliCpus, WorkerId};

    #[test]
    fn tasks_are_spread_evenly() {
        for (given, cpus, expected) in [
            ("", 4, "4(x3) 4(x3)"),
            ("CPUS_PER_TASK=2", 4, "2(x3) 4(x3)"),
            ("NTASKS=5 CPUS_PER_TASK=2", 4, "2(x2),1 4(x2),2"),
            ("NTASKS=4", 8, "2,1(x2) 8(x3)"),
            ("NTASKS=5 NTASKS_PER_NODE=2", 2, "2(x3) 2(x3)"),
        ] {
            let env = |name: &str| {
                let name = name.strip_prefix("SLURM_")?;
                given
                    .split(' ')
                    .find_map(|it| it.strip_prefix(name)?.strip_prefix('=').map(str::to_owned))
            };
            let node = AllocatedNode {
                worker: WorkerId(1),
                name: "a".into(),
                address: String::new(),
                cpus: MilliCpus::from_cores(cpus),
                memory: Bytes(0),
                gpus: 0,
            };
            let (tasks, cpus) = tasks_and_cpus(&env, &vec![node; 3]);
            assert_eq!(format!("{} {}", repeated(&tasks), repeated(&cpus)), expected, "{given}");
        }
    }
}
