//! The program that a worker starts for each task of `srun`. It runs as the job's user, in the job's container if there is one. It
//! sets the task's environment, directory and files, and then becomes the task's command.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use rustix::{
    fs::Mode,
    process::{getgid, getuid, umask},
    stdio::{dup2_stderr, dup2_stdin, dup2_stdout},
};
use serde::{Deserialize, Serialize};

use crate::Failure;
use crate::slurm::context::{variable, warn};
use crate::slurm::{limits::Limits, node_defaults, wrapper};
use drigs_client::api::step::{LOCAL_SOCKET, PRIVATE_PREFIX};
use drigs_core::model::{Collect as _, submit_context::Variables};

/// The subcommand of `drigs slurm` that runs a task.
pub const COMMAND: &str = "task";
/// The variable that holds a task's [`Settings`] as JSON.
pub const SETTINGS: &str = "DRIGS_STEP_TASK";
/// The variables that list the job's GPUs on a node, each with its value for no GPUs.
const GPU_LISTS: [(&str, &str); 2] =
    [("CUDA_VISIBLE_DEVICES", ""), ("NVIDIA_VISIBLE_DEVICES", "void")];
/// The basic environment variables that a task keeps even when `srun` replaces the job's environment, unless `srun` sets them too.
const BASIC: [&str; 5] = ["PATH", "HOME", "USER", "LOGNAME", "SHELL"];

/// What `srun` tells one task.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Whether the variables that `srun` sends replace the job's environment on the node, instead of being added to it.
    pub replaces_env: bool,
    /// The variables that differ between tasks.
    pub env: Variables,
    /// The task's directory; `None` for the job's directory.
    pub dir: Option<PathBuf>,
    /// Whether the task fails if it cannot enter `dir`, instead of running in the job's directory.
    pub needs_dir: bool,
    pub umask: Option<u32>,
    pub limits: Limits,
    /// The task's GPUs, as positions in the list of the job's GPUs on the node.
    pub gpus: Vec<u32>,
    pub stdin: Option<PathBuf>,
    pub stdout: Option<OutputFile>,
    pub stderr: Option<OutputFile>,
}

/// A file on the node to which a task writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputFile {
    pub path: PathBuf,
    pub append: bool,
    /// The name of a lock that ensures that only the first task to open the file truncates it. Set if several tasks on a node share
    /// the file.
    pub lock: Option<String>,
}

/// Whether a variable describes one node of the job, so that a task must have its own node's value.
pub fn is_node_specific(name: &str, value: &str) -> bool {
    name.starts_with("DRIGS_")
        || drigs_client::api::step::is_compile_cache(value)
        || name == "CUDA_MPS_PINNED_DEVICE_MEM_LIMIT"
        || GPU_LISTS.iter().any(|(list, _)| *list == name)
}

/// Encodes each of the tasks' environment variables as `DRIGS_STEP_<n>=NAME=VALUE`. The task launcher decodes them just before it
/// runs the user's command, so that variables such as `LD_PRELOAD` do not affect the launcher itself.
pub fn wrap_variables(variables: Variables) -> Variables {
    let wrap =
        |(index, (name, value))| (format!("{PRIVATE_PREFIX}{index}"), format!("{name}={value}"));
    variables.into_iter().enumerate().map(wrap).into_map()
}

/// Runs `command` as a task. Returns only on failure; as in Slurm, the exit code is then the `errno` of the failed `exec`.
pub fn run(command: &[String]) -> Result<(), Failure> {
    let settings = variable(SETTINGS).and_then(|json| serde_json::from_str::<Settings>(&json).ok());
    let Some(settings) = settings.filter(|_| !command.is_empty()) else {
        return Err(Failure::failed(
            "this command is for internal use: `srun` runs it to start each task",
        ));
    };
    settings.umask.iter().for_each(|mask| _ = umask(Mode::from_bits_truncate(*mask as _)));
    enter_dir(&settings)?;
    redirect(&settings)?;
    let mut env = environment(&settings);
    let mut command = command.to_vec();
    let text = |name: &str| env.get(OsStr::new(name))?.to_str().map(str::to_owned);
    let of_node = wrapper::node_variables("srun", &mut command, &text);
    env.extend(of_node.into_iter().map(|(name, value)| (name.into(), value.into())));
    settings.limits.apply("srun");
    let (program, args) = (&command[0], &command[1..]);
    let exec = |program: &str| Command::new(program).args(args).env_clear().envs(&env).exec();
    let mut error = exec(program);
    // Slurm also looks for a command in the working directory.
    if error.kind() == io::ErrorKind::NotFound
        && !program.contains('/')
        && Path::new(program).is_file()
    {
        error = exec(&format!("./{program}"));
    }
    Err(Failure::new(
        error.raw_os_error().unwrap_or(1) as u8,
        format!("execve(): {program}: {error}"),
    ))
}

/// Opens a file for output. Writes always go to its end, because several processes may have the file open.
pub fn open_output(path: &Path, append: bool) -> Result<File, Failure> {
    let failed = |error| {
        Failure::failed(format!("cannot open the output file `{}`: {error}", path.display()))
    };
    let file = OpenOptions::new().append(true).create(true).open(path).map_err(failed)?;
    if !append && file.metadata().is_ok_and(|it| it.is_file()) {
        file.set_len(0).map_err(failed)?;
    }
    Ok(file)
}

fn enter_dir(settings: &Settings) -> Result<(), Failure> {
    let Some(dir) = &settings.dir else { return Ok(()) };
    if let Err(error) = std::env::set_current_dir(dir) {
        let message = format!("cannot enter the directory `{}`: {error}", dir.display());
        if settings.needs_dir {
            return Err(Failure::failed(message));
        }
        warn("srun", &format!("{message}; the task runs in the job's directory"));
    }
    Ok(())
}

fn redirect(settings: &Settings) -> Result<(), Failure> {
    if let Some(path) = &settings.stdin {
        let failed = |error| {
            Failure::failed(format!("cannot open the input file `{}`: {error}", path.display()))
        };
        dup2_stdin(File::open(path).map_err(failed)?).map_err(io::Error::from)?;
    }
    let stdout = settings.stdout.as_ref().map(OutputFile::open).transpose()?;
    let stderr = settings.stderr.as_ref().map(OutputFile::open).transpose()?;
    stdout.map(dup2_stdout).transpose().map_err(io::Error::from)?;
    stderr.map(dup2_stderr).transpose().map_err(io::Error::from)?;
    Ok(())
}

impl OutputFile {
    fn open(&self) -> Result<File, Failure> {
        let Some(name) = self.lock.as_ref().filter(|_| !self.append) else {
            return open_output(&self.path, self.append);
        };
        let path = Path::new(&variable("DRIGS_TMPDIR").unwrap_or_default()).join(name);
        let mut lock = open_output(&path, true)?;
        lock.lock()?;
        let file = open_output(&self.path, lock.metadata()?.len() > 0)?;
        lock.write_all(b"\n")?;
        Ok(file)
    }
}

fn environment(settings: &Settings) -> BTreeMap<OsString, OsString> {
    let is_kept = |name: &str, value: &str| match name.starts_with(PRIVATE_PREFIX) {
        true => name == LOCAL_SOCKET,
        false => !settings.replaces_env || is_node_specific(name, value) || BASIC.contains(&name),
    };
    let mut env = std::env::vars_os()
        .filter(|(name, value)| is_kept(&name.to_string_lossy(), &value.to_string_lossy()))
        .into_map();
    let is_wrapped = |name: &OsString| {
        let index = name.to_str().and_then(|name| name.strip_prefix(PRIVATE_PREFIX));
        index.is_some_and(|index| index.parse::<usize>().is_ok())
    };
    for (_, entry) in std::env::vars_os().filter(|(name, _)| is_wrapped(name)) {
        env.extend(
            entry
                .to_string_lossy()
                .split_once('=')
                .map(|(name, value)| (name.into(), value.into())),
        );
    }
    for (name, default) in node_defaults::current() {
        // The user's `nccl.conf` may have replaced the default on this node.
        let value = variable(&name).unwrap_or(default);
        env.entry(name.into()).or_insert(value.into());
    }
    let text =
        |name: &str| env.get(&OsString::from(name)).map(|it| it.to_string_lossy().into_owned());
    let mut changes = settings.env.clone();
    changes.extend(gpu_variables(&settings.gpus));
    // As in Slurm, only the steps of a batch script have this variable.
    if text("SLURM_JOB_GPUS").is_none() {
        changes.remove("SLURM_JOB_GPUS");
    }
    changes.insert("SLURM_TASK_PID".to_owned(), std::process::id().to_string());
    changes.insert("SLURM_JOB_UID".to_owned(), getuid().as_raw().to_string());
    changes.insert("SLURM_JOB_GID".to_owned(), getgid().as_raw().to_string());
    let own = |name| PathBuf::from(variable(name).unwrap_or_default());
    let path = OsString::from(text("PATH").unwrap_or_else(|| wrapper::DEFAULT_PATH.to_owned()));
    // Most tasks never call Slurm's commands, so a failure to provide them is not fatal.
    let path = wrapper::path_with_commands(&path, &own("DRIGS_TMPDIR"), &own("DRIGS_PROGRAM"))
        .unwrap_or(path);
    changes.insert("PATH".to_owned(), path.to_string_lossy().into_owned());
    // The directories that these variables name on the machine of `srun` may be missing on this node.
    if let Ok(dir) = std::env::current_dir()
        && text("PWD").is_none_or(|named| fs::canonicalize(named).ok().as_ref() != Some(&dir))
    {
        changes.insert("PWD".to_owned(), dir.to_string_lossy().into_owned());
    }
    env.extend(changes.into_iter().map(|(name, value)| (name.into(), value.into())));
    env
}

/// Returns the variables that limit a task to the job's GPUs at `positions`.
fn gpu_variables(positions: &[u32]) -> Variables {
    let select = |list: &str| {
        let all: Vec<&str> = list.split(',').collect();
        positions
            .iter()
            .filter_map(|position| all.get(*position as usize).copied())
            .collect::<Vec<_>>()
            .join(",")
    };
    let mut env = Variables::new();
    for (name, none) in GPU_LISTS {
        let own = variable(name).map(|list| select(&list)).filter(|list| !list.is_empty());
        env.insert(name.to_owned(), own.unwrap_or_else(|| none.to_owned()));
    }
    let count = variable(GPU_LISTS[0].0).map_or(0, |all| all.split_terminator(',').count());
    if count > 0 {
        let all = wrapper::gpu_indices(count as u32);
        env.extend((!positions.is_empty()).then(|| ("SLURM_STEP_GPUS".to_owned(), select(&all))));
        env.insert("SLURM_JOB_GPUS".to_owned(), all);
    }
    env
}
