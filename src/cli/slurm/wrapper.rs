//! The program that a worker starts in place of a job's command: `drigs slurm job-wrapper [OPTION…] -- COMMAND…`. It adds the
//! `SLURM_*` variables and Slurm's commands to the environment, sets the submitter's resource limits, and runs the command.

use std::{
    collections::BTreeMap,
    env,
    ffi::{OsStr, OsString},
    fs::DirBuilder,
    io,
    os::unix::{fs::DirBuilderExt as _, process::CommandExt as _},
    path::{Path, PathBuf},
    process::Command,
};

use rustix::fs::{Access, access};
use rustix::process::{getgid, getpriority_process, getuid};

use crate::Failure;
use crate::slurm::context::{variable, warn};
use crate::slurm::limits::Limits;
use crate::slurm::nodes::{self, Node};
use crate::slurm::variables::{self, Placement};
use crate::slurm::{install, login, supervise};
use drigs_client::rpc::account::current_user;
use drigs_core::model::{AllocatedNode, AttemptId};

/// The subcommand of `drigs slurm` that starts a job's command.
pub const JOB_WRAPPER: &str = "job-wrapper";
/// The wrapper option that adds the variables of the user's login shell, where the job does not set them.
pub const LOGIN: &str = "--login";
/// Like [`LOGIN`], but the login shell's `PATH` also replaces the worker's.
pub const LOGIN_WITH_PATH: &str = "--login-with-path";
/// The start of the wrapper option that holds the submitter's [`Limits`] as JSON.
const LIMITS: &str = "--limits=";
/// The directory in a job's `DRIGS_TMPDIR` that holds the links for Slurm's commands.
pub const COMMANDS_DIR: &str = "slurm-commands";
/// The private variable that carries the value of `--export` to the worker, where the job wrapper renames it to `SLURM_EXPORT_ENV`.
/// The value can contain secrets, so it must not be stored under a `SLURM_*` name, which other users can read.
pub const EXPORT_LIST: &str = "_SLURM_EXPORT_ENV";

pub const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
const DEFAULT_TMPDIR: &str = "/tmp";

/// Runs the wrapper, which is called `name` in messages. Returns only if the command cannot be started.
pub fn run(name: &str, args: &[OsString]) -> Failure {
    let split = args.iter().position(|arg| arg == "--").map(|index| args.split_at(index));
    let Some((options, [_, words @ ..])) = split.filter(|(_, rest)| rest.len() > 1) else {
        return Failure::usage("expected `--` and a command");
    };
    // A job's command is UTF-8.
    let mut words: Vec<String> = words.iter().map(|it| it.to_string_lossy().into_owned()).collect();
    let mut added = BTreeMap::new();
    if let Some(option) = options.iter().find(|it| *it == LOGIN || *it == LOGIN_WITH_PATH) {
        match login::environment() {
            Ok(login) => added = login,
            Err(error) => warn(name, &format!("cannot read the login environment: {error}")),
        }
        let replaces_path = option == LOGIN_WITH_PATH;
        added.retain(|name, _| env::var_os(name).is_none() || (name == "PATH" && replaces_path));
    }
    let Some(variables) = script_variables() else {
        return Failure::failed(
            "cannot set up the job's Slurm environment: the DRIGS_* variables that the worker sets are missing",
        );
    };
    added.extend(variables.into_iter().map(|(name, value)| (name.into(), value.into())));
    let path = added.remove(OsStr::new("PATH")).or_else(|| env::var_os("PATH"));
    let path = path.unwrap_or_else(|| DEFAULT_PATH.into());
    let own = |name| env::var_os(name).map(PathBuf::from).unwrap_or_default();
    let path = path_with_commands(&path, &own("DRIGS_TMPDIR"), &own("DRIGS_PROGRAM"))
        .unwrap_or_else(|error| {
            warn(name, &format!("cannot create srun and the other Slurm commands: {error}"));
            path
        });
    let effective = |name: &str| match added.get(OsStr::new(name)) {
        Some(value) => value.to_str().map(str::to_owned),
        None => variable(name),
    };
    let of_node = node_variables(name, &mut words, &effective);
    let program = &words[0];
    let mut command = Command::new(program);
    command.args(&words[1..]).envs(added).envs(of_node).env("PATH", path).env_remove(EXPORT_LIST);
    command.envs(env::var_os(EXPORT_LIST).map(|list| ("SLURM_EXPORT_ENV", list)));
    if let Some(json) = options.iter().find_map(|option| option.to_str()?.strip_prefix(LIMITS)) {
        match serde_json::from_str::<Limits>(json) {
            Ok(limits) => limits.apply(name),
            Err(error) => warn(name, &format!("cannot read the submitter's limits: {error}")),
        }
    }
    let error = match supervise::is_container_command() {
        false => command.exec(),
        true => match supervise::run(command) {
            Ok(code) => std::process::exit(code.into()),
            Err(error) => error,
        },
    };
    let code = if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 };
    Failure::new(code, format!("cannot run `{program}`: {error}"))
}

/// Returns the wrapper option that gives the job's command these limits.
pub fn limits_option(limits: &Limits) -> String {
    format!("{LIMITS}{}", serde_json::to_string(limits).expect("limits have only text keys"))
}

/// Returns the variables that a script or task needs on this node: `HOSTNAME`, `TMPDIR` and, if `command` starts a login shell,
/// those of [`login::keep_on_path`]. `variable` reads the command's environment. Warnings are printed under `name`.
pub fn node_variables(
    name: &str,
    command: &mut Vec<String>,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Vec<(&'static str, String)> {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let mut set = vec![("HOSTNAME", host), ("TMPDIR", temporary_dir(name, variable("TMPDIR")))];
    let Some(private) = env::var_os("DRIGS_TMPDIR") else { return set };
    match login::keep_on_path(&Path::new(&private).join(COMMANDS_DIR), command, variable) {
        Ok(hook) => set.extend(hook.map(|hook| ("BASH_ENV", hook))),
        Err(error) => {
            let message = format!(
                "cannot keep the Slurm commands on the PATH of the job's login shell, so it may not find srun: {error}"
            );
            warn(name, &message);
        }
    }
    set
}

/// Creates the directory `wanted` and returns it. As in Slurm, returns `/tmp` if none is wanted or the job cannot write to it.
fn temporary_dir(name: &str, wanted: Option<String>) -> String {
    let Some(dir) = wanted.filter(|dir| !dir.is_empty() && dir != DEFAULT_TMPDIR) else {
        return DEFAULT_TMPDIR.to_owned();
    };
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    let usable = Access::WRITE_OK | Access::EXEC_OK;
    match created.and_then(|()| access(dir.as_str(), usable).map_err(io::Error::from)) {
        Ok(()) => dir,
        Err(error) => {
            warn(name, &format!("cannot use TMPDIR `{dir}`: {error}; setting TMPDIR to /tmp"));
            DEFAULT_TMPDIR.to_owned()
        }
    }
}

/// Creates Slurm's commands in `tmpdir` as links to `program`, and returns `path` with their directory added. The directory comes
/// before the first that has another `srun`, or else last, so that it hides nothing but a real Slurm.
pub fn path_with_commands(path: &OsStr, tmpdir: &Path, program: &Path) -> io::Result<OsString> {
    if !tmpdir.is_absolute() || !program.is_absolute() {
        return Err(io::Error::other("DRIGS_TMPDIR or DRIGS_PROGRAM is not set"));
    }
    let commands = tmpdir.join(COMMANDS_DIR);
    install::create_links(&commands, program)?;
    let mut dirs: Vec<PathBuf> =
        env::split_paths(path).filter(|dir| !dir.ends_with(COMMANDS_DIR)).collect();
    let foreign = dirs.iter().position(|dir| install::is_foreign(&dir.join("srun"), program));
    dirs.insert(foreign.unwrap_or(dirs.len()), commands);
    env::join_paths(dirs).map_err(io::Error::other)
}

/// Returns the variables of a batch script that depend on where it runs. Returns `None` outside a job with steps.
fn script_variables() -> Option<Vec<(String, String)>> {
    let nodes: Vec<AllocatedNode> = serde_json::from_str(&variable("DRIGS_NODE_LIST")?).ok()?;
    let attempt: AttemptId = variable("DRIGS_ATTEMPT_ID")?.parse().ok()?;
    let names = nodes::host_names(&nodes.iter().map(Node::from).collect::<Vec<_>>());
    let (node, name) = nodes.first().zip(names.first())?;
    let placement = Placement {
        job: attempt.task.job,
        task: attempt.task.index,
        number: variable("DRIGS_TASK_NUMBER")?.parse().ok()?,
        attempt: attempt.number,
        nodes: &nodes,
        names: &names,
    };
    let mut set = vec![
        ("SLURMD_NODENAME", name.clone()),
        ("SLURM_TOPOLOGY_ADDR", name.clone()),
        ("SLURM_TOPOLOGY_ADDR_PATTERN", String::from("node")),
        ("SLURM_CPUS_ON_NODE", variables::whole_cpus(node).to_string()),
        (
            "SLURM_JOB_USER",
            variable("DRIGS_JOB_USER").unwrap_or_else(|| current_user().to_string()),
        ),
        ("SLURM_JOB_UID", getuid().as_raw().to_string()),
        ("SLURM_JOB_GID", getgid().as_raw().to_string()),
        ("SLURM_PRIO_PROCESS", getpriority_process(None).unwrap_or(0).to_string()),
        ("SLURM_TASK_PID", std::process::id().to_string()),
    ];
    let first_task = ["SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID", "SLURM_GTIDS"];
    set.extend(first_task.map(|name| (name, String::from("0"))));
    if node.gpus > 0 {
        set.push(("SLURM_GPUS_ON_NODE", node.gpus.to_string()));
        set.push(("SLURM_JOB_GPUS", gpu_indices(node.gpus)));
    }
    let set = set.into_iter().map(|(name, value)| (name.to_owned(), value));
    Some(set.chain(variables::of_job(&variable, &placement)).collect())
}

/// Returns the indices of the job's GPUs on this node. Counts from 0 if the worker identifies GPUs by UUID.
pub fn gpu_indices(count: u32) -> String {
    let are_indices = |list: &String| list.split(',').all(|index| index.parse::<u32>().is_ok());
    let from_zero = || (0..count).map(|index| index.to_string()).collect::<Vec<_>>().join(",");
    variable("CUDA_VISIBLE_DEVICES").filter(are_indices).unwrap_or_else(from_zero)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_temporary_directory_is_created_or_replaced() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name).to_str().unwrap().to_owned();
        fs::write(path("file"), "").unwrap();
        assert_eq!(temporary_dir("srun", Some(path("new/dir"))), path("new/dir"));
        assert!(root.path().join("new/dir").is_dir());
        for unusable in [None, Some(String::new()), Some(path("file")), Some(path("file/dir"))] {
            assert_eq!(temporary_dir("srun", unusable), "/tmp");
        }
    }

    #[test]
    fn the_commands_hide_only_a_real_slurm() {
        let root = tempfile::tempdir().unwrap();
        let (real, program) = (root.path().join("real"), Path::new("/opt/drigs"));
        fs::create_dir(&real).unwrap();
        fs::write(real.join("srun"), "").unwrap();
        let extend = |path: String| {
            let path = path_with_commands(path.as_ref(), root.path(), program).unwrap();
            path.to_str().unwrap().replace(root.path().to_str().unwrap(), "")
        };
        assert_eq!(extend(String::from("/a:/old/slurm-commands")), "/a:/slurm-commands");
        assert_eq!(extend(format!("/a:{}:/b", real.display())), "/a:/slurm-commands:/real:/b");
        assert_eq!(fs::read_link(root.path().join("slurm-commands/srun")).unwrap(), program);
    }
}
