//! Converts the options of `srun` to the resources that a step asks for, and to the GPUs that each task sees.
//!
//! Options that `srun` inherits from the job's variables describe the whole job. They give way to options on the command line.

use super::layout::{Gpus, Request};
use crate::Failure;
use crate::slurm::nodes::{self, Node};
use crate::slurm::options::{Opt, Options, Source};
use crate::slurm::{hostlist, resources};
use drigs_core::model::{AllocatedNode, text::whole_number};

/// Which of the step's GPUs on a node each task sees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Binding {
    All,
    /// Each task sees this many GPUs.
    PerTask(u32),
    /// This many consecutive tasks share one GPU.
    Single(u32),
    /// An explicit list of GPUs for each task on a node, as indices into the step's GPUs. If there are more tasks than lists, the
    /// lists are reused from the start.
    Listed(Vec<Vec<u32>>),
}

/// Builds a step's resource request from the options of `srun`, given the job's nodes and their names.
pub fn read(
    options: &Options,
    nodes: &[AllocatedNode],
    names: &[String],
) -> Result<Request, Failure> {
    check_values(options)?;
    let mut required = find_nodes(options, Opt::NodeList, nodes, names)?;
    required.extend(find_nodes(options, Opt::NodeFile, nodes, names)?);
    let excluded = find_nodes(options, Opt::Exclude, nodes, names)?;
    if required.iter().any(|node| excluded.contains(node)) {
        return Err(Failure::failed("--nodelist and --exclude name the same node"));
    }
    let first = options.parse(Opt::Relative, number)?.unwrap_or(0);
    let is_optional = |node: &u32| !required.contains(node) && !excluded.contains(node);
    let mut request = Request {
        optional: (first..nodes.len() as u32).filter(is_optional).collect(),
        required,
        tasks: options.count(Opt::Ntasks)?,
        tasks_per_node: options.count(Opt::NtasksPerNode)?,
        cpus_per_task: options.count(Opt::CpusPerTask)?,
        cpus_per_gpu: options
            .count(Opt::CpusPerGpu)?
            .filter(|_| is_given(options, Opt::CpusPerGpu)),
        gpus: gpus(options)?,
        overcommits: options.has(Opt::Overcommit),
        is_cyclic: options.parse(Opt::Distribution, is_cyclic)?.unwrap_or(false),
        ..Request::default()
    };
    request.is_exact = options.has(Opt::Exact)
        || options.has(Opt::Exclusive)
        || request.cpus_per_task.or(request.cpus_per_gpu).is_some();
    if let Some(each) = options.count(Opt::NtasksPerGpu)?.filter(|_| request.tasks.is_none()) {
        let on_node = |gpus: u32| Some(gpus.saturating_mul(each));
        match request.gpus {
            Gpus::Total(gpus) => request.tasks = on_node(gpus),
            Gpus::PerNode(gpus) => request.tasks_per_node = on_node(gpus),
            Gpus::All | Gpus::PerTask(_) => request.tasks_per_node = on_node(nodes[0].gpus),
        }
    }
    request.node_counts = node_counts(options, &request)?;
    // As in Slurm, the number of tasks takes precedence over the limit per node.
    let most_nodes = request.node_counts.iter().copied().max().unwrap_or(1);
    let tasks = request.tasks.unwrap_or(0);
    request.tasks_per_node.take_if(|each| each.saturating_mul(most_nodes) < tasks);
    Ok(request)
}

/// Checks the values of a step's options that do not depend on the job. An empty value is usually that of an unset shell variable.
pub fn check_values(options: &Options) -> Result<(), Failure> {
    let is_empty = |option| options.has(option) && options.text(option).is_none();
    if let Some(option) = [Opt::NodeList, Opt::NodeFile].into_iter().find(|it| is_empty(*it)) {
        return Err(empty_host_list(options, option));
    }
    let counts = [Opt::Nodes, Opt::Ntasks, Opt::NtasksPerNode, Opt::CpusPerTask];
    if let Some(option) = counts.into_iter().find(|it| is_empty(*it)) {
        return Err(options.invalid(option, "the value is empty; give a number"));
    }
    options.parse(Opt::Distribution, is_cyclic)?;
    options.parse(Opt::GpuBind, Binding::parse)?;
    gpus(options).map(drop)
}

/// Whether the option is on the command line, and not inherited from the environment.
pub fn is_given(options: &Options, option: Opt) -> bool {
    options.source(option) == Some(&Source::CommandLine)
}

impl Binding {
    pub fn read(options: &Options, request: &Request) -> Result<Binding, Failure> {
        let implied = match (request.gpus, options.count(Opt::NtasksPerGpu)?) {
            (Gpus::PerTask(each), _) => Binding::PerTask(each),
            (_, Some(tasks)) => Binding::Single(tasks),
            (_, None) => Binding::All,
        };
        Ok(options.parse(Opt::GpuBind, Binding::parse)?.flatten().unwrap_or(implied))
    }

    /// Returns the GPUs that one task may use, out of the step's `gpus` on its node. `local` is the task's index on that node.
    pub fn select(&self, gpus: &[u32], local: u32) -> Vec<u32> {
        let count = gpus.len() as u64;
        let positions: Vec<u64> = match self {
            _ if gpus.is_empty() => Vec::new(),
            Binding::All => (0..count).collect(),
            Binding::PerTask(each) => {
                let each = count.min((*each).into());
                (0..each).map(|offset| u64::from(local) * each + offset).collect()
            }
            Binding::Single(tasks) => vec![(local / tasks).into()],
            Binding::Listed(lists) => {
                lists[local as usize % lists.len()].iter().map(|it| (*it).into()).collect()
            }
        };
        positions.into_iter().map(|position| gpus[(position % count) as usize]).collect()
    }

    /// Parses `--gpu-bind`. Returns `None` if the value only asks for verbose output.
    fn parse(text: &str) -> Result<Option<Binding>, String> {
        let text = text.strip_prefix("verbose").map_or(text, |rest| rest.trim_start_matches(','));
        let (kind, value) = text.split_once(':').unwrap_or((text, ""));
        let list = |item: fn(&str) -> Option<Vec<u32>>| {
            value.split(',').map(item).collect::<Option<_>>().map(Binding::Listed)
        };
        let count = whole_number(value).filter(|count: &u32| *count > 0);
        let binding = match kind {
            "" => return Ok(None),
            // DRIGS does not bind tasks to CPUs, so all GPUs are equally close.
            "none" | "closest" => Some(Binding::All),
            "per_task" => count.map(Binding::PerTask),
            "single" => count.map(Binding::Single),
            "map_gpu" => list(|item| Some(vec![whole_number(item)?])),
            "mask_gpu" => list(|item| {
                let mask = u64::from_str_radix(item.trim_start_matches("0x"), 16).ok()?;
                Some((0..u64::BITS).filter(|bit| (mask >> bit) & 1 == 1).collect())
            }),
            _ => None,
        };
        let expected = "none, closest, per_task:N, single:N, map_gpu:ID,... or mask_gpu:MASK,...";
        binding.map(Some).ok_or_else(|| format!("`{text}` is not {expected}"))
    }
}

fn number(text: &str) -> Result<u32, String> {
    whole_number(text).ok_or_else(|| format!("`{text}` is not a whole number"))
}

fn is_cyclic(text: &str) -> Result<bool, String> {
    match text.split([':', ',']).next() {
        Some("cyclic") => Ok(true),
        Some("block" | "*") => Ok(false),
        _ => Err(format!("the task distribution `{text}` is not supported; use block or cyclic")),
    }
}

fn gpus(options: &Options) -> Result<Gpus, Failure> {
    let count = |option| options.parse(option, |text| Ok(resources::gpus(text)?.1));
    let given = |option| Ok::<_, Failure>(count(option)?.filter(|_| is_given(options, option)));
    let gres = options.parse(Opt::Gres, |text| match text {
        "none" | "NONE" => Ok(0),
        _ => Ok(resources::gres(text)?.map_or(0, |(_, count)| count)),
    })?;
    let choices = [
        given(Opt::GpusPerTask)?.map(Gpus::PerTask),
        given(Opt::GpusPerNode)?.map(Gpus::PerNode),
        given(Opt::Gpus)?.map(Gpus::Total),
        gres.map(Gpus::PerNode),
        count(Opt::GpusPerTask)?.map(Gpus::PerTask),
    ];
    Ok(choices.into_iter().flatten().next().unwrap_or(Gpus::All))
}

/// Returns the acceptable numbers of nodes, best first. A step never has more nodes than tasks.
fn node_counts(options: &Options, request: &Request) -> Result<Vec<u32>, Failure> {
    let required = request.required.len() as u32;
    let usable = required + request.optional.len() as u32;
    let tasks = request.tasks.unwrap_or(u32::MAX);
    let range = options.parse(Opt::Nodes, resources::node_range)?;
    let packed =
        request.tasks.zip(request.tasks_per_node).map(|(tasks, each)| tasks.div_ceil(each.max(1)));
    let packed =
        packed.filter(|_| is_given(options, Opt::Ntasks) && is_given(options, Opt::NtasksPerNode));
    let counts: Vec<u32> = match range.filter(|_| is_given(options, Opt::Nodes)) {
        Some(range) if *range.start().min(&tasks) > usable => {
            return Err(Failure::failed(format!(
                "Only allocated {usable} nodes asked for {}",
                range.start()
            )));
        }
        Some(range) if required > *range.end() => {
            return Err(Failure::failed(format!(
                "--nodelist has {required} nodes, but --nodes allows only {}",
                range.end()
            )));
        }
        Some(range) => (tasks.min(required.max(*range.start()))
            ..=tasks.min(usable).min(*range.end()))
            .rev()
            .collect(),
        None if required > 0 => (required.min(tasks)..=usable.min(tasks)).collect(),
        None if usable == 0 => {
            return Err(Failure::failed("--exclude or --relative leaves none of the job's nodes"));
        }
        None => vec![packed.unwrap_or(tasks).min(usable)],
    };
    Ok(counts)
}

/// Returns the positions in the job of the nodes that `option` lists. A value with a `/` is the name of a file with the list.
fn find_nodes(
    options: &Options,
    option: Opt,
    nodes: &[AllocatedNode],
    names: &[String],
) -> Result<Vec<u32>, Failure> {
    let Some(text) = options.text(option) else { return Ok(Vec::new()) };
    let failed = |message: String| Failure::failed(format!("{}: {message}", options.place(option)));
    let list = match option == Opt::NodeFile || text.contains('/') {
        true => crate::slurm::context::read_file(text).map_err(failed)?,
        false => text.to_owned(),
    };
    let nodes: Vec<Node> = nodes.iter().map(Node::from).collect();
    let mut found = Vec::new();
    for name in hostlist::expand(&list).map_err(|error| failed(error.to_string()))? {
        match nodes::find(&nodes, &name).map(|position| position as u32) {
            Some(position) if !found.contains(&position) => found.push(position),
            None if option != Opt::Exclude => {
                return Err(failed(format!(
                    "`{name}` is not one of the job's nodes, {}",
                    hostlist::compress(names)
                )));
            }
            Some(_) | None => {}
        }
    }
    match found.is_empty() && option != Opt::Exclude {
        true => Err(empty_host_list(options, option)),
        false => Ok(found),
    }
}

fn empty_host_list(options: &Options, option: Opt) -> Failure {
    let place = options.place(option);
    Failure::failed(format!("{place}: Hostlist is empty; name a node, or omit the option"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slurm::options::Program;
    use crate::slurm::srun::layout::Capacity;
    use drigs_client::api::step::Share;
    use drigs_core::model::{Bytes, MilliCpus, WorkerId};

    /// Places a step in a job with 4 CPUs and 2 GPUs on each of the nodes `n0`, `n1` and `n2`. Describes each part as the node, its
    /// CPUs, and each task with its GPUs.
    fn place(args: &str, in_use: &[Share]) -> String {
        let node = |id| AllocatedNode {
            worker: WorkerId(id),
            name: format!("n{id}").as_str().into(),
            address: format!("192.0.2.{id}"),
            cpus: MilliCpus(4000),
            memory: Bytes(0),
            gpus: 2,
        };
        let args: Vec<String> = args.split_whitespace().map(String::from).collect();
        let options = Options::from_args(Program::Srun, &args).unwrap().0;
        let Ok(request) = read(&options, &[0, 1, 2].map(node), &[]) else {
            return "invalid".to_owned();
        };
        let binding = Binding::read(&options, &request).unwrap();
        let Some(parts) = request.place(&[Capacity { cpus: 4, gpus: 2 }; 3], in_use) else {
            return "no fit".to_owned();
        };
        let parts = parts.iter().map(|part| {
            let tasks = part.tasks.iter().zip(0..);
            let tasks = tasks
                .map(|(id, local)| format!(" {id}{:?}", binding.select(&part.share.gpus, local)));
            format!("n{}/{}{}", part.share.node, part.share.cpus, tasks.collect::<String>())
        });
        parts.collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn steps_in_an_idle_job() {
        for (args, expected) in [
            ("", "n0/4 0[0, 1]; n1/4 1[0, 1]; n2/4 2[0, 1]"),
            ("-n4 --gres=none", "n0/4 0[] 1[]; n1/4 2[]; n2/4 3[]"),
            ("-n4 -N2 -m cyclic --gpus-per-task=1", "n0/4 0[0] 2[1]; n1/4 1[0] 3[1]"),
            ("-n2 --ntasks-per-node=2 -c2 --gres=gpu:1", "n0/4 0[0] 1[0]"),
            ("-n1 -w n2 --exact --gpus=1", "n2/1 0[0]"),
            ("-n3 -c2 -w n1 --gres=none", "n0/4 0[] 1[]; n1/2 2[]"),
            ("-x n0,other --gpus=3", "n1/4 0[0, 1]; n2/4 1[0]"),
            ("-N1 -r2 -n2 --gpu-bind=verbose,map_gpu:1,0", "n2/4 0[1] 1[0]"),
            ("-N1 --gpus=2 --ntasks-per-gpu=2", "n0/4 0[0] 1[0] 2[1] 3[1]"),
            ("-N1 -n1 --gpus=1 --cpus-per-gpu=3", "n0/3 0[0]"),
            ("-N1 -n5 -O --gres=none", "n0/4 0[] 1[] 2[] 3[] 4[]"),
            ("-N1 -n5", "no fit"),
            ("-n4294967295 -c4294967295 -O --gpus-per-task=0", "no fit"),
            ("--gres=gpu:3", "no fit"),
            ("-N4", "invalid"),
            ("-N1 -w n0,n1", "invalid"),
            ("-w other", "invalid"),
            ("--nodelist=", "invalid"),
            ("-w ,", "invalid"),
            ("--ntasks=", "invalid"),
            ("-n1 --exclude=", "n0/4 0[0, 1]"),
            ("-x n[0-2]", "invalid"),
            ("-m plane=2", "invalid"),
        ] {
            assert_eq!(place(args, &[]), expected, "{args}");
        }
    }

    #[test]
    fn steps_avoid_the_resources_of_other_steps() {
        let in_use = [Share { node: 0, cpus: 1, gpus: vec![0] }];
        for (args, expected) in [
            ("-n1 --exact --gpus=1", "n0/1 0[1]"),
            ("-n1 --exact --gpus=2", "n1/1 0[0, 1]"),
            ("-n1 --exact", "n1/1 0[0, 1]"),
            ("-n1 --gpus=1", "n1/4 0[0]"),
            ("-N1 -n2 -c2 --gres=none", "n1/4 0[] 1[]"),
            ("-N1-3 --gres=none", "n1/4 0[]; n2/4 1[]"),
            ("-n1 -w n0", "no fit"),
            ("", "no fit"),
        ] {
            assert_eq!(place(args, &in_use), expected, "{args}");
        }
    }
}
