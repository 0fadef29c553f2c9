//! What one source said about a job, laid over what another said, and completed to a spec.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use crate::model::{
    Array, Backend, Bytes, Checkpoint, ComputeCapability, Container, Dependency, Distribution,
    Files, GpuRequest, JobSpec, Launcher, Layout, LostAfter, MilliCpus, Millis, Notice, Pull,
    QueueName, Request, Retry, RetryCause, Stop,
    submit_context::{Export, SUBMIT_DIR},
};
use crate::spec::{
    InputError, Span, SubmitContext, files,
    script::Slurm,
    value::{Begin, Nodes},
};

/// Everything is optional: what is left out is left to the source below, and at the end to the defaults.
#[derive(Clone, Debug, Default)]
pub struct Draft {
    pub name: Option<String>,
    pub queue: Option<String>,
    pub priority: Option<u32>,
    pub cpus: Option<MilliCpus>,
    pub memory: Option<Bytes>,
    /// In all, over all nodes.
    pub gpus: Option<u32>,
    pub gpus_per_node: Option<u32>,
    pub gpu_memory: Option<Bytes>,
    pub gpu_model: Option<String>,
    pub gpu_sharing: Option<bool>,
    pub min_compute_capability: Option<ComputeCapability>,
    pub topology_aware: Option<bool>,
    pub nodes: Option<Nodes>,
    pub backend: Option<Backend>,
    pub command: Option<Vec<String>>,
    /// Follow the command.
    pub args: Option<Vec<String>>,
    pub env: BTreeMap<String, String>,
    /// Applied by the client, which has the environment to capture.
    pub export: Option<Export>,
    pub working_dir: Option<String>,
    pub container: ContainerDraft,
    pub distribution: DistributionDraft,
    pub checkpoint: CheckpointDraft,
    pub time_limit: Option<Millis>,
    pub retry_max: Option<u32>,
    pub retry_on: Option<BTreeSet<RetryCause>>,
    /// In percent of what it had.
    pub retry_vram: Option<u32>,
    pub signal: Option<i32>,
    pub grace: Option<Millis>,
    pub array: Option<Array>,
    pub dependencies: Option<Vec<Dependency>>,
    pub begin: Option<Begin>,
    pub lost_after: Option<LostAfter>,
    pub held: Option<bool>,
    pub preemptible: Option<bool>,
    /// What it brings with it.
    pub files: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// Set for a script that was written for Slurm.
    pub slurm: Option<Slurm>,
    /// Where each field was said, by the field's name in a spec file.
    pub places: BTreeMap<&'static str, Span>,
}

#[derive(Clone, Debug, Default)]
pub struct ContainerDraft {
    pub image: Option<String>,
    pub volumes: BTreeMap<String, String>,
    pub pull: Option<Pull>,
    pub shm_size: Option<Bytes>,
    pub ulimits: BTreeMap<String, i64>,
}

#[derive(Clone, Debug, Default)]
pub struct DistributionDraft {
    pub mode: Option<String>,
    pub world_size: Option<u32>,
    pub master_addr: Option<String>,
    pub master_port: Option<u16>,
    pub launcher: Option<Launcher>,
    pub stall_after: Option<Millis>,
}

#[derive(Clone, Debug, Default)]
pub struct CheckpointDraft {
    pub enabled: Option<bool>,
    pub interval: Option<Millis>,
    pub dir: Option<String>,
    pub notice: Option<Notice>,
}

/// How often checkpoints are made unless a spec says otherwise, as in the original DRIGS.
const CHECKPOINT_INTERVAL: Millis = Millis::from_secs(300);

impl Draft {
    /// Lays this draft over a weaker one. Environments, labels and volumes are joined.
    pub fn over(self, below: Draft) -> Draft {
        Draft {
            name: self.name.or(below.name),
            queue: self.queue.or(below.queue),
            priority: self.priority.or(below.priority),
            cpus: self.cpus.or(below.cpus),
            memory: self.memory.or(below.memory),
            gpus: self.gpus.or(below.gpus),
            gpus_per_node: self.gpus_per_node.or(below.gpus_per_node),
            gpu_memory: self.gpu_memory.or(below.gpu_memory),
            gpu_model: self.gpu_model.or(below.gpu_model),
            gpu_sharing: self.gpu_sharing.or(below.gpu_sharing),
            min_compute_capability: self.min_compute_capability.or(below.min_compute_capability),
            topology_aware: self.topology_aware.or(below.topology_aware),
            nodes: self.nodes.or(below.nodes),
            backend: self.backend.or(below.backend),
            args: self.args.or(if self.command.is_some() { None } else { below.args }),
            command: self.command.or(below.command),
            env: joined(below.env, self.env),
            export: self.export.or(below.export),
            working_dir: self.working_dir.or(below.working_dir),
            container: self.container.over(below.container),
            distribution: self.distribution.over(below.distribution),
            checkpoint: self.checkpoint.over(below.checkpoint),
            time_limit: self.time_limit.or(below.time_limit),
            retry_max: self.retry_max.or(below.retry_max),
            retry_on: self.retry_on.or(below.retry_on),
            retry_vram: self.retry_vram.or(below.retry_vram),
            signal: self.signal.or(below.signal),
            grace: self.grace.or(below.grace),
            array: self.array.or(below.array),
            dependencies: self.dependencies.or(below.dependencies),
            begin: self.begin.or(below.begin),
            lost_after: self.lost_after.or(below.lost_after),
            held: self.held.or(below.held),
            preemptible: self.preemptible.or(below.preemptible),
            files: if self.files.is_empty() { below.files } else { self.files },
            labels: joined(below.labels, self.labels),
            slurm: self.slurm.or(below.slurm),
            places: joined(below.places, self.places),
        }
    }

    /// Fills in the defaults and checks the whole.
    ///
    /// # Errors
    /// Names the place of the first thing that is wrong.
    pub fn finish(self, around: &SubmitContext) -> Result<JobSpec, InputError> {
        let (places, slurm) = (self.places.clone(), self.slurm.clone());
        let mut spec = self.complete(around)?;
        if let Some(slurm) = slurm {
            let variables = slurm.variables(&spec, spec.env.get(SUBMIT_DIR));
            spec.env = joined(variables, spec.env);
        }
        spec.check().map_err(|fault| place_of(&places, fault.field).error(fault.message))?;
        Ok(spec)
    }

    fn complete(self, around: &SubmitContext) -> Result<JobSpec, InputError> {
        let (layout, gpus) = self.layout()?;
        let begin = match self.begin {
            Some(begin) => Some(
                begin
                    .at(around.now, &around.time_zone)
                    .map_err(|message| self.place("begin").error(message))?,
            ),
            None => None,
        };
        let Some(mut command) = self.command else {
            return Err(place_of(&self.places, "command").error(
                "nothing to run: give the command after `--`, a script, or a file with `execution.entrypoint`",
            ));
        };
        command.extend(self.args.unwrap_or_default());
        if let (None, Some(field)) = (&self.container.image, self.container.field()) {
            let place = place_of(&self.places, field);
            return Err(place.error("is for containers, but no image is named"));
        }
        if self.retry_on.is_some() && self.retry_max.is_none() {
            return Err(place_of(&self.places, "retry_on").error(
                "says when to try again, but nothing says how often: add `--retry 3`, or `max: 3`",
            ));
        }
        let container = self.container.complete();
        let world_size = gpus.count.max(1).saturating_mul(layout_nodes(layout));
        let mut distribution = self.distribution;
        if container.is_some() && self.backend == Some(Backend::Distributed) {
            // All ranks of a node are in one container, so somebody has to start them in there.
            distribution.launcher.get_or_insert(Launcher::Torchrun);
        }
        let distribution = distribution.complete(world_size);
        let default_backend = match (&container, &distribution) {
            (Some(_), _) => Backend::Docker,
            (None, Some(_)) => Backend::Distributed,
            (None, None) => Backend::Native,
        };
        let files = match self.files.is_empty() {
            true => None,
            false => Some(
                pack(&self.files, around)
                    .map_err(|fault| place_of(&self.places, "files").error(fault))?,
            ),
        };
        let mut env = self.env;
        if let Some(directory) = &around.directory {
            env.entry(SUBMIT_DIR.to_owned()).or_insert_with(|| directory.clone());
        }
        let whole = |field, path: Option<String>| {
            let path = path.map(|path| absolute(&path, around.directory.as_deref()));
            path.transpose().map_err(|fault| place_of(&self.places, field).error(fault))
        };
        let working_dir = whole("working_dir", self.working_dir)?;
        let checkpoint_dir = whole("checkpoint_dir", self.checkpoint.dir)?;
        Ok(JobSpec {
            name: self.name.unwrap_or_else(|| name_of(&command)),
            queue: self.queue.map_or_else(QueueName::default, QueueName::new),
            priority: self.priority.unwrap_or_default(),
            request: Request {
                cpus: self.cpus.unwrap_or(MilliCpus::from_cores(1)),
                memory: self.memory.unwrap_or_default(),
                gpus,
            },
            layout,
            backend: self.backend.unwrap_or(default_backend),
            command,
            env,
            working_dir,
            container: container.map(Box::new),
            distribution: distribution.map(Box::new),
            checkpoint: CheckpointDraft { dir: checkpoint_dir, ..self.checkpoint }
                .complete()
                .map(Box::new),
            time_limit: self.time_limit,
            retry: Retry {
                max: self.retry_max.unwrap_or_default(),
                on: self.retry_on.unwrap_or_default(),
                vram_percent: self.retry_vram,
            },
            stop: Stop {
                signal: self.signal.unwrap_or(JobSpec::SIGTERM),
                grace: self.grace.unwrap_or(JobSpec::DEFAULT_GRACE),
            },
            array: self.array.map(Box::new),
            dependencies: self.dependencies.unwrap_or_default(),
            begin,
            lost_after: self.lost_after,
            held: self.held.unwrap_or_default(),
            preemptible: self.preemptible.unwrap_or_default(),
            files: files.map(Box::new),
            labels: self.labels,
        })
    }

    fn layout(&self) -> Result<(Layout, GpuRequest), InputError> {
        let layout = match self.nodes {
            None | Some(Nodes::Count(1)) => Layout::Single,
            Some(Nodes::Count(nodes)) => Layout::Nodes(nodes),
            Some(Nodes::Any) => Layout::Anywhere,
        };
        let request = GpuRequest {
            count: self.gpus_each(layout)?,
            memory: self.gpu_memory.filter(|memory| *memory != Bytes(0)),
            sharing: self.gpu_sharing.unwrap_or_default(),
            model: self.gpu_model.clone(),
            min_compute_capability: self.min_compute_capability,
            topology_aware: self.topology_aware.unwrap_or_default(),
        };
        Ok((layout, request))
    }

    /// How many GPUs each node gives. Who describes a GPU without saying how many wants one.
    fn gpus_each(&self, layout: Layout) -> Result<u32, InputError> {
        let nodes = layout_nodes(layout);
        let described = self.gpu_memory.is_some_and(|memory| memory != Bytes(0))
            || self.gpu_model.is_some()
            || self.min_compute_capability.is_some()
            || self.gpu_sharing == Some(true);
        match (self.gpus_per_node, self.gpus) {
            (Some(_), _) if layout == Layout::Anywhere => Err(self.place("gpus_per_node").error(
                "does not go with nodes `any`, which takes GPUs wherever they are; say how many in all",
            )),
            (Some(each), Some(all)) if each.checked_mul(nodes) != Some(all) => {
                Err(self.place("gpus_per_node").error(format!(
                    "{each} on each of {nodes} nodes is not the {all} asked for in all; leave one out"
                )))
            }
            (Some(each), _) => Ok(each),
            (None, Some(all)) if all % nodes.max(1) != 0 => Err(self.place("gpus").error(format!(
                "{all} GPUs do not divide over {nodes} nodes; say how many each gives (gpus per node)"
            ))),
            (None, Some(all)) => Ok(all / nodes.max(1)),
            (None, None) => Ok(u32::from(described)),
        }
    }

    fn place(&self, field: &'static str) -> Span {
        place_of(&self.places, field)
    }
}

impl ContainerDraft {
    fn over(self, below: ContainerDraft) -> ContainerDraft {
        ContainerDraft {
            image: self.image.or(below.image),
            volumes: joined(below.volumes, self.volumes),
            pull: self.pull.or(below.pull),
            shm_size: self.shm_size.or(below.shm_size),
            ulimits: joined(below.ulimits, self.ulimits),
        }
    }

    /// One that was said beside the image.
    fn field(&self) -> Option<&'static str> {
        let said = [
            ("volumes", !self.volumes.is_empty()),
            ("pull", self.pull.is_some()),
            ("shm_size", self.shm_size.is_some()),
            ("ulimits", !self.ulimits.is_empty()),
        ];
        said.into_iter().find(|(_, is_said)| *is_said).map(|(field, _)| field)
    }

    fn complete(self) -> Option<Container> {
        let ContainerDraft { image, volumes, pull, shm_size, ulimits } = self;
        let pull = pull.unwrap_or_default();
        Some(Container { image: image?, volumes, pull, shm_size, ulimits })
    }
}

impl DistributionDraft {
    fn over(self, below: DistributionDraft) -> DistributionDraft {
        DistributionDraft {
            mode: self.mode.or(below.mode),
            world_size: self.world_size.or(below.world_size),
            master_addr: self.master_addr.or(below.master_addr),
            master_port: self.master_port.or(below.master_port),
            launcher: self.launcher.or(below.launcher),
            stall_after: self.stall_after.or(below.stall_after),
        }
    }

    /// The original's default, one process by itself, is no distribution at all.
    fn complete(self, world_size: u32) -> Option<Distribution> {
        let mode = self.mode.filter(|mode| mode != "single");
        let is_single = mode.is_none() && self.world_size.is_none_or(|size| size <= 1);
        if is_single && self.launcher.is_none() && self.stall_after.is_none() {
            return None;
        }
        Some(Distribution {
            mode: mode.unwrap_or_else(|| String::from("ddp")),
            world_size: self.world_size.unwrap_or(world_size),
            master_addr: self.master_addr,
            master_port: self.master_port,
            launcher: self.launcher.unwrap_or_default(),
            stall_after: self.stall_after,
        })
    }
}

impl CheckpointDraft {
    fn over(self, below: CheckpointDraft) -> CheckpointDraft {
        CheckpointDraft {
            enabled: self.enabled.or(below.enabled),
            interval: self.interval.or(below.interval),
            dir: self.dir.or(below.dir),
            notice: self.notice.or(below.notice),
        }
    }

    /// Who says how wants them, unless `enabled` says otherwise.
    fn complete(self) -> Option<Checkpoint> {
        let said = self.interval.is_some() || self.dir.is_some() || self.notice.is_some();
        let interval = self.interval.unwrap_or(CHECKPOINT_INTERVAL);
        let wanted = self.enabled.unwrap_or(said);
        wanted.then_some(Checkpoint { interval, dir: self.dir, notice: self.notice })
    }
}

fn pack(paths: &[String], around: &SubmitContext) -> Result<Files, String> {
    // What lies where the request is read is nobody's to ask for.
    let Some(directory) = &around.directory else {
        return Err(String::from("`files` go along only with `drigs submit`, which packs them"));
    };
    let whole = |path: &String| absolute(path, Some(directory)).map(PathBuf::from);
    let paths: Vec<PathBuf> = paths.iter().map(whole).collect::<Result<_, _>>()?;
    files::pack(&paths, Path::new(directory))
}

fn layout_nodes(layout: Layout) -> u32 {
    match layout {
        Layout::Nodes(nodes) => nodes,
        Layout::Single | Layout::Anywhere => 1,
    }
}

fn place_of(places: &BTreeMap<&'static str, Span>, field: &'static str) -> Span {
    places.get(field).cloned().unwrap_or_else(|| Span::new(field))
}

/// What a person would call it: the script if one is named, else the program.
fn name_of(command: &[String]) -> String {
    let is_script = |word: &&String| word.ends_with(".py") || word.ends_with(".sh");
    let word = command.iter().take(4).find(is_script).or(command.first());
    let file = word.and_then(|word| Path::new(word).file_name()?.to_str());
    file.unwrap_or("job").chars().take(64).collect()
}

fn absolute(path: &str, directory: Option<&str>) -> Result<String, String> {
    if directory.is_none() && !path.starts_with('/') {
        return Err(format!("`{path}` begins nowhere: write the whole path, from `/` on"));
    }
    let joined = Path::new(directory.unwrap_or("/")).join(path);
    let mut parts: Vec<&str> = Vec::new();
    for part in joined.to_str().unwrap_or(path).split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    Ok(format!("/{}", parts.join("/")))
}

fn joined<K: Ord, V>(mut below: BTreeMap<K, V>, above: BTreeMap<K, V>) -> BTreeMap<K, V> {
    below.extend(above);
    below
}
