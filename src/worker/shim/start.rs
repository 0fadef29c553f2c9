//! Forks and executes a job's process, with the command, environment and user from its [`Launch`] settings.

mod child;
mod error;
mod program;

use std::{
    fs::File,
    io::{self, PipeReader, Read},
    os::fd::{AsFd, BorrowedFd},
    time::Duration,
};

use rustix::process::{Pid, WaitOptions, getpid, setpgid, waitpid};

pub use self::child::{Stdio, die_with_parent, set_limits};
pub use self::error::StartError;
use self::{child::Child, program::Program};
use super::{gate::Waiter, script::Script};
use crate::data::attempt_dir::Launch;
use crate::data::settings::checkpoints::Checkpoints;
use crate::system::account::switch_user;
use crate::system::cgroup::{CgroupHandle, Group};
use crate::system::private_proc;
use crate::system::process::Process;
use crate::system::sys::{self, Fork, SingleThreaded};
use drigs_client::api::exec::EXEC_FAILED;
use drigs_client::telemetry::print_stderr;

/// The `oom_score_adj` of a process that may exceed its job's memory request. The OOM killer should choose it before its shim.
pub const JOB_OOM_SCORE: i16 = 500;
/// Maximum wait for the job's `exec`, which a hung file system can delay. After that, the shim supervises the process without
/// knowing whether `exec` succeeded.
const START_TIMEOUT: Duration = Duration::from_secs(10);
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
    if launch.scratch.private_proc {
        private_proc::show(shim.as_raw_nonzero().get());
    }
    let cgroups: io::Result<Vec<_>> = launch.groups.iter().map(Group::open).collect();
    let cgroups = cgroups.map_err(StartError::group)?;
    let is_in_setup = launch.instance().is_some()
        || launch.setup.as_ref().is_some_and(|setup| setup.is_pending());
    let (forked, is_inside) = fork(proof, &cgroups);
    match forked? {
        Fork::Child => {
            let outside =
                cgroups.iter().filter(|cgroup| !is_inside || cgroup.directory().is_none());
            Child::new(launch, stdio, waiter, report, notices).run(proof, shim, outside, pre_exec)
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
        let pid = pid.as_raw_nonzero().get();
        // A private `/proc` hides the children of the SSH server from it until they execute a program. A second look at the child
        // would race with that, so this process's own entry shows whether `/proc` can be read.
        let hidden = || Process::current().map(|_| Process { pid, start: 0 });
        let process = Process::with_pid(pid).map_or_else(hidden, Ok)?;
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

/// Reaps a child that is about to exit, so that the shim leaves no zombie behind.
fn reap(child: Pid) {
    let _ = waitpid(Some(child), WaitOptions::empty());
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
