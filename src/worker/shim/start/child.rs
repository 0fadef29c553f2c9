//! What the forked child does between `fork` and `exec`.

use std::{
    io::{self, PipeWriter, Write},
    os::fd::{AsFd, AsRawFd as _, BorrowedFd},
};

use rustix::{
    fs::Mode,
    process::{
        Pid, Resource, Rlimit, Signal, chdir, getppid, getrlimit, ioctl_tiocsctty,
        set_parent_process_death_signal, setpgid, setrlimit, setsid, umask,
    },
};

use super::error::{StartError, Step};
use super::program::Program;
use crate::data::attempt_dir::{Launch, create_owned_dir};
use crate::data::settings::{apptainer::Image, checkpoints};
use crate::shim::apptainer::{self, Invocation};
use crate::shim::setup::{
    self, SetupError, dataset_check::Check, datasets, helper::Helper, images, shell, volumes,
};
use crate::shim::{activate::activate, gate::Waiter, script::Script};
use crate::system::account::switch_user;
use crate::system::cgroup::CgroupHandle;
use crate::system::sys::{self, SingleThreaded};
use drigs_core::model::{Job, submit_context::SCRIPT};

/// Target for a job's open-file soft limit. A higher limit slows down programs that iterate over all descriptors.
const MAX_OPEN_FILES: u64 = 65_536;

/// The standard streams of a new process.
pub struct Stdio<'a> {
    /// stdin, stdout and stderr.
    pub streams: [BorrowedFd<'a>; 3],
    /// Whether stdin is a pseudo-terminal, which becomes the process's controlling terminal.
    pub is_terminal: bool,
    /// Whether to print warnings about the job's setup, such as a missing venv.
    pub shows_notices: bool,
}

/// The forked process that becomes the job.
pub struct Child<'a> {
    launch: &'a Launch,
    stdio: &'a Stdio<'a>,
    waiter: Option<&'a Waiter>,
    /// Takes the reason why the job could not start.
    error_pipe: PipeWriter,
    notice_pipe: PipeWriter,
    /// How the job's setup differs from the submission.
    notices: Vec<String>,
    /// See [`checkpoints::SOURCE`].
    source: Option<String>,
}

/// What the part of the setup with the worker's rights leaves to the rest.
#[derive(Default)]
struct Provided {
    /// The image of the job's Apptainer container.
    image: Option<Image>,
    helper: Option<Helper>,
}

/// A failed setup step in the forked child, and its error.
type StepError = (Step, io::Error);

impl<'a> Child<'a> {
    pub fn new(
        launch: &'a Launch,
        stdio: &'a Stdio<'a>,
        waiter: Option<&'a Waiter>,
        error_pipe: PipeWriter,
        notice_pipe: PipeWriter,
    ) -> Self {
        Child { launch, stdio, waiter, error_pipe, notice_pipe, notices: Vec::new(), source: None }
    }

    /// Enters the `cgroups`, switches to the job's user, calls `pre_exec` and executes the job. On failure, reports the error to the
    /// parent `shim` and exits.
    pub fn run<'g>(
        self,
        proof: &SingleThreaded,
        shim: Pid,
        mut cgroups: impl Iterator<Item = &'g CgroupHandle>,
        pre_exec: impl FnOnce(),
    ) -> ! {
        let Child { launch, stdio, waiter, .. } = self;
        let pipes = [self.error_pipe.as_fd(), self.notice_pipe.as_fd()];
        let keep =
            pipes.into_iter().chain(waiter.map(AsFd::as_fd)).chain(diverted_stdout(launch, stdio));
        let prepared = cgroups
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
        self.become_job(prepared)
    }

    fn become_job(mut self, prepared: Result<Provided, StepError>) -> ! {
        let Child { launch, stdio, waiter, .. } = self;
        let mut resolved = prepared.and_then(|it| self.resolve(it));
        let is_session = stdio.is_terminal || !stdio.shows_notices;
        resolved.iter_mut().filter(|_| is_session).for_each(shell::wrap);
        // The text fits into `PIPE_BUF` bytes, so the write is atomic and does not block.
        let warning = self.notices.join("; ");
        let warning = String::from_iter(warning.chars().take(Job::MAX_WARNING_CHARS));
        let _ = self.notice_pipe.write_all(warning.as_bytes());
        self.notices.extend(self.source.take().filter(|_| resolved.is_ok()));
        if let Some((waiter, resolved)) = waiter.zip(resolved.as_ref().ok()) {
            setup::pull_docker_image(resolved);
            waiter.wait();
        }
        diverted_stdout(launch, stdio).into_iter().for_each(|it| _ = sys::duplicate_onto(it, 1));
        let error = match resolved {
            Ok(resolved) if stdio.shows_notices => exec_with_notices(&resolved, &self.notices),
            Ok(resolved) => exec_with_notices(&resolved, &[]),
            Err((step, error)) => StartError::failed(step, &error, launch),
        };
        // The output of a failed start is discarded, so the notices become part of the reason.
        let error = error.with_notices(self.notices);
        let _ = self.error_pipe.write_all(&serde_json::to_vec(&error).unwrap_or_default());
        sys::exit_now(127)
    }

    /// Does the setup that must run as the job's user, and returns the job's final command and environment. Enters the working
    /// directory, finds the checkpoint to restore, activates or builds its environment, writes a submitted script to a file, and
    /// puts Apptainer in front of the command.
    fn resolve(&mut self, Provided { image, helper }: Provided) -> Result<Launch, StepError> {
        let (launch, notices) = (self.launch, &mut self.notices);
        let mut resolved = launch.clone();
        chdir(&launch.working_dir).map_err(|errno| (Step::WorkingDir, errno.into()))?;
        resolved.env.entry("PWD".to_owned()).or_insert_with(|| launch.working_dir.clone());
        let restored = resolved.env.remove(checkpoints::NOTICES).unwrap_or_default();
        self.source = resolved.env.remove(checkpoints::SOURCE);
        notices.extend(restored.lines().map(str::to_owned));
        resolved.env.extend(launch.checkpoints.iter().flat_map(|it| it.restore(notices)));
        notices.extend(activate(&mut resolved.env).map_err(setup_error)?);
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
    if diverted_stdout(launch, stdio).is_some() {
        sys::duplicate_onto(stdio.streams[2], 1)?;
    }
    umask(Mode::from_bits_truncate(launch.umask));
    sys::unblock_signals();
    Ok(())
}

/// Returns the command's stdout if `drigs run` must get nothing else there. The setup then prints to stderr.
fn diverted_stdout<'a>(launch: &Launch, stdio: &Stdio<'a>) -> Option<BorrowedFd<'a>> {
    Some(stdio.streams[1])
        .filter(|it| launch.scratch.relayed.stderr && stdio.shows_notices && it.as_raw_fd() > 2)
}

/// Returns the `oom_score_adj` with which a job starts. The agent changes it as the job grows. Killing a Docker client frees nothing.
fn oom_score(launch: &Launch) -> i16 {
    if launch.container.is_some() {
        0
    } else {
        crate::system::memory::first_score(launch.held.memory)
    }
}

/// Does the part of the job's [setup] that needs the worker's rights. `keep` are the descriptors that the forked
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
    if let Some(setup) = &launch.setup {
        let check = Check { proof, data: setup.data_dir(), attempt: launch.attempt, account };
        datasets::provide(&check, &setup.datasets, launch.is_contained()).map_err(setup_error)?;
    }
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
