//! Builds the instruction that starts a step's tasks on each node, with Slurm's variables for each task.

use std::path::PathBuf;

use rustix::{fs::Mode, process::umask};

use super::job::{Job, Relation};
use super::layout::Part;
use super::request::{Binding, is_given};
use super::stdio::Stdio;
use super::task::{self, Settings};
use crate::Failure;
use crate::slurm::limits::Limits;
use crate::slurm::options::{Opt, Options};
use crate::slurm::pattern::{Field, NO_ARRAY_INDEX};
use crate::slurm::{hostlist, variables::repeated};
use drigs_client::api::step::{Start, StepContainer, Task};
use drigs_core::model::{Collect as _, submit_context::Variables};

/// The `srun` options whose values are passed to the tasks as environment variables, each with the name of its variable.
const OPTION_VARIABLES: [(Opt, &str); 4] = [
    (Opt::JobName, "SLURM_JOB_NAME"),
    (Opt::CpusPerTask, "SLURM_CPUS_PER_TASK"),
    (Opt::NtasksPerNode, "SLURM_NTASKS_PER_NODE"),
    (Opt::NtasksPerGpu, "SLURM_NTASKS_PER_TRES"),
];

/// What a worker runs if it ignores a step's container.
const NO_CONTAINERS: &str = "echo 'srun: error: --container-image for one step needs a DRIGS upgrade on this worker' >&2; exit 1";

/// A step that has its number and its resources.
pub struct Launch<'a> {
    pub options: &'a Options,
    pub command: &'a [String],
    pub container: Option<StepContainer>,
    pub job: &'a Job,
    pub number: u32,
    pub parts: &'a [Part],
    pub binding: &'a Binding,
    /// The maximum number of tasks on a node, if the step has such a limit.
    pub tasks_per_node: Option<u32>,
}

impl Launch<'_> {
    /// Returns one request per node of the step, which tells that node to start its tasks.
    pub fn starts(&self, stdio: &mut Stdio) -> Result<Vec<Start>, Failure> {
        stdio.set_task_count(self.task_count())?;
        let mask = umask(Mode::empty());
        umask(mask);
        let (mut env, replaces_env) = self.job.environment(self.options);
        env.extend(self.step_variables());
        env.insert("SLURM_UMASK".to_owned(), format!("{:04o}", mask.bits()));
        if self.options.has(Opt::Unbuffered) {
            // Python buffers output to a file, which has no pseudo-terminal in between.
            env.entry("PYTHONUNBUFFERED".to_owned()).or_insert_with(|| "1".to_owned());
        }
        let (dir, needs_dir) = self.directory();
        let common = Settings {
            replaces_env,
            dir,
            needs_dir,
            umask: Some(mask.bits() as _),
            limits: Limits::read(self.options, self.job.relation == Relation::Inside)?,
            ..Settings::default()
        };
        let start = Start {
            number: Some(self.number),
            wrapper: vec!["slurm".to_owned(), task::COMMAND.to_owned()],
            command: match self.container {
                Some(_) => ["/bin/sh", "-c", NO_CONTAINERS].map(String::from).into(),
                None => self.command.to_vec(),
            },
            container: self.container.clone().map(Box::new),
            env: task::wrap_variables(env),
            tasks: Vec::new(),
        };
        let mut starts = Vec::new();
        for (part, index) in self.parts.iter().zip(0..) {
            let tasks = (0..part.tasks.len() as u32)
                .map(|local| self.task(part, index, local, common.clone(), stdio));
            starts.push(Start { tasks: tasks.collect::<Result<_, _>>()?, ..start.clone() });
        }
        Ok(starts)
    }

    /// Builds the launch settings of one task. `part` is the step's share of the task's node, `index` is that node's position in
    /// the step, and `local` is the task's position on the node.
    fn task(
        &self,
        part: &Part,
        index: u32,
        local: u32,
        mut settings: Settings,
        stdio: &mut Stdio,
    ) -> Result<Task, Failure> {
        let (id, name) = (part.tasks[local as usize], self.name(part));
        let ids: Vec<String> = part.tasks.iter().map(u32::to_string).collect();
        let mut variables = vec![
            ("SLURM_PROCID", id.to_string()),
            ("SLURM_LOCALID", local.to_string()),
            ("SLURM_NODEID", index.to_string()),
            ("SLURM_GTIDS", ids.join(",")),
            ("SLURM_CPUS_ON_NODE", part.share.cpus.to_string()),
            ("SLURMD_NODENAME", name.to_owned()),
            ("SLURM_TOPOLOGY_ADDR", name.to_owned()),
        ];
        if !part.share.gpus.is_empty() {
            variables.push(("SLURM_GPUS_ON_NODE", part.share.gpus.len().to_string()));
        }
        settings.env = owned(variables);
        settings.gpus = self.binding.select(&part.share.gpus, local);
        let mut task = Task { id, ..Task::default() };
        stdio.connect(&mut task, &mut settings, self.number, &|letter| match letter {
            't' => Some(Field::Number(id.into())),
            'n' => Some(Field::Number(index.into())),
            'N' => Some(Field::Text(name.to_owned())),
            other => self.step_field(other),
        })?;
        let json = serde_json::to_string(&settings).map_err(|error| {
            Failure::failed(format!("cannot pass the working directory to the tasks: {error}"))
        })?;
        task.env.insert(task::SETTINGS.to_owned(), json);
        Ok(task)
    }

    /// Returns the value of a `%` field of a file name pattern that is the same for all tasks.
    fn step_field(&self, letter: char) -> Option<Field> {
        let text = |name: &str| self.job.variables.get(name).cloned();
        let number = |name| text(name)?.parse().ok().map(Field::Number);
        match letter {
            'j' => number("SLURM_JOB_ID"),
            'J' => Some(Field::Text(format!("{}.{}", text("SLURM_JOB_ID")?, self.number))),
            's' => Some(Field::Number(self.number.into())),
            'A' => number("SLURM_ARRAY_JOB_ID").or_else(|| number("SLURM_JOB_ID")),
            'a' => number("SLURM_ARRAY_TASK_ID").or(Some(Field::Number(NO_ARRAY_INDEX))),
            'u' => text("SLURM_JOB_USER").map(Field::Text),
            'x' => self
                .options
                .text(Opt::JobName)
                .map(str::to_owned)
                .or_else(|| text("SLURM_JOB_NAME"))
                .map(Field::Text),
            _ => None,
        }
    }

    fn step_variables(&self) -> Variables {
        let (nodes, tasks) = (self.parts.len().to_string(), self.task_count().to_string());
        let per_node =
            repeated(&self.parts.iter().map(|part| part.tasks.len() as u32).collect::<Vec<_>>());
        let mut variables = vec![
            ("SLURM_STEP_ID", self.number.to_string()),
            ("SLURM_STEPID", self.number.to_string()),
            (
                "SLURM_STEP_NODELIST",
                hostlist::compress(self.parts.iter().map(|part| self.name(part))),
            ),
            ("SLURM_STEP_NUM_NODES", nodes.clone()),
            ("SLURM_STEP_NUM_TASKS", tasks.clone()),
            ("SLURM_STEP_TASKS_PER_NODE", per_node.clone()),
            ("SLURM_TOPOLOGY_ADDR_PATTERN", "node".to_owned()),
            ("SLURM_PRIO_PROCESS", "0".to_owned()),
        ];
        if !self.options.has(Opt::PreserveEnv) {
            variables.extend([
                ("SLURM_NNODES", nodes),
                ("SLURM_NTASKS", tasks.clone()),
                ("SLURM_NPROCS", tasks),
                ("SLURM_TASKS_PER_NODE", per_node),
            ]);
        }
        let default =
            if self.task_count() as usize > self.parts.len() { "block" } else { "cyclic" };
        let distribution = self.options.text(Opt::Distribution).unwrap_or(default);
        // Slurm leaves the default distribution unset for a step that has allocated its own job.
        let is_chosen = self.options.has(Opt::Distribution) || self.options.has(Opt::NtasksPerNode);
        if is_chosen || self.job.relation != Relation::Owner {
            variables.push(("SLURM_DISTRIBUTION", distribution.to_owned()));
        }
        for (option, name) in OPTION_VARIABLES {
            let applies = option != Opt::NtasksPerNode || self.tasks_per_node.is_some();
            variables.extend(
                self.options.text(option).filter(|_| applies).map(|it| (name, it.to_owned())),
            );
        }
        if self.options.has(Opt::Overcommit) {
            variables.push(("SLURM_OVERCOMMIT", "1".to_owned()));
        }
        variables
            .extend(self.launch_address().map(|address| ("SLURM_LAUNCH_NODE_IPADDR", address)));
        owned(variables)
    }

    /// Returns the address of the machine that runs `srun`, as the step's first node would see it.
    fn launch_address(&self) -> Option<String> {
        let first = &self.job.nodes[self.parts[0].share.node as usize];
        let ip: std::net::IpAddr = first.address.parse().ok()?;
        // Connecting a UDP socket selects a route, and sends nothing.
        let socket =
            std::net::UdpSocket::bind(if ip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect((ip, 1)).ok()?;
        Some(socket.local_addr().ok()?.ip().to_string())
    }

    /// Returns the working directory for the step's tasks, and whether the user set it explicitly with an option such as `--chdir`.
    fn directory(&self) -> (Option<PathBuf>, bool) {
        let own = std::env::current_dir().ok().filter(|_| self.job.shares_environment);
        let options = [Opt::ContainerWorkdir, Opt::Chdir].into_iter();
        let asked = options
            .filter(|option| is_given(self.options, *option))
            .filter(|option| *option == Opt::Chdir || self.container.is_none())
            .find_map(|option| self.options.text(option));
        match asked.filter(|_| self.job.relation != Relation::Owner) {
            Some(dir) => (Some(own.unwrap_or_default().join(dir)), true),
            None => (own, false),
        }
    }

    fn name(&self, part: &Part) -> &str {
        &self.job.names[part.share.node as usize]
    }

    fn task_count(&self) -> u32 {
        self.parts.iter().map(|part| part.tasks.len() as u32).sum()
    }
}

fn owned(variables: Vec<(&str, String)>) -> Variables {
    variables.into_iter().map(|(name, value)| (name.to_owned(), value)).into_map()
}
