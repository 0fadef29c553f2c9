//! Slurm compatibility for `#SBATCH` scripts: sets the `SLURM_*` variables that have an equivalent, and warns about other
//! variables and Slurm commands.
//!
//! The variables follow "output environment variables" in <https://slurm.schedmd.com/sbatch.html>. `worker::driver::native` adds
//! those that depend on the placement.

use std::collections::{BTreeMap, BTreeSet};

use crate::spec::shell::Commands;
use drigs_core::model::{Collect as _, JobSpec, Sort as _};

/// The `#SBATCH` settings that have no DRIGS flag.
#[derive(Clone, Debug, Default)]
pub struct Slurm {
    pub tasks: Option<u32>,
    pub tasks_per_node: Option<u32>,
    /// Whether the script reads `SLURM_NTASKS`.
    pub reads_tasks: bool,
}

/// The Slurm variables that DRIGS sets, at submission or on the worker.
const SUPPORTED: [&str; 20] = [
    "SLURM_ARRAY_JOB_ID",
    "SLURM_ARRAY_TASK_COUNT",
    "SLURM_ARRAY_TASK_ID",
    "SLURM_ARRAY_TASK_MAX",
    "SLURM_ARRAY_TASK_MIN",
    "SLURM_CPUS_ON_NODE",
    "SLURM_CPUS_PER_TASK",
    "SLURM_GPUS",
    "SLURM_GPUS_ON_NODE",
    "SLURM_JOB_ID",
    "SLURM_JOB_NAME",
    "SLURM_JOB_NUM_NODES",
    "SLURM_JOB_PARTITION",
    "SLURM_MEM_PER_NODE",
    "SLURM_NNODES",
    "SLURM_NODEID",
    TASKS,
    "SLURM_NTASKS_PER_NODE",
    "SLURM_RESTART_COUNT",
    "SLURM_SUBMIT_DIR",
];
/// The name of Slurm's task count variable. DRIGS sets it only for scripts that read it, because PyTorch Lightning takes it as a
/// sign that `srun` has started one process per GPU, and then starts no processes itself.
const TASKS: &str = "SLURM_NTASKS";

/// Advice for scripts that use Slurm variables which DRIGS does not set. `SLURM_JOBID` is left unset because it makes Open MPI
/// assume a real Slurm cluster.
const VARIABLE_HINTS: [(&str, &str); 7] = [
    ("SLURM_JOBID", "use `$SLURM_JOB_ID`"),
    ("SLURM_JOB_NODELIST", "`$MASTER_ADDR` is the first node"),
    ("SLURM_LOCALID", "use `$LOCAL_RANK` with `#DRIGS --backend distributed`"),
    ("SLURM_NODELIST", "`$MASTER_ADDR` is the first node"),
    ("SLURM_NPROCS", "use `$SLURM_NTASKS`"),
    ("SLURM_PROCID", "use `$RANK` with `#DRIGS --backend distributed`"),
    ("SLURM_TMPDIR", "create a directory with `mktemp -d`"),
];

/// Hints for replacing Slurm commands.
const COMMAND_HINTS: [(&str, &str); 7] = [
    (
        "srun",
        "it works only with `--script-mode sbatch`; this script runs once on each node, and once for each GPU with `#DRIGS --backend distributed`",
    ),
    ("sbatch", "use `drigs submit` instead"),
    ("salloc", "use `drigs shell` instead"),
    ("scancel", "use `drigs cancel` instead"),
    ("squeue", "use `drigs jobs` instead"),
    ("sacct", "use `drigs jobs -a` and `drigs usage` instead"),
    (
        "scontrol",
        "use `$MASTER_ADDR` for the first node's address, and `drigs requeue` to run a job again",
    ),
];

impl Slurm {
    /// Returns the Slurm variables that are known at submission.
    pub fn variables(
        &self,
        spec: &JobSpec,
        submitted_from: Option<&String>,
    ) -> BTreeMap<String, String> {
        let nodes = spec.nodes();
        let mut set = spec.slurm_variables();
        set.push(("SLURM_JOB_NAME", spec.name.clone()));
        set.extend(submitted_from.map(|directory| ("SLURM_SUBMIT_DIR", directory.clone())));
        if let Some(array) = &spec.array {
            let (first, last) = (array.indices.first(), array.indices.last());
            set.push(("SLURM_ARRAY_TASK_COUNT", array.indices.len().to_string()));
            set.extend(first.map(|first| ("SLURM_ARRAY_TASK_MIN", first.to_string())));
            set.extend(last.map(|last| ("SLURM_ARRAY_TASK_MAX", last.to_string())));
        }
        if self.reads_tasks {
            let each = self.tasks_per_node;
            let tasks = self.tasks.unwrap_or_else(|| each.unwrap_or(1).saturating_mul(nodes));
            set.push((TASKS, tasks.to_string()));
            set.extend(each.map(|each| ("SLURM_NTASKS_PER_NODE", each.to_string())));
        }
        set.into_iter().map(|(name, value)| (name.to_owned(), value)).into_map()
    }
}

/// Whether a script names this `SLURM_*` variable outside its comments.
pub fn reads_variable(text: &str, name: &str) -> bool {
    code(text).any(|(_, line)| variables(line).any(|(word, _)| word == name))
}

/// Returns a warning for each unsupported Slurm variable or command, with the line of its first use.
pub fn warnings(text: &str) -> Vec<(usize, String)> {
    let mut seen = BTreeSet::new();
    let commands = Commands::parse(text);
    let called = COMMAND_HINTS.iter().filter_map(|(name, hint)| {
        Some((commands.first_call(name)?, format!("`{name}` is a Slurm command: {hint}")))
    });
    let mut warnings: Vec<_> = called.collect();
    for (number, line) in code(text) {
        for (word, rest) in variables(line) {
            if rest.starts_with('=') {
                // The script sets the variable itself.
                seen.insert(word);
            }
            // The script handles an unset variable.
            let has_default = [":-", ":=", ":+"].iter().any(|next| rest.starts_with(next));
            let warning = warning(word).filter(|_| !has_default && seen.insert(word));
            warnings.extend(warning.map(|warning| (number, warning)));
        }
    }
    warnings.order_by_key(|(line, _)| *line);
    warnings
}

fn warning(word: &str) -> Option<String> {
    if word == "SLURM_" || SUPPORTED.contains(&word) {
        return None;
    }
    let known = VARIABLE_HINTS.iter().find(|(variable, _)| *variable == word);
    let hint =
        known.map_or("docs/reference/job-variables.md lists the job variables", |(_, hint)| *hint);
    Some(format!("`{word}` is not set: {hint}"))
}

/// Returns the script's numbered lines without comments.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim_start().starts_with('#'));
    lines.map(|(number, line)| (number, line.split(" #").next().unwrap_or(line)))
}

/// Returns the names in a line that start with `SLURM_`, each with the rest of the line.
fn variables(line: &str) -> impl Iterator<Item = (&str, &str)> {
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let starts =
        line.match_indices("SLURM_").filter(move |(at, _)| !line[..*at].ends_with(is_part));
    starts.map(move |(at, _)| {
        let rest = &line[at..];
        rest.split_at(rest.find(|letter| !is_part(letter)).unwrap_or(rest.len()))
    })
}
