//! Forks and executes a job's process, with the command, environment and user from its [`Launch`] settings.

use std::{
    ffi::CString,
    fs::File,
    io::{self, ErrorKind, PipeReader, PipeWriter, Read, Write},
    os::fd::{AsFd, BorrowedFd},
    path::Path,
    time::Duration,
};

use rustix::{
    fs::Mode,
    io::Errno,
    process::{
        Pid, Resource, Rlimit, Signal, WaitOptions, chdir, getpid, getppid, getrlimit,
        ioctl_tiocsctty, set_parent_process_death_signal, setpgid, setrlimit, setsid, umask,
        waitpid,
    },
};
use serde::{Deserialize, Serialize};

use super::apptainer::{self, Invocation};
use super::setup::{SetupError, datasets, helper::Helper, images, shell, volumes};
use super::{activate::activate_with_shell, gate::Waiter, script::Script};
use crate::data::attempt_dir::{Ended, Exit, Launch, create_owned_dir};
use crate::data::settings::apptainer::Image;
use crate::data::settings::checkpoints::{self, Checkpoints};
use crate::system::account::switch_user;
use crate::system::cgroup::{CgroupHandle, Group};
use crate::system::clock::wall_clock;
use crate::system::env::SHELL_PATH;
use crate::system::process::Process;
use crate::system::sys::{self, Fork, SingleThreaded, error_text};
use drigs_client::api::exec::{EXEC_FAILED, ExitStatus};
use drigs_client::telemetry::print_stderr;
use drigs_core::model::{Job, submit_context::SCRIPT};

/// Maximum wait for the job's `exec`, which a hung file system can delay. After that, the shim supervises the process without
/// knowing whether `exec` succeeded.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Target for a job's open-file soft limit. A higher limit slows down programs that iterate over all descriptors.
const MAX_OPEN_FILES: u64 = 65_536;
/// Maximum wait for deleting the temporary files from which a job's submitted script was run.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The job's main process.
#[derive(Debug)]
pub struct Main {
    pub process: Process,
    /// Pipe on which the forked child reports why it could not start the job. A successful `exec` closes the pipe.
    error_pipe: PipeReader,
    /// Pipe on which the forked child writes its setup notices, before `exec`.
    notice_pipe: Option<PipeReader>,
    /// Whether the process may still be in the job's [setup](crate::shim::setup).
    is_in_setup: bool,
}

/// The standard streams of a new process.
pub struct Stdio<'a> {
    /// stdin, stdout and stderr.
    pub streams: [BorrowedFd<'a>; 3],
    /// Whether stdin is a pseudo-terminal, which becomes the process's controlling terminal.
    pub is_terminal: bool,
    /// Whether to print warnings about the job's setup, such as a missing venv.
    pub shows_notices: bool,
}

/// A user-facing explanation of why a job could not start.
#[derive(Debug, Serialize, Deserialize)]
pub struct StartError {
    message: String,
    errno: Option<i32>,
    fault: Fault,
    cuda_code: Option<Box<drigs_core::model::CudaCode>>,
}

/// What caused a [`StartError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Fault {
    Worker,
    /// The job's settings do not fit this worker.
    Settings,
    /// The job's files fail on every worker.
    Project,
}

/// What the part of the setup with the worker's rights leaves to the rest.
#[derive(Default)]
struct Provided {
    /// The image of the job's Apptainer container.
    image: Option<Image>,
    helper: Option<Helper>,
}

/// A step in starting the job's process, used to report where the start failed.
#[derive(Clone, Copy, Debug)]
enum Step {
    Prepare,
    WorkingDir,
    Script,
    Exec,
    Setup,
    Cgroup,
    User,
}

/// Starts the job with stdout and stderr redirected to `output`. The child calls `pre_exec` after switching to the job's user.
pub fn start(
    proof: &SingleThreaded,
    launch: &Launch,
    output: &File,
    pre_exec: impl FnOnce(),
) -> Result<Main, StartError> {
    let dev_null = File::open("/dev/null")?;
    let streams = [dev_null.as_fd(), output.as_fd(), output.as_fd()];
    start_with(proof, launch, &Stdio { streams, is_terminal: false, shows_notices: true }, pre_exec)
}

/// Starts a process like [`start`], but with the given stdin, stdout and stderr.
pub fn start_with(
    proof: &SingleThreaded,
    launch: &Launch,
    stdio: &Stdio<'_>,
    pre_exec: impl FnOnce(),
) -> Result<Main, StartError> {
    start_gated(proof, launch, stdio, None, pre_exec)
}

/// Like [`start_with`]. With a `waiter`, the process waits for its gate after the setup.
pub(super) fn start_gated(
    proof: &SingleThreaded,
    launch: &Launch,
    stdio: &Stdio<'_>,
    waiter: Option<&Waiter>,
    pre_exec: impl FnOnce(),
) -> Result<Main, StartError> {
    // Reject an invalid command before forking.
    Program::new(launch)?;
    let (error_pipe, report) = io::pipe()?;
    let (notice_pipe, notices) = io::pipe()?;
    let shim = getpid();
    let cgroups: io::Result<Vec<_>> = launch.groups.iter().map(Group::open).collect();
    let cgroups = cgroups.map_err(StartError::group)?;
    let is_in_setup = launch.instance().is_some()
        || launch.setup.as_ref().is_some_and(|setup| setup.is_pending());
    let (forked, is_inside) = fork(proof, &cgroups);
    match forked? {
        Fork::Child => {
            let keep = [report.as_fd(), notices.as_fd()].into_iter().chain(waiter.map(AsFd::as_fd));
            let prepared = cgroups
                .iter()
                .filter(|cgroup| !is_inside || cgroup.directory().is_none())
                .try_for_each(|cgroup| cgroup.enter().map_err(|error| (Step::Cgroup, error)))
                .and_then(|()| prepare(launch, stdio).map_err(|it| (Step::Prepare, it)))
                .and_then(|()| begin_setup(proof, launch, shim, &Vec::from_iter(keep)))
                .and_then(|provided| {
                    switch_user(launch.account.as_ref()).map_err(|error| (Step::User, error))?;
                    die_with_parent(shim).map(|()| provided).map_err(|error| (Step::Prepare, error))
                });
            if prepared.is_ok() {
                pre_exec();
            }
            become_job(launch, stdio, prepared, waiter, report, notices)
        }
        Fork::Parent(pid) => {
            drop((report, notices));
            let mut main =
                Main { notice_pipe: Some(notice_pipe), is_in_setup, ..Main::new(pid, error_pipe)? };
            if !is_in_setup
                && sys::wait_readable(main.error_pipe.as_fd(), START_TIMEOUT).unwrap_or(true)
            {
                main.check_start().inspect_err(|_| reap(pid))?;
            }
            Ok(main)
        }
    }
}

/// Forks a helper process that runs the closure `main` and exits with the code that it returns. The helper keeps the privileges of
/// the job's supervisor (shim). It has its own process group, and is killed if the supervisor dies.
pub fn fork_helper(
    proof: &SingleThreaded,
    main: impl FnOnce() -> io::Result<u8>,
) -> Result<Main, StartError> {
    let (error_pipe, _) = io::pipe()?;
    let shim = getpid();
    match proof.fork()? {
        Fork::Child => {
            let result = die_with_parent(shim).and_then(|()| main());
            let result = result.inspect_err(|error| print_stderr(format_args!("drigs: {error}")));
            sys::exit_now(result.unwrap_or(EXEC_FAILED).into())
        }
        Fork::Parent(pid) => {
            // This fails only if the child has already exited.
            let _ = setpgid(Some(pid), Some(pid));
            Ok(Main::new(pid, error_pipe)?)
        }
    }
}

/// Creates the job's checkpoint directory, unless that is inside a Docker container. Call it as the job's user.
pub fn make_checkpoint_dir(launch: &Launch) {
    launch
        .checkpoints
        .iter()
        .filter(|_| launch.container.is_none())
        .for_each(Checkpoints::make_dir);
}

/// Forks the child directly into the job's v2 cgroup if possible, and otherwise forks normally, as on older kernels. The returned
/// flag says whether the child is already in the cgroup.
fn fork(proof: &SingleThreaded, cgroups: &[CgroupHandle]) -> (io::Result<Fork>, bool) {
    match cgroups.iter().find_map(CgroupHandle::directory).map(|group| proof.fork_into(group)) {
        Some(Ok(forked)) => (Ok(forked), true),
        Some(Err(_)) | None => (proof.fork(), false),
    }
}

impl Main {
    fn new(pid: Pid, error_pipe: PipeReader) -> io::Result<Main> {
        let process = Process::with_pid(pid.as_raw_nonzero().get())
            .ok_or_else(|| io::Error::other("cannot read /proc"))?;
        Ok(Main { process, error_pipe, notice_pipe: None, is_in_setup: false })
    }

    /// While the process is in the job's setup, returns a descriptor that becomes readable at its end.
    pub fn setup_end(&self) -> Option<BorrowedFd<'_>> {
        self.is_in_setup.then(|| self.error_pipe.as_fd())
    }

    /// Notices the end of the job's setup. Does not block.
    pub fn check_setup(&mut self) {
        let is_open = |pipe| !sys::wait_readable(pipe, Duration::ZERO).unwrap_or(true);
        self.is_in_setup = self.setup_end().is_some_and(is_open);
    }

    /// Returns how the process's setup differs from the submission, once, as soon as the setup is done. Does not block.
    pub fn take_warning(&mut self) -> Option<String> {
        let is_ready =
            |it: &mut PipeReader| sys::wait_readable(it.as_fd(), Duration::ZERO).unwrap_or(false);
        let mut pipe = self.notice_pipe.take_if(is_ready)?;
        let mut text = [0; libc::PIPE_BUF];
        let length = pipe.read(&mut text).ok().filter(|length| *length > 0)?;
        Some(String::from_utf8_lossy(&text[..length]).into_owned())
    }

    /// Blocks until `exec` has succeeded or the start has failed.
    pub fn check_start(&mut self) -> Result<(), StartError> {
        let mut report = Vec::new();
        let _ = self.error_pipe.read_to_end(&mut report);
        serde_json::from_slice(&report).map_or(Ok(()), Err)
    }
}

impl StartError {
    /// Converts this failure to start into the attempt's final result, with the current time as its end time.
    pub fn into_exit(self) -> Exit {
        Exit::at_once(self.into_ended(), wall_clock())
    }

    pub fn into_ended(self) -> Ended {
        let StartError { message, errno, fault, cuda_code } = self;
        match fault {
            Fault::Worker => Ended::WorkerFailed { message },
            Fault::Settings | Fault::Project => {
                Ended::StartFailed { message, errno, is_final: fault == Fault::Project, cuda_code }
            }
        }
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    pub fn group(error: io::Error) -> Self {
        StartError::of_worker("set up the job's cgroup", &error)
    }

    pub fn secrets(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::InvalidInput => StartError::new(error.to_string()),
            _ => error.into(),
        }
    }

    pub fn runtime_dir(error: io::Error) -> Self {
        StartError::of_worker("create the job's temporary directory", &error)
    }

    pub fn lease_expired() -> Self {
        let message = "the worker lost contact with the controllers before the job could start";
        StartError { fault: Fault::Worker, ..StartError::new(message) }
    }

    /// Returns a failure that the job's own settings caused.
    pub fn new(message: impl Into<String>) -> Self {
        StartError { message: message.into(), errno: None, fault: Fault::Settings, cuda_code: None }
    }

    fn of_worker(action: &str, error: &io::Error) -> Self {
        let message = format!("cannot {action}: {}", error_text(error));
        StartError { message, errno: error.raw_os_error(), fault: Fault::Worker, cuda_code: None }
    }

    fn failed(step: Step, error: &io::Error, launch: &Launch) -> Self {
        let (command, dir, cause) = (&launch.argv[0], &launch.working_dir, error_text(error));
        let message = match step {
            Step::WorkingDir => format!("cannot enter the working directory `{dir}`: {cause}"),
            Step::Script => {
                format!("cannot write the script to a temporary directory: {cause}; check TMPDIR")
            }
            Step::Exec => explain_exec(command, error),
            Step::Setup => error.to_string(),
            Step::Cgroup => format!("cannot move `{command}` into its cgroup: {cause}"),
            Step::User => {
                let name = launch.account.as_ref().map_or("", |account| &account.name);
                format!("cannot run `{command}` as {name}: {cause}")
            }
            Step::Prepare => format!("cannot prepare a process for `{command}`: {cause}"),
        };
        let is_workers_step = match step {
            Step::Prepare | Step::Cgroup | Step::User => true,
            // The worker created the directory of submitted files.
            Step::WorkingDir => launch.runs_in_its_files(),
            Step::Script | Step::Exec | Step::Setup => false,
        };
        let errno = error.raw_os_error();
        let setup: Option<&SetupError> = error.get_ref().and_then(|it| it.downcast_ref());
        let fault = match setup {
            Some(SetupError { is_final: true, .. }) => Fault::Project,
            _ if is_workers_step || errno.is_some_and(is_machine_error) => Fault::Worker,
            _ => Fault::Settings,
        };
        StartError { message, errno, fault, cuda_code: setup.and_then(|it| it.cuda_code.clone()) }
    }
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
        StartError::of_worker("start a process", &error)
    }
}

/// Converts a failure to start a command to an exit status. As in a shell, 127 means that the program was not found, and 126 that
/// it cannot be run.
impl From<StartError> for ExitStatus {
    fn from(error: StartError) -> Self {
        let code = match error.errno {
            _ if error.fault == Fault::Worker => EXEC_FAILED,
            Some(libc::ENOENT) => 127,
            _ => 126,
        };
        ExitStatus { code, message: error.message }
    }
}

/// Whether `errno` indicates resource exhaustion or a disk failure, as opposed to a problem with the command.
fn is_machine_error(errno: i32) -> bool {
    [libc::EIO, libc::EAGAIN, libc::ENOMEM, libc::ENFILE, libc::EMFILE].contains(&errno)
}

fn explain_exec(command: &str, error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::NotFound if command.contains('/') && Path::new(command).exists() => format!(
            "cannot run `{command}`: the interpreter in its first line, or its loader, was not found"
        ),
        ErrorKind::NotFound if command.contains('/') => format!("`{command}` was not found"),
        // The job's readers see this message, so it quotes no variable.
        ErrorKind::NotFound => {
            format!(
                "command `{command}` was not found in the job's PATH; install it, or give its full path"
            )
        }
        ErrorKind::PermissionDenied => {
            format!("cannot run `{command}`: permission denied (is it executable?)")
        }
        _ if error.raw_os_error() == Some(libc::ENOEXEC) => format!(
            "cannot run `{command}`: neither a program for this machine nor a script that begins with `#!`"
        ),
        ErrorKind::ArgumentListTooLong => {
            format!("cannot run `{command}`: arguments and environment are too long")
        }
        _ => format!("cannot run `{command}`: {}", error_text(error)),
    }
}

/// Returns a warning that the worker cannot enter the directory from which the job was submitted, and where the job runs instead.
fn explain_dir(denied: Errno, launch: &Launch) -> String {
    let preferred = launch.preferred_dir.as_deref().unwrap_or_default();
    let why = error_text(&denied.into());
    let dir = &launch.working_dir;
    format!(
        "this worker cannot enter `{preferred}`, where the job was submitted ({why}), so it runs in `{dir}`: \
         use `--files .` to upload a copy, or `--chdir DIR` to choose another directory"
    )
}

/// A job's command and environment, converted to the arguments of `execve`.
struct Program {
    /// The paths to try for the command, in the order of the job's `PATH`.
    candidates: Vec<CString>,
    argv: Vec<CString>,
    env: Vec<CString>,
}

impl Program {
    fn new(launch: &Launch) -> Result<Program, StartError> {
        let command = launch.argv.first().filter(|command| !command.is_empty());
        let command = command.ok_or_else(|| StartError::new("the command is empty"))?;
        let candidates = if command.contains('/') {
            vec![c_string("the command", command)?]
        } else {
            let paths = search_path(launch).split(':').map(|dir| Path::new(dir).join(command));
            let paths = paths.map(|path| c_string("the command", &path.to_string_lossy()));
            paths.collect::<Result<_, _>>()?
        };
        let argv = launch.argv.iter().map(|word| c_string("an argument", word));
        let argv = argv.collect::<Result<_, _>>()?;
        let env = launch.env.iter().map(|(name, value)| c_string(name, &format!("{name}={value}")));
        Ok(Program { candidates, argv, env: env.collect::<Result<_, _>>()? })
    }

    /// Executes the command, trying each directory of `PATH` like `execvp`. Returns only on failure. If a file was found but none
    /// could be executed, reports "permission denied" instead of "not found".
    fn exec(&self) -> io::Error {
        let mut denied = None;
        let mut last = io::Error::from_raw_os_error(libc::ENOENT);
        for candidate in &self.candidates {
            last = sys::exec(candidate, &self.argv, &self.env);
            match last.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory => {}
                ErrorKind::PermissionDenied => denied = Some(last.raw_os_error()),
                _ => return last,
            }
        }
        denied.flatten().map_or(last, io::Error::from_raw_os_error)
    }
}

fn search_path(launch: &Launch) -> &str {
    launch.env.get("PATH").map_or(SHELL_PATH, String::as_str)
}

fn c_string(what: &str, text: &str) -> Result<CString, StartError> {
    CString::new(text).map_err(|_| StartError::new(format!("{what} contains a NUL character")))
}

/// Reaps a child that is about to exit, so that the shim leaves no zombie behind.
fn reap(child: Pid) {
    let _ = waitpid(Some(child), WaitOptions::empty());
}

/// Does the part of the job's [setup](crate::shim::setup) that needs the worker's rights. `keep` are the descriptors that the forked
/// child still uses.
fn begin_setup(
    proof: &SingleThreaded,
    launch: &Launch,
    shim: Pid,
    keep: &[BorrowedFd<'_>],
) -> Result<Provided, StepError> {
    if let Some(dirs) = launch.dirs.as_ref().filter(|_| launch.container.is_some()) {
        volumes::check(proof, dirs).map_err(setup_error)?;
    }
    let has_setup = launch.setup.is_some() || launch.instance().is_some();
    let Some(dirs) = launch.dirs.as_ref().filter(|_| has_setup) else {
        return Ok(Provided::default());
    };
    // `exec` may be hours away, so do now what it would do. Nothing in this process is dropped afterwards.
    sys::close_from_all_but(3, keep);
    let renamed = rustix::thread::set_name(c"drigs-setup").map_err(io::Error::from);
    renamed.and_then(|()| die_with_parent(shim)).map_err(|error| (Step::Prepare, error))?;
    let account = dirs.account.as_ref();
    let helper = Helper::start(proof, launch).map_err(|error| (Step::Prepare, error))?;
    let datasets = launch.setup.as_ref().map_or(&[][..], |setup| &setup.datasets);
    datasets::provide(proof, datasets, account, launch.is_contained()).map_err(setup_error)?;
    let Some((settings, instance)) = launch.instance() else {
        return Ok(Provided { image: None, helper });
    };
    create_owned_dir(&settings.scratch, account).map_err(|error| (Step::Prepare, error))?;
    let image =
        images::provide(proof, launch, settings, &instance.container).map_err(setup_error)?;
    apptainer::check_host(&instance.container).map_err(setup_error)?;
    Ok(Provided { image: Some(image), helper })
}

fn setup_error(error: impl Into<SetupError>) -> StepError {
    (Step::Setup, io::Error::other(error.into()))
}

/// Executes the job in the forked child. On failure, writes the error to `report` and exits.
fn become_job(
    launch: &Launch,
    stdio: &Stdio<'_>,
    prepared: Result<Provided, StepError>,
    waiter: Option<&Waiter>,
    mut report: PipeWriter,
    mut notice_pipe: PipeWriter,
) -> ! {
    let mut notices = Vec::new();
    // The output of a job that needs none of these paths must not change.
    let mut left_out = None;
    let mut resolved = prepared.and_then(|it| resolve(launch, it, &mut notices, &mut left_out));
    let is_session = stdio.is_terminal || !stdio.shows_notices;
    resolved.iter_mut().filter(|_| is_session).for_each(shell::wrap);
    // The text fits into `PIPE_BUF` bytes, so the write is atomic and does not block.
    let warning = [&notices, left_out.as_slice()].concat().join("; ");
    let warning = String::from_iter(warning.chars().take(Job::MAX_WARNING_CHARS));
    let _ = notice_pipe.write_all(warning.as_bytes());
    if let Some((waiter, resolved)) = waiter.zip(resolved.as_ref().ok()) {
        super::setup::pull_docker_image(resolved);
        waiter.wait();
    }
    let mut error = match resolved {
        Ok(resolved) if stdio.shows_notices => exec_with_notices(&resolved, &notices),
        Ok(resolved) => exec_with_notices(&resolved, &[]),
        Err((step, error)) => StartError::failed(step, &error, launch),
    };
    // The output of a failed start is discarded, so the notices become part of the reason.
    notices.insert(0, error.message);
    notices.extend(left_out);
    error.message = notices.join("; ");
    let _ = report.write_all(&serde_json::to_vec(&error).unwrap_or_default());
    sys::exit_now(127)
}

/// Does the setup that must run as the job's user, and returns the job's final command and environment. Enters the working
/// directory, finds the checkpoint to restore, activates or builds its environment, writes a submitted script to a file, and
/// puts Apptainer in front of the command. `left_out` gets the warning about paths of the submitter's shell.
fn resolve(
    launch: &Launch,
    Provided { image, helper }: Provided,
    notices: &mut Vec<String>,
    left_out: &mut Option<String>,
) -> Result<Launch, StepError> {
    let mut resolved = launch.clone();
    let dir = enter_dir(launch, notices).map_err(|error| (Step::WorkingDir, error))?;
    resolved.env.entry("PWD".to_owned()).or_insert_with(|| dir.to_owned());
    let restored = resolved.env.remove(checkpoints::NOTICES).unwrap_or_default();
    notices.extend(restored.lines().map(str::to_owned));
    resolved.env.extend(launch.checkpoints.iter().flat_map(|it| it.restore_with_notices(notices)));
    let (activation, warning) = activate_with_shell(&mut resolved.env);
    notices.extend(activation);
    *left_out = warning;
    crate::system::nccl::apply_user_file(&mut resolved.env);
    if let Some(setup) = &launch.setup {
        setup.build(&mut resolved, helper).map_err(setup_error)?;
    }
    resolved.env.remove(SCRIPT);
    if let Some(script) = Script::of(launch) {
        notices.extend(script.install(&mut resolved).map_err(|error| (Step::Script, error))?);
    }
    if let Some(((settings, instance), image)) = launch.instance().zip(image) {
        let invocation =
            Invocation::new(launch, settings, instance, &image).map_err(setup_error)?;
        notices.extend(apptainer::step::enter(invocation, &mut resolved).map_err(setup_error)?);
    }
    Ok(resolved)
}

/// Enters the directory from which the job was submitted, if that is set and accessible. Otherwise enters the job's configured
/// working directory, by default the user's home. Returns the directory entered.
fn enter_dir<'a>(launch: &'a Launch, notices: &mut Vec<String>) -> io::Result<&'a str> {
    let denied = match launch.preferred_dir.as_deref().map(|dir| (dir, chdir(dir))) {
        Some((dir, Ok(()))) => return Ok(dir),
        Some((_, Err(errno))) => Some(errno),
        None => None,
    };
    chdir(&launch.working_dir)?;
    notices.extend(denied.map(|errno| explain_dir(errno, launch)));
    Ok(&launch.working_dir)
}

/// Prints setup warnings to the job's stderr, then replaces this process with the job's command. Returns only on failure.
fn exec_with_notices(launch: &Launch, notices: &[String]) -> StartError {
    // Only the first rank on a worker prints the notices.
    if launch.ranks.is_empty() || launch.env.get("LOCAL_RANK").is_none_or(|rank| rank == "0") {
        for notice in notices {
            let _ = io::stderr().write_all(format!("drigs: {notice}\n").as_bytes());
        }
    }
    match Program::new(launch) {
        Ok(program) => StartError::failed(Step::Exec, &program.exec(), launch),
        Err(error) => error,
    }
}

/// Deletes the temporary files that the worker created for the job.
pub fn remove_temporary_files(proof: &SingleThreaded, launch: &Launch) {
    remove_script_copies(proof, launch);
    if let Some(Err(error)) = launch.steps.as_ref().map(|steps| steps.dir.remove()) {
        let attempt = launch.attempt;
        print_stderr(format_args!("cannot remove the temporary directory of {attempt}: {error}"));
    }
}

/// Deletes the temporary files from which the job's submitted script was run. A child process does so as the job's user, so that
/// the shim neither follows the user's links as root nor hangs on a network file system.
fn remove_script_copies(proof: &SingleThreaded, launch: &Launch) {
    let Some(script) = Script::of(launch) else { return };
    let Ok((exited, held_by_child)) = io::pipe() else { return };
    match proof.fork() {
        Ok(Fork::Child) => {
            if switch_user(launch.account.as_ref()).is_ok() {
                script.remove_copies();
            }
            sys::exit_now(0)
        }
        Ok(Fork::Parent(child)) => {
            drop(held_by_child);
            if sys::wait_readable(exited.as_fd(), CLEANUP_TIMEOUT).unwrap_or(false) {
                reap(child);
            }
        }
        Err(_) => {}
    }
}

/// The `oom_score_adj` of a process that may exceed its job's memory request. The OOM killer should choose it before its shim.
pub const JOB_OOM_SCORE: i16 = 500;

/// Returns the `oom_score_adj` with which a job starts. The agent changes it as the job grows. Killing a Docker client frees nothing.
fn oom_score(launch: &Launch) -> i16 {
    if launch.container.is_some() {
        0
    } else {
        crate::system::memory::first_score(launch.held.memory)
    }
}

/// A failed setup step in the forked child, and its error.
type StepError = (Step, io::Error);

fn prepare(launch: &Launch, stdio: &Stdio<'_>) -> io::Result<()> {
    if stdio.is_terminal {
        setsid()?;
        ioctl_tiocsctty(stdio.streams[0])?;
    } else {
        setpgid(None, None)?;
    }
    sys::set_oom_score(oom_score(launch));
    set_limits();
    for (number, stream) in (0..).zip(stdio.streams) {
        sys::duplicate_onto(stream, number)?;
    }
    umask(Mode::from_bits_truncate(launch.umask));
    sys::unblock_signals();
    Ok(())
}

/// Makes the kernel kill this process if `parent` dies. The signal is tied to the parent *thread*, and shims and watchdogs have only
/// one. Changing the uid clears the setting, so call this function last.
pub fn die_with_parent(parent: Pid) -> io::Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    match getppid() == Some(parent) {
        true => Ok(()),
        false => Err(io::Error::other("the job's supervising process died while starting it")),
    }
}

/// Raises the limits on open files (for data loaders) and locked memory (for pinned GPU buffers). Disables core dumps, which are
/// as large as the job's memory and rarely used.
pub fn set_limits() {
    let files = getrlimit(Resource::Nofile);
    let cap = |cap: Option<u64>| cap.unwrap_or(MAX_OPEN_FILES).min(MAX_OPEN_FILES);
    let wanted = files.current.map(|now| now.max(cap(files.maximum)));
    // If a limit cannot be raised, the job keeps the current one.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: wanted, ..files });
    let unlimited = Rlimit { current: None, maximum: None };
    if setrlimit(Resource::Memlock, unlimited).is_err() {
        let memlock = getrlimit(Resource::Memlock);
        let _ = setrlimit(Resource::Memlock, Rlimit { current: memlock.maximum, ..memlock });
    }
    let core = getrlimit(Resource::Core);
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), ..core });
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::*;

    fn reported(step: Step, errno: i32) -> StartError {
        reported_in("/data", step, errno)
    }

    fn reported_in(working_dir: &str, step: Step, errno: i32) -> StartError {
        let launch: Launch = serde_json::from_value(serde_json::json!({
            "attempt": "1.0.1", "nonce": "n", "argv": ["train"], "env": {}, "working_dir": working_dir, "umask": 18,
            "time_limit": null, "lost_after": null, "stop_signal": 15, "grace": 1, "lost_grace": 1,
            "log_limit": 1, "held": {"epoch": 1, "cpus": 1, "memory": 1},
        }))
        .unwrap();
        StartError::failed(step, &io::Error::from_raw_os_error(errno), &launch)
    }

    fn check(error: StartError, expected: Expect) {
        expected.assert_eq(&format!("{:?}", error.into_ended()));
    }

    #[test]
    fn machine_errors_are_worker_failures() {
        let error = io::Error::from_raw_os_error(libc::EAGAIN);
        check(
            error.into(),
            expect![[
                r#"WorkerFailed { message: "cannot start a process: resource temporarily unavailable" }"#
            ]],
        );
        check(
            reported(Step::Prepare, libc::EPERM),
            expect![[
                r#"WorkerFailed { message: "cannot prepare a process for `train`: operation not permitted" }"#
            ]],
        );
        check(
            reported(Step::Exec, libc::EIO),
            expect![[r#"WorkerFailed { message: "cannot run `train`: input/output error" }"#]],
        );
        check(
            reported(Step::Exec, libc::ENOENT),
            expect![[
                r#"StartFailed { message: "command `train` was not found in the job's PATH; install it, or give its full path", errno: Some(2), is_final: false, cuda_code: None }"#
            ]],
        );
        check(
            reported(Step::WorkingDir, libc::EACCES),
            expect![[
                r#"StartFailed { message: "cannot enter the working directory `/data`: permission denied", errno: Some(13), is_final: false, cuda_code: None }"#
            ]],
        );
        check(
            reported_in("/root/attempts/1.0.1/files", Step::WorkingDir, libc::EACCES),
            expect![[
                r#"WorkerFailed { message: "cannot enter the working directory `/root/attempts/1.0.1/files`: permission denied" }"#
            ]],
        );
    }
}
