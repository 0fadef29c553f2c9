//! The start of a shim process: it claims an attempt, runs its prolog, and passes it to [`Shim`].

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    rc::Rc,
};

use rustix::{
    process::{Signal, getpid, set_child_subreaper, setpgid},
    thread::set_name,
};

use super::pool::Membership;
use super::{
    hook,
    inbox::Inbox,
    reuse::{self, Reuse},
    scratch,
    start::StartError,
    supervise::{Context, Shim},
    watchdog::Watchdog,
};
use crate::data::attempt_dir::{Claim, DataDir, Launch, StopCause, Stopped};
use crate::data::control::notify_agent;
use crate::data::secrets::SecretEnv;
use crate::system::clock::BootTime;
use crate::system::process::{Process, SHIM_NAME};
use crate::system::sys::{self, SingleThreaded};
use drigs_core::model::{AttemptId, submit_context::Variables};

/// The signals that are ignored by the launcher, the parent process of all watchdogs. Ignoring SIGCHLD makes the kernel reap them.
pub const LAUNCHER_IGNORES: [Signal; 3] = [Signal::HUP, Signal::PIPE, Signal::CHILD];

/// Supervises one attempt until it finishes. Call it in a freshly forked process whose working directory is the worker's data
/// directory. That process becomes the watchdog, and the call returns in its child.
pub fn run(
    proof: &SingleThreaded,
    data: DataDir,
    attempt: AttemptId,
    boot_id: &str,
) -> io::Result<()> {
    serve(proof, data, attempt, boot_id, None, None)
}

/// Like [`run`], for a job that may have secrets, given as the descriptor of a [`SecretEnv`]. With a `membership` in the launcher's
/// pool, the shim may afterwards supervise further tasks of the same job.
pub fn serve(
    proof: &SingleThreaded,
    data: DataDir,
    attempt: AttemptId,
    boot_id: &str,
    secrets: Option<OwnedFd>,
    membership: Option<Membership>,
) -> io::Result<()> {
    sys::block_signals();
    LAUNCHER_IGNORES.into_iter().for_each(sys::reset_signal);
    let kept = secrets.iter().map(AsFd::as_fd).chain(membership.iter().map(AsFd::as_fd));
    sys::close_from_all_but(3, &kept.collect::<Vec<_>>());
    let watchdog = Rc::new(Watchdog::fork(proof)?);
    // No `setsid`: with kernel autogroups, a new session creates a scheduling group, which takes many milliseconds under load.
    setpgid(None, None)?;
    set_child_subreaper(Some(getpid()))?;
    set_name(SHIM_NAME)?;

    let secrets = secrets.map(SecretEnv::read).transpose()?.unwrap_or_default();
    let claim = Claim { boot_id: boot_id.to_owned(), shim: Some(Process::current()?) };
    let context = Context { proof, data: &data, boot_id, watchdog: &watchdog };
    let mut reuse = Reuse::new(membership);
    run_attempt(context, attempt, &claim, secrets, &mut reuse)?;
    let mut result = Ok(());
    while result.is_ok()
        && let Some(next) = reuse.next_attempt()
    {
        result = run_attempt(context, next, &claim, Variables::new(), &mut reuse)
            .map_err(|error| io::Error::other(format!("while reused for {next}: {error}")));
    }
    result.and(reuse.sync())
}

fn run_attempt(
    context: Context<'_>,
    attempt: AttemptId,
    claim: &Claim,
    secrets: Variables,
    reuse: &mut Reuse,
) -> io::Result<()> {
    let Context { proof, data, boot_id, watchdog } = context;
    let dir = data.attempt(attempt);
    let mut launch = dir.prepared()?.launch;
    let Some(record) = dir.claim(claim)? else { return Ok(()) };
    if !reuse::is_simple(&launch) {
        reuse.disable();
    }

    let (began, project) = (BootTime::now(), launch.scratch.project.clone());
    let cancellation =
        |got_signal| cancellation(Inbox::new(data, &dir, boot_id), &launch, began, got_signal);
    let started = match hook::prolog(proof, &dir, &launch, cancellation) {
        Ok(()) => {
            // The prolog may have started MPS, or copied data.
            launch.scratch.shared_memory =
                launch.scratch.shared_memory && !scratch::needs_host_shm(&launch);
            let mounted = reuse.mounts.enter(&launch.scratch);
            let account = launch.dirs.as_ref().and_then(|it| it.account.as_ref());
            let mount_files = |()| project.iter().try_for_each(|it| it.open(dir.path(), account));
            mounted
                .and_then(mount_files)
                .map_err(StartError::runtime_dir)
                .and_then(|()| Shim::start(context, &dir, launch, secrets, record))
                .map_err(StartError::into_exit)
        }
        Err(error) => Err(error.into_exit()),
    };
    match started {
        Ok(shim) => shim.supervise(proof, reuse),
        Err(mut exit) => {
            reuse.disable();
            watchdog.send(None)?;
            reuse.mounts.leave()?;
            let _ = project.map(|it| it.close_parent(dir.path()));
            // Run the epilog even after a failed start, to undo the prolog's setup.
            let prepared = dir.prepared().ok();
            exit.epilog = prepared.and_then(|it| hook::epilog(proof, &dir, &it.launch, &exit));
            dir.write_exit(&exit)?;
            notify_agent(data, attempt, None);
            Ok(())
        }
    }
}

/// Returns why an attempt must be cancelled while its prolog is running, or `None` to continue. The possible causes are a stop
/// request, lost contact with the controllers, and a signal to the shim.
fn cancellation(
    mut inbox: Inbox,
    launch: &Launch,
    began: BootTime,
    got_signal: bool,
) -> Option<Stopped> {
    if let Some(intent) = inbox.intent() {
        return Some(Stopped { cause: StopCause::Intent(intent.reason), by: intent.by });
    }
    let deadline = inbox.contact().deadline(launch, began);
    let is_lost = deadline.is_some_and(|deadline| BootTime::now() >= deadline);
    let cause = match (is_lost, got_signal) {
        (true, _) => StopCause::LostContact,
        (false, true) => StopCause::Shutdown,
        (false, false) => return None,
    };
    Some(Stopped { cause, by: "the shim".to_owned() })
}
