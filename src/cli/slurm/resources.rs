//! Slurm's arithmetic for nodes, tasks, CPUs, memory and GPUs.
//!
//! A DRIGS job has the same resources on each of its nodes. So tasks and GPUs are spread evenly, and uneven shares are rounded up.

use std::ops::RangeInclusive;

use crate::Failure;
use crate::slurm::options::{Opt, Options};
use drigs_core::model::{Bytes, JobSpec};

/// The resources that the options ask for, before the number of nodes is chosen.
#[derive(Clone, Debug, Default)]
pub struct Demand {
    nodes: Option<RangeInclusive<u32>>,
    tasks: Option<u32>,
    tasks_per_node: Option<u32>,
    tasks_per_gpu: Option<u32>,
    cpus_per_task: Option<u32>,
    cpus_per_gpu: Option<u32>,
    min_cpus: Option<u32>,
    overcommit: bool,
    gpus: Option<u32>,
    gpus_per_node: Option<u32>,
    gpus_per_task: Option<u32>,
    pub gpu_model: Option<String>,
    pub memory: Option<Memory>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Memory {
    /// All memory of each node, written `--mem=0`.
    All,
    PerNode(Bytes),
    PerCpu(Bytes),
    PerGpu(Bytes),
}

/// A job's number of nodes, and its resources on each node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    pub nodes: u32,
    /// The number of tasks on all nodes together, or `None` if no option sets or implies it.
    pub tasks: Option<u32>,
    pub cpus: u64,
    pub gpus: u32,
    pub memory: Bytes,
}

/// Parses a GPU request such as `2` or `a100:2` into its model and count.
pub fn gpus(text: &str) -> Result<(Option<String>, u32), String> {
    if text.contains(',') {
        return Err(String::from("a job can have only one GPU type; submit one job for each type"));
    }
    let (model, count) = text.rsplit_once(':').map_or((None, text), |it| (Some(it.0), it.1));
    let is_valid = model.is_none_or(|model| !model.is_empty() && !model.contains(':'));
    match count.parse() {
        Ok(count) if is_valid => Ok((model.map(str::to_owned), count)),
        _ => Err(format!("`{text}` is not a GPU request (such as 2 or a100:2)")),
    }
}

/// Parses a `--gres` value, such as `gpu:a100:2`, into a GPU model and a GPU count. Returns `None` if it requests no GPUs.
pub fn gres(text: &str) -> Result<Option<(Option<String>, u32)>, String> {
    let mut found = None;
    for entry in text.split(',').filter(|entry| !entry.is_empty() && *entry != "none") {
        let bare = entry.strip_prefix("gres:").or(entry.strip_prefix("gres/")).unwrap_or(entry);
        let (name, rest) = bare.split_once(':').unwrap_or((bare, "1"));
        let request = match name {
            "gpu" if rest.contains(':') || rest.parse::<f64>().is_ok() => gpus(rest)?,
            "gpu" => gpus(&format!("{rest}:1"))?,
            _ if rest == "0" => continue,
            "mps" | "shard" => {
                return Err(format!(
                    "the resource `{name}` is not supported: share a GPU with `drigs submit --gpu-sharing --gpu-mem SIZE`"
                ));
            }
            _ => {
                return Err(format!(
                    "the resource `{name}` is not supported, only `gpu` is: remove `{entry}`, or label the workers that have it and select them with --constraint"
                ));
            }
        };
        if found.replace(request).is_some() {
            return Err(format!("`{text}` requests GPUs twice; a job can have only one GPU type"));
        }
    }
    Ok(found)
}

/// Parses an amount of memory. As in Slurm, the default unit is MiB, and the amount is rounded up to whole MiB.
pub fn memory(text: &str) -> Result<Bytes, String> {
    let size = Bytes::parse(text, Bytes::from_mib(1)).map_err(|error| error.to_string())?;
    Ok(Bytes(size.0.next_multiple_of(1 << 20)))
}

/// Parses the value of `--nodes`: a count such as `2`, or a range such as `2-4`.
pub fn node_range(text: &str) -> Result<RangeInclusive<u32>, String> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    match (min.parse::<u32>(), max.parse::<u32>()) {
        (Ok(min), Ok(max)) if (1..=max).contains(&min) => Ok(min..=max),
        _ => Err(format!("`{text}` is not a number of nodes (such as 2 or 2-4)")),
    }
}

impl Demand {
    pub fn from_options(options: &Options) -> Result<Demand, Failure> {
        check_alternatives(options, &[Opt::Mem, Opt::MemPerCpu, Opt::MemPerGpu])?;
        check_alternatives(options, &[Opt::CpusPerTask, Opt::CpusPerGpu])?;
        check_alternatives(options, &[Opt::GpusPerTask, Opt::NtasksPerGpu])?;
        let requests = [
            options.parse(Opt::Gpus, gpus)?,
            options.parse(Opt::GpusPerNode, gpus)?,
            options.parse(Opt::Gres, gres)?.flatten(),
            options.parse(Opt::GpusPerTask, gpus)?,
        ]
        .map(|request| request.filter(|(_, count)| *count > 0));
        let mut models = requests.iter().flatten().filter_map(|(model, _)| model.clone());
        let gpu_model = models.next();
        if models.any(|other| !gpu_model.as_ref().is_some_and(|it| it.eq_ignore_ascii_case(&other)))
        {
            return Err(Failure::failed(
                "the GPU options name different GPU types, but a job can have only one; use the same type in each option",
            ));
        }
        let [total, per_node, from_gres, per_task] = requests.map(|it| it.map(|(_, count)| count));
        let demand = Demand {
            nodes: options.parse(Opt::Nodes, node_range)?,
            tasks: options.count(Opt::Ntasks)?,
            tasks_per_node: options.count(Opt::NtasksPerNode)?,
            tasks_per_gpu: options.count(Opt::NtasksPerGpu)?,
            cpus_per_task: options.count(Opt::CpusPerTask)?,
            cpus_per_gpu: options.count(Opt::CpusPerGpu)?,
            min_cpus: options.count(Opt::MinCpus)?,
            overcommit: options.has(Opt::Overcommit),
            gpus: total,
            gpus_per_node: per_node.or(from_gres),
            gpus_per_task: per_task,
            gpu_model,
            memory: memory_of(options)?,
        };
        demand.check_gpus(options).map(|()| demand)
    }

    /// Returns the range of node counts that satisfy the job's options. `required` is the number of nodes that the user named
    /// explicitly.
    pub fn node_counts(&self, required: u32) -> Result<RangeInclusive<u32>, Failure> {
        let tasks = self.total_tasks();
        let gpus = self.gpus.or(tasks.zip(self.gpus_per_task).map(|(a, b)| a.saturating_mul(b)));
        let for_tasks = tasks.zip(self.tasks_per_node).map(|(all, each)| all.div_ceil(each));
        let for_gpus = gpus.zip(self.gpus_per_node).map(|(all, each)| all.div_ceil(each));
        let needed = for_tasks.max(for_gpus).unwrap_or(1).max(required);
        let (min, max) = match &self.nodes {
            Some(range) => (*range.start(), *range.end()),
            None if for_tasks.or(for_gpus).or(tasks).or(gpus).is_none() => (needed, needed),
            None if for_tasks.or(for_gpus).is_some() => (needed, needed),
            None => (needed, JobSpec::MAX_NODES.max(needed)),
        };
        if needed > max {
            return Err(Failure::failed(match needed {
                _ if needed == required => {
                    format!("--nodelist names {needed} nodes, but --nodes allows at most {max}")
                }
                _ if Some(needed) == for_tasks => format!(
                    "--ntasks and --ntasks-per-node need {needed} nodes, but --nodes allows at most {max}"
                ),
                _ => format!(
                    "the requested total of GPUs and GPUs per node need {needed} nodes, but --nodes allows at most {max}"
                ),
            }));
        }
        // Each node runs at least one task. As in Slurm, a job with fewer tasks than nodes gets fewer nodes.
        let max = max.min(tasks.unwrap_or(max).max(needed));
        let min = min.max(needed).min(max);
        match self.gpus {
            Some(gpus) if gpus < min => Err(Failure::failed(format!(
                "--gpus={gpus} is less than one GPU for each of {min} nodes; use --gpus-per-node"
            ))),
            gpus => Ok(min..=max.min(gpus.unwrap_or(max)).min(JobSpec::MAX_NODES.max(min))),
        }
    }

    /// Returns the resources that the job needs on each of `nodes` nodes.
    pub fn shape(&self, nodes: u32) -> Shape {
        let share = |total: Option<u32>| total.map(|total| total.div_ceil(nodes));
        let requested_gpus = self.gpus_per_node.or(share(self.gpus));
        let by_gpus = requested_gpus.zip(self.tasks_per_gpu).map(|(a, b)| a.saturating_mul(b));
        let total = self.total_tasks();
        let limit = self.tasks_per_node.map(|each| each.min(total.unwrap_or(each)));
        let on_node = limit.or(share(total)).or(by_gpus);
        let tasks = on_node.unwrap_or(1);
        let for_tasks = match (self.gpus_per_task, self.tasks_per_gpu) {
            (Some(each), _) => each.saturating_mul(tasks),
            (None, Some(each)) => tasks.div_ceil(each),
            (None, None) => 0,
        };
        let gpus = for_tasks.max(requested_gpus.unwrap_or(0));
        let cpus = u64::from(if self.overcommit { 1 } else { tasks })
            * u64::from(self.cpus_per_task.unwrap_or(1));
        let cpus = cpus
            .max(u64::from(gpus) * u64::from(self.cpus_per_gpu.unwrap_or(0)))
            .max(u64::from(self.min_cpus.unwrap_or(0)));
        let memory = match self.memory {
            None | Some(Memory::All) => Bytes(0),
            Some(Memory::PerNode(size)) => size,
            Some(Memory::PerCpu(size)) => Bytes(size.0.saturating_mul(cpus)),
            Some(Memory::PerGpu(size)) => Bytes(size.0.saturating_mul(gpus.into())),
        };
        let tasks = total.or(on_node.map(|each| each.saturating_mul(nodes)));
        Shape { nodes, tasks, cpus, gpus, memory }
    }

    /// Returns the number of tasks, if the options determine it regardless of the number of nodes.
    fn total_tasks(&self) -> Option<u32> {
        let gpus = self.gpus.filter(|_| self.tasks_per_node.is_none());
        let sharing = gpus.zip(self.tasks_per_gpu).map(|(gpus, each)| gpus.saturating_mul(each));
        let owning = gpus.zip(self.gpus_per_task).map(|(gpus, each)| gpus.div_ceil(each));
        self.tasks.or(sharing).or(owning)
    }

    /// Fails if the GPU counts conflict, or if an amount per GPU is given for a job without GPUs. An exclusive job has the GPUs of its nodes.
    fn check_gpus(&self, options: &Options) -> Result<(), Failure> {
        if let Some((total, each)) =
            self.gpus.zip(self.gpus_per_node).filter(|(total, each)| total < each)
        {
            return Err(Failure::failed(format!(
                "--gpus={total} is less than the {each} GPUs per node of --gres or --gpus-per-node; give only one of them"
            )));
        }
        let has_gpus = self.gpus.or(self.gpus_per_node).or(self.gpus_per_task).is_some()
            || self.tasks.and(self.tasks_per_gpu).is_some()
            || options.has(Opt::Exclusive);
        let per_gpu = [Opt::CpusPerGpu, Opt::MemPerGpu, Opt::NtasksPerGpu];
        match per_gpu.into_iter().find(|option| !has_gpus && options.text(*option).is_some()) {
            Some(option) => Err(Failure::failed(format!(
                "{} needs a GPU request; add --gpus or --gres=gpu:N",
                options.place(option)
            ))),
            None => Ok(()),
        }
    }
}

fn memory_of(options: &Options) -> Result<Option<Memory>, Failure> {
    let read = |option, kind: fn(Bytes) -> Memory| {
        let size = options.parse(option, memory)?;
        Ok::<_, Failure>(size.map(|size| if size.0 == 0 { Memory::All } else { kind(size) }))
    };
    let per_node = read(Opt::Mem, Memory::PerNode)?;
    let per_cpu = read(Opt::MemPerCpu, Memory::PerCpu)?;
    Ok(per_node.or(per_cpu).or(read(Opt::MemPerGpu, Memory::PerGpu)?))
}

fn check_alternatives(options: &Options, group: &[Opt]) -> Result<(), Failure> {
    let given = group.iter().filter(|option| options.text(**option).is_some());
    match given.map(|option| options.place(*option)).collect::<Vec<_>>().as_slice() {
        [first, second, ..] => {
            Err(Failure::failed(format!("{first} and {second} are mutually exclusive; remove one")))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slurm::options::Program;

    /// Describes the possible node counts, and the shape for the smallest.
    fn describe(line: &str) -> Result<String, Failure> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let demand = Demand::from_options(&Options::from_args(Program::Sbatch, &args)?.0)?;
        let counts = demand.node_counts(0)?;
        let Shape { tasks, cpus, gpus, memory, .. } = demand.shape(*counts.start());
        Ok(format!("{counts:?} tasks={} cpus={cpus} gpus={gpus} {memory}", tasks.unwrap_or(0)))
    }

    #[test]
    fn options_combine_as_in_slurm() {
        for (line, expected) in [
            ("", "1..=1 tasks=0 cpus=1 gpus=0 0B"),
            ("-n6 -c2", "1..=6 tasks=6 cpus=12 gpus=0 0B"),
            ("-N2 -n5 --mem-per-cpu=1G", "2..=2 tasks=5 cpus=3 gpus=0 3G"),
            ("-N4 -n2", "2..=2 tasks=2 cpus=1 gpus=0 0B"),
            ("-N2-4 --ntasks-per-node=3 --mem=1025K", "2..=4 tasks=6 cpus=3 gpus=0 2M"),
            ("-n5 --ntasks-per-node=2", "3..=3 tasks=5 cpus=2 gpus=0 0B"),
            ("-N1 -n8 -c2 -O", "1..=1 tasks=8 cpus=2 gpus=0 0B"),
            ("--mincpus=3 --mem=0", "1..=1 tasks=0 cpus=3 gpus=0 0B"),
            ("-G4 --cpus-per-gpu=2 --mem-per-gpu=1G", "1..=4 tasks=0 cpus=8 gpus=4 4G"),
            ("-N2 -G3", "2..=2 tasks=0 cpus=1 gpus=2 0B"),
            ("-G8 --gpus-per-node=4", "2..=2 tasks=0 cpus=1 gpus=4 0B"),
            ("-n4 --gpus-per-task=1 --gres=gpu:2", "2..=2 tasks=4 cpus=2 gpus=2 0B"),
            ("-G4 --gpus-per-task=2", "1..=2 tasks=2 cpus=2 gpus=4 0B"),
            ("-N2 --ntasks-per-node=4 --gpus-per-task=1", "2..=2 tasks=8 cpus=4 gpus=4 0B"),
            ("-N2 --gres=gpu:2 --ntasks-per-gpu=3", "2..=2 tasks=12 cpus=6 gpus=2 0B"),
            ("-n4 --ntasks-per-gpu=2", "1..=4 tasks=4 cpus=4 gpus=2 0B"),
            ("--gres=gpu:a100,nvme:0", "1..=1 tasks=0 cpus=1 gpus=1 0B"),
        ] {
            assert_eq!(describe(line).as_deref(), Ok(expected), "{line}");
        }
    }

    #[test]
    fn impossible_requests_name_their_options() {
        for (line, expected) in [
            ("-N0", "--nodes: `0` is not a number of nodes"),
            ("-N3-2", "--nodes: `3-2` is not a number of nodes"),
            ("-n0", "--ntasks: `0` is not a whole number"),
            ("-N1 -n8 --ntasks-per-node=4", "--ntasks and --ntasks-per-node need 2 nodes"),
            ("-N4 -G2", "--gpus=2 is less than one GPU for each of 4 nodes"),
            ("--mem=1G --mem-per-gpu=1G", "--mem and --mem-per-gpu are mutually exclusive"),
            ("--cpus-per-gpu=2", "--cpus-per-gpu needs a GPU request"),
            ("--gres=gpu:1,nvme:100", "--gres: the resource `nvme` is not supported"),
            ("--gres=gpu:-1", "--gres: `-1` is not a GPU request"),
            ("--gres=gpu:a:1,gpu:b:1", "--gres: `gpu:a:1,gpu:b:1` requests GPUs twice"),
            ("-G a:2 --gpus-per-node=b:2", "the GPU options name different GPU types"),
        ] {
            let message = describe(line).unwrap_err().message;
            assert!(message.starts_with(expected), "{line}: {message}");
        }
    }
}
