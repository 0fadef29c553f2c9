//! Warns about a job whose command starts a launcher, such as `torchrun`, in a way that would train more than once or hang.
//!
//! The launcher is recognized by its name, which is a guess. So it never changes the job's command or request: the result is a
//! warning, or a lower default for its threads.

use std::{cell::Cell, fs, path::Path};

use super::entrypoint::shell_entrypoint;
use super::shell::{Commands, SHELLS};
use drigs_core::model::submit_context::{
    DEFAULT_CPUS, WITH_LAUNCHER, script::ScriptCommand, variable_names,
};
use drigs_core::model::{Backend, JobSpec, Launcher, Layout};

/// Maximum number of script files that are read for one job.
const MAX_FILES: usize = 16;
/// Maximum size of such a file.
pub const MAX_FILE_BYTES: u64 = 256 << 10;
/// Maximum number of a batch script's steps that are examined.
const MAX_STEPS: usize = 32;
/// The programs that run the rest of their command line.
const RUNNERS: [&str; 8] =
    ["apptainer", "nsys", "numactl", "singularity", "srun", "stdbuf", "taskset", "xargs"];
/// The programs that do so after the word `run`.
const MANAGERS: [&str; 9] =
    ["conda", "hatch", "mamba", "micromamba", "pdm", "pipenv", "pixi", "poetry", "uv"];
const FLAG: &str = "`--launcher command` (`distribution.launcher` in a job file)";

/// Returns a warning if the job's command, or its submitted script, starts a launcher wrongly.
pub fn warning(spec: &JobSpec) -> Option<String> {
    find_mistake(spec, &|_| None)
}

/// Returns the warning that only the shell scripts which the command runs reveal. `read` gets a script's path as the command has it.
pub fn script_warning(spec: &JobSpec, read: &dyn Fn(&Path) -> Option<String>) -> Option<String> {
    find_mistake(spec, read).filter(|_| warning(spec).is_none())
}

/// Returns the text of the script that the job will find at `path`, if its workers share this machine's files.
pub fn read_shared(spec: &JobSpec, path: &Path) -> Option<String> {
    let path = Path::new(spec.working_dir.as_deref().unwrap_or(".")).join(path);
    fs::metadata(&path).ok().filter(|it| it.is_file() && it.len() <= MAX_FILE_BYTES)?;
    fs::read_to_string(path).ok()
}

/// Returns a warning if it is wrong for a job on `nodes` nodes to have a running `torchrun` that has connected `connected` nodes.
pub fn running_warning(spec: &JobSpec, nodes: u32, connected: u32) -> Option<String> {
    let shape = Shape { has_several_nodes: nodes > 1, ..Shape::of(spec) };
    let name = "PyTorch's launcher";
    if shape.repeats_on_a_node {
        return Some(shape.repeated(name));
    }
    (shape.has_several_nodes && connected == 1)
        .then(|| shape.unconnected(name, shape.has_rendezvous()))
}

/// Whether a job that named no CPUs starts a launcher, whose ranks should divide the job's threads. `read` is as for
/// [`script_warning`].
pub fn divides_threads(spec: &JobSpec, read: &dyn Fn(&Path) -> Option<String>) -> bool {
    let finder = Finder { read, files_left: Cell::new(MAX_FILES) };
    spec.env.contains_key(DEFAULT_CPUS) && !finder.calls(&commands(spec)).is_empty()
}

/// Tells the job's workers that [`divides_threads`] is true.
pub fn mark(spec: &mut JobSpec) {
    spec.env.insert(DEFAULT_CPUS.to_owned(), WITH_LAUNCHER.to_owned());
}

fn commands(spec: &JobSpec) -> Commands {
    match shell_entrypoint(&spec.command) {
        Some((script, _)) => Commands::parse(script),
        None => Commands::of_words(&spec.command),
    }
}

fn find_mistake(spec: &JobSpec, read: &dyn Fn(&Path) -> Option<String>) -> Option<String> {
    let shape = Shape::of(spec);
    if !shape.has_several_nodes && !shape.repeats_on_a_node {
        return None;
    }
    let finder = Finder { read, files_left: Cell::new(MAX_FILES) };
    let commands = commands(spec);
    let calls = match spec.batch().steps {
        Some(_) => finder.calls_in_steps(&commands),
        None => finder.calls(&commands),
    };
    // A script may choose between a call for one node and a call for several.
    let warnings: Option<Vec<String>> = calls.iter().map(|call| shape.check(call)).collect();
    warnings?.into_iter().next()
}

/// How often a job's command, or a step with the default options, is started.
struct Shape<'a> {
    spec: &'a JobSpec,
    has_several_nodes: bool,
    repeats_on_a_node: bool,
}

impl<'a> Shape<'a> {
    fn of(spec: &'a JobSpec) -> Shape<'a> {
        let copies = match (&spec.batch().steps, spec.backend, spec.launcher()) {
            (Some(_), ..) => spec.env.get("SLURM_NTASKS").and_then(|it| it.parse().ok()),
            (None, Backend::Distributed, Launcher::Drigs | Launcher::Torchrun) => {
                Some(spec.world_size())
            }
            (None, Backend::Distributed, Launcher::Command)
            | (None, Backend::Native | Backend::Docker, _) => None,
        };
        let may_spread = spec.layout == Layout::Anywhere && spec.request.gpus.count > 1;
        Shape {
            spec,
            has_several_nodes: spec.nodes() > 1 || may_spread,
            repeats_on_a_node: copies.is_some_and(|copies| copies > spec.nodes()),
        }
    }

    fn check(&self, call: &Call) -> Option<String> {
        let (spec, name) = (self.spec, call.program.name());
        if call.program == Program::Deepspeed {
            let is_connected = ["hostfile", "H", "num_nodes"].iter().any(|it| call.has(it));
            return (self.repeats_on_a_node || !(is_connected || call.has_unknown_options())).then(|| format!(
                "the job starts {name} more than once, and each would train separately; start the program with `python` instead, under `--backend distributed`"
            ));
        }
        if self.repeats_on_a_node {
            return Some(self.repeated(name));
        }
        // For one process, Accelerate runs the program without `torchrun`.
        let uses_torchrun = call.program == Program::Torchrun || spec.request.gpus.count > 1;
        if spec.launcher() == Launcher::Command || self.has_rendezvous() && uses_torchrun {
            return self.conflict(call).map(|option| format!(
                "the option `--{option}` of {name} keeps the job's nodes from training together; remove it, because DRIGS sets the nodes and their ranks"
            ));
        }
        // For one process, Accelerate only runs the program, which then finds its rank's variables.
        let is_a_rank = call.program == Program::Accelerate
            && spec.backend == Backend::Distributed
            && spec.request.gpus.count <= 1;
        let has_variables = variable_names(spec).contains(&"PET_NNODES")
            || spec.command.iter().any(|word| word.contains("PET_NNODES"));
        (!is_a_rank && !has_variables && !call.may_connect()).then(|| {
            let warning = self.unconnected(name, false);
            match self.conflict(call) {
                Some(option) => format!("{warning}, and remove `--{option}`"),
                None => warning,
            }
        })
    }

    /// Whether the command gets the variables from which `torchrun` learns the nodes.
    fn has_rendezvous(&self) -> bool {
        let is_plain =
            self.spec.backend != Backend::Distributed && self.spec.batch().steps.is_none();
        is_plain || self.spec.launcher() == Launcher::Command
    }

    /// Returns an option of the call that overrides a variable of [`Launcher::Command`] with a value that cannot be right.
    fn conflict(&self, call: &Call) -> Option<&'static str> {
        let spec = self.spec;
        let number = |option| call.value(option)?.parse::<u32>().ok();
        let differs = |option, expected| number(option).is_some_and(|it| it != expected);
        let is_local = |it: &str| it.starts_with("localhost") || it.starts_with("127.");
        // Without `--launcher command`, the launcher chooses the number of ranks.
        let ranks =
            (spec.launcher() == Launcher::Command).then(|| spec.world_size() / spec.nodes().max(1));
        let conflicts = match call.program {
            Program::Torchrun => vec![
                ("standalone", call.has("standalone")),
                ("nnodes", differs("nnodes", spec.nodes()) || call.is_for_one_node("nnodes")),
                ("node_rank", call.is_static() && number("node_rank").is_some()),
                ("rdzv_endpoint", call.value("rdzv_endpoint").is_some_and(is_local)),
            ],
            Program::Accelerate => {
                let counts_one_node = number("num_machines").is_none_or(|it| it == 1)
                    && !call.value("num_machines").is_some_and(|it| it.contains('$'));
                vec![
                    ("machine_rank", !counts_one_node && number("machine_rank").is_some()),
                    (
                        "num_processes",
                        counts_one_node && ranks.is_some_and(|it| differs("num_processes", it)),
                    ),
                    ("cpu", ranks != Some(1) && call.has("cpu")),
                ]
            }
            Program::Deepspeed => Vec::new(),
        };
        conflicts.into_iter().find_map(|(option, conflicts)| conflicts.then_some(option))
    }

    fn repeated(&self, name: &str) -> String {
        match self.spec.batch().steps {
            Some(_) => format!(
                "`srun` starts {name} several times on a node, and each starts ranks of its own; request one task for each node, with `--ntasks-per-node=1`"
            ),
            None => format!(
                "the job starts {name} once for each of its {} ranks, and each would train separately on the same GPUs; to start it once on each node, use {FLAG}",
                self.spec.world_size()
            ),
        }
    }

    fn unconnected(&self, name: &str, has_rendezvous: bool) -> String {
        let remedy = match self.spec.batch().steps {
            _ if has_rendezvous => String::from("remove its options `--standalone` and `--nnodes`"),
            None => format!("use {FLAG}"),
            Some(_) => String::from("submit the script with `drigs submit --launcher command`"),
        };
        format!(
            "the job starts {name} on each node without the other nodes, so each would train separately; to train together, {remedy}"
        )
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Program {
    Torchrun,
    Accelerate,
    Deepspeed,
}

impl Program {
    fn name(self) -> &'static str {
        match self {
            Program::Torchrun => "`torchrun`",
            Program::Accelerate => "`accelerate launch`",
            Program::Deepspeed => "`deepspeed`",
        }
    }
}

/// A command that starts a launcher.
struct Call {
    program: Program,
    /// The words before the training script. A part that is known only when the job runs starts with `$`.
    options: Vec<String>,
}

impl Call {
    /// Returns the call if the first of `words` is a launcher.
    fn parse(words: &[&str]) -> Option<Call> {
        let (program, args) = match (file_name(words.first()?), &words[1..]) {
            ("torchrun", args) => (Program::Torchrun, args),
            ("accelerate", ["launch", args @ ..]) | ("accelerate-launch", args) => {
                (Program::Accelerate, args)
            }
            ("deepspeed", args) => (Program::Deepspeed, args),
            (name, args) if name.starts_with("python") || name.starts_with('$') => {
                let is_other_option = |word: &&&str| word.starts_with('-') && **word != "-m";
                match &args[args.iter().take_while(is_other_option).count()..] {
                    ["-m", "torch.distributed.run" | "torch.distributed.launch", args @ ..] => {
                        (Program::Torchrun, args)
                    }
                    ["-m", "accelerate.commands.launch", args @ ..]
                    | ["-m", "accelerate.commands.accelerate_cli", "launch", args @ ..] => {
                        (Program::Accelerate, args)
                    }
                    _ => return None,
                }
            }
            _ => return None,
        };
        if matches!(args, [] | ["-h" | "--help" | "--version", ..]) {
            return None;
        }
        let options = args.iter().take_while(|word| !word.ends_with(".py"));
        Some(Call { program, options: options.map(|word| (*word).to_owned()).collect() })
    }

    /// Returns the value of an option, in which `-` and `_` are the same. For a flag, that is the next word.
    fn value(&self, option: &str) -> Option<&str> {
        self.options.iter().enumerate().rev().find_map(|(index, word)| {
            let next = self.options.get(index + 1).map_or("", String::as_str);
            let (name, value) = word.split_once('=').unwrap_or((word, next));
            let name = name.strip_prefix('-')?.trim_start_matches('-');
            (name.replace('-', "_") == option).then_some(value)
        })
    }

    fn has(&self, option: &str) -> bool {
        self.value(option).is_some()
    }

    fn is_static(&self) -> bool {
        self.value("rdzv_backend").is_none_or(|it| it == "static")
    }

    fn is_for_one_node(&self, option: &str) -> bool {
        matches!(self.value(option), Some("1" | "1:1"))
    }

    /// Whether a variable stands where it may expand to options.
    fn has_unknown_options(&self) -> bool {
        let takes_value = |word: &String| word.starts_with('-') && !word.contains('=');
        self.options.iter().enumerate().any(|(index, word)| {
            word.starts_with('$') && (index == 0 || !takes_value(&self.options[index - 1]))
        })
    }

    /// Whether the call's own options may connect it to the other nodes.
    fn may_connect(&self) -> bool {
        let has_nodes = |option| self.has(option) && !self.is_for_one_node(option);
        match self.program {
            Program::Torchrun if self.has("standalone") => false,
            Program::Torchrun => has_nodes("nnodes") || self.has_unknown_options(),
            Program::Accelerate | Program::Deepspeed => {
                has_nodes("num_machines")
                    || self.value("machine_rank").is_some_and(|it| it.contains('$'))
                    || self.value("config_file").is_some_and(|it| it.contains('$'))
                    || self.has_unknown_options()
            }
        }
    }
}

/// Finds the calls of launchers in commands, and in the scripts that they run.
struct Finder<'a> {
    read: &'a dyn Fn(&Path) -> Option<String>,
    files_left: Cell<usize>,
}

impl Finder<'_> {
    fn calls(&self, commands: &Commands) -> Vec<Call> {
        commands.iter().flat_map(|command| self.calls_of(&command.words())).collect()
    }

    /// A batch script runs on one node. So only its steps count, unless they choose their own nodes or tasks.
    fn calls_in_steps(&self, commands: &Commands) -> Vec<Call> {
        let places = |word: &&str| {
            ["-N", "-n", "-w", "--node", "--ntasks"].iter().any(|it| word.starts_with(it))
        };
        let steps = commands.iter().filter(|it| it.program() == "srun").map(|it| it.words());
        let steps = steps.filter(|words| {
            let is_command =
                |at: &usize| is_shell(words[*at]) || Call::parse(&words[*at..]).is_some();
            let end = (0..words.len()).find(is_command).unwrap_or(words.len());
            !words[..end].iter().any(places)
        });
        steps.take(MAX_STEPS).flat_map(|words| self.calls(&Commands::of_words(&words))).collect()
    }

    fn calls_of(&self, words: &[&str]) -> Vec<Call> {
        let Some(first) = words.first().map(|it| file_name(it)) else { return Vec::new() };
        let is_runner =
            RUNNERS.contains(&first) || (MANAGERS.contains(&first) && words.contains(&"run"));
        // A runner's options are not known, so any word before a Python program may start its command.
        let starts = match is_runner {
            true => words.iter().take_while(|it| !it.ends_with(".py")).take(64).count(),
            false => 1,
        };
        let call = |at: usize| {
            let is_package = at > 0 && words[at - 1] == "--with";
            Call::parse(&words[at..]).filter(|_| !is_package)
        };
        if let Some(call) = (0..starts).find_map(call) {
            return vec![call];
        }
        let script = (0..starts).find_map(|at| self.script(&words[at..]));
        script.map(|text| self.calls(&Commands::parse(&text))).unwrap_or_default()
    }

    /// Returns the text of the shell script that the command `words` runs from a file.
    fn script(&self, words: &[&str]) -> Option<String> {
        let (path, is_interpreted) = match words {
            [program, args @ ..] if is_shell(program) || ["source", "."].contains(program) => {
                (*args.iter().find(|it| !it.starts_with('-') && **it != "pipefail")?, true)
            }
            [program, ..] if program.contains('/') => (*program, false),
            _ => return None,
        };
        self.files_left.set(self.files_left.get().checked_sub(1)?);
        let text = (self.read)(Path::new(path))?;
        let script = ScriptCommand { name: "", text: &text, args: &[] };
        (script.is_shell() && (is_interpreted || text.starts_with("#!") || path.ends_with(".sh")))
            .then_some(text)
    }
}

fn is_shell(program: &str) -> bool {
    SHELLS.contains(&file_name(program))
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{Draft, Span, SpecFlags, SubmitContext};
    use drigs_core::model::{Steps, Timestamp};

    const RANKS: &str = "-G 2 --backend distributed";
    const NODES: &str = "-N 2 -G 4";
    const ASKED: &str = "-N 2 -G 4 --launcher command";
    const REPEATED: Option<&str> = Some("once for each of its");
    const SEPARATE: Option<&str> = Some("without the other nodes");

    fn spec(flags: &str, command: &str) -> JobSpec {
        let words = Vec::from_iter(flags.split_whitespace().map(String::from));
        let flags = SpecFlags::from_directive(&words, &Span::new("test")).unwrap();
        let draft = flags.into_draft(&|_| None, Span::new).unwrap();
        let time_zone = jiff::tz::TimeZone::UTC;
        let context = SubmitContext { now: Timestamp(0), time_zone, directory: None };
        Draft { command: shlex::split(command), ..draft }.finish(&context).unwrap()
    }

    fn read(path: &Path) -> Option<String> {
        let text = match path.to_str()?.trim_start_matches("./") {
            "run.sh" => "#!/bin/bash\nN=2\nexec torchrun --nproc_per_node $N \\\n  train.py \"$@\"",
            "outer" => "#!/bin/sh\nbash -e run.sh",
            "loop.sh" => "sh loop.sh; sh loop.sh",
            "notes.py" => "#!/usr/bin/python3\nrun('torchrun a.py')",
            _ => return None,
        };
        Some(text.to_owned())
    }

    #[track_caller]
    fn check(spec: &JobSpec, expected: Option<&str>) {
        let found = find_mistake(spec, &read);
        let is_right = match (&found, expected) {
            (Some(found), Some(expected)) => found.contains(expected),
            (found, expected) => found.is_none() && expected.is_none(),
        };
        assert!(is_right, "{:?}: {found:?}", spec.command);
    }

    #[test]
    fn a_launcher_is_found_however_it_is_started() {
        for command in [
            "/venv/bin/torchrun --nproc_per_node 2 train.py",
            "python3 -u -m torch.distributed.run train.py --nnodes 2",
            "python -m torch.distributed.launch train.py",
            "env A=1 timeout 1h accelerate launch --config_file fsdp.yaml train.py",
            "python -m accelerate.commands.launch train.py",
            "uv run --with accelerate torchrun -m train",
            "conda run -n ml ./run.sh",
            "bash -lc 'cd src && torchrun --nproc-per-node $N train.py | tee log'",
            "bash run.sh",
            "./outer",
        ] {
            check(&spec(RANKS, command), REPEATED);
            check(&spec("-G 2 --launcher torchrun", command), REPEATED);
            check(&spec(NODES, command), None);
            check(&spec(ASKED, command), None);
            check(&spec("-G 2", command), None);
        }
    }

    #[test]
    fn a_launchers_name_alone_is_no_call() {
        for command in [
            "python train.py --launcher torchrun --note 'torchrun a.py'",
            "uv run train.py --launcher torchrun x",
            "uv pip install deepspeed torch",
            "uv run --with deepspeed python train.py",
            "sh -c 'command -v torchrun; echo torchrun a.py; torchrun --help # torchrun a.py'",
            "accelerate env",
            "cat run.sh",
            "./notes.py",
            "sh loop.sh",
        ] {
            check(&spec(RANKS, command), None);
            check(&spec(NODES, command), None);
        }
    }

    #[test]
    fn a_launcher_that_is_told_about_the_nodes_gets_no_warning() {
        for (flags, command, expected) in [
            (NODES, "torchrun --nnodes=2 --node-rank $DRIGS_NODE a.py", None),
            (NODES, "sh -c 'torchrun $OPTIONS a.py'", None),
            (NODES, "sh -c 'if x; then torchrun a.py; else torchrun --nnodes $N a.py; fi'", None),
            (NODES, "accelerate launch --num_machines 2 --machine_rank $DRIGS_NODE a.py", None),
            (NODES, "deepspeed --hostfile hosts a.py", None),
            (NODES, "deepspeed a.py", Some("with `python`")),
            (NODES, "torchrun --nnodes 1 a.py", Some("`--nnodes`")),
            (NODES, "torchrun --standalone a.py", Some("`--standalone`")),
            ("-N 2 -e PET_NNODES=2", "torchrun a.py", None),
            ("-N any -G 4", "torchrun a.py", None),
            ("-N 2 -G 2", "accelerate launch a.py", SEPARATE),
            // With one rank on each node, the launcher also runs once there.
            ("-N 2 -G 2 --backend distributed", "torchrun --nnodes 2 a.py", None),
            ("-N 2 -G 2 --backend distributed", "torchrun a.py", SEPARATE),
            ("-N 2 -G 2 --backend distributed", "accelerate launch a.py", None),
            ("-G 1 --backend distributed", "torchrun a.py", None),
        ] {
            check(&spec(flags, command), expected);
        }
    }

    #[test]
    fn an_option_that_overrides_the_variables_is_named() {
        for (command, expected) in [
            ("torchrun --standalone a.py", Some("`--standalone`")),
            ("torchrun --nnodes 4 a.py", Some("`--nnodes`")),
            ("torchrun --nnodes 2 --node-rank 0 a.py", Some("`--node_rank`")),
            ("torchrun --rdzv-backend c10d --rdzv-endpoint localhost:0 a.py", Some("_endpoint`")),
            ("torchrun --nnodes 2 --nproc-per-node 8 --master-port 29501 a.py", None),
            ("accelerate launch --num_processes 4 a.py", Some("`--num_processes`")),
            ("accelerate launch --num_processes 2 a.py", None),
            ("accelerate launch --num_processes 4 --num_machines $N --machine_rank $R a.py", None),
            ("accelerate launch --num_machines 2 --machine_rank 0 a.py", Some("`--machine_rank`")),
        ] {
            check(&spec(ASKED, command), expected);
        }
    }

    #[test]
    fn in_a_batch_script_only_steps_on_all_nodes_count() {
        for (flags, text, expected) in [
            ("-N 2", "torchrun --standalone a.py", None),
            ("-N 2", "srun -N1 -n1 torchrun a.py", None),
            ("-N 2", "srun torchrun --nnodes $SLURM_NNODES a.py", None),
            ("-N 2", "srun -l torchrun a.py -n 3", Some("drigs submit --launcher command")),
            ("-N 2", "srun bash -c 'torchrun a.py'", SEPARATE),
            ("-N 2 --launcher command", "srun torchrun a.py", None),
            ("-e SLURM_NTASKS=2", "srun torchrun a.py", Some("--ntasks-per-node=1")),
        ] {
            let mut spec = spec(flags, "x");
            spec.command = ScriptCommand { name: "job", text, args: &[] }.encode();
            spec.batch.get_or_insert_default().steps = Some(Steps::default());
            check(&spec, expected);
        }
    }

    #[test]
    fn a_running_launcher_is_judged_by_the_nodes_that_it_has_connected() {
        let found =
            |flags, nodes, connected| running_warning(&spec(flags, "make"), nodes, connected);
        assert!(found(RANKS, 1, 1).unwrap().contains("once for each of its 2 ranks"));
        assert!(found(NODES, 2, 1).unwrap().contains("--standalone"));
        assert!(found(ASKED, 2, 1).unwrap().contains("--standalone"));
        assert_eq!([found(NODES, 2, 2), found("-N any -G 4", 1, 1)], [None, None]);
    }
}
