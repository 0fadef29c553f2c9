//! Runs the prolog and epilog hooks, which administrators use for health checks, mounts and cleanup. Hooks are children of the
//! job's shim, so a crash of the worker daemon does not affect them.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    time::Duration,
};

use rustix::process::Signal;

use super::{
    start::{self, StartError},
    tree,
};
use crate::data::attempt_dir::{AttemptDir, Ended, Exit, Launch, Stopped};
use crate::data::settings::{command::DEFAULT_UMASK, steps};
use crate::system::clock::{BootTime, wall_clock};
use crate::system::env::uuid_list;
use crate::system::sys::{self, Reaped, SingleThreaded, WaitStatus};
use drigs_core::model::{Collect as _, Millis, submit_context::RESOLVED_AT_START};

/// The reason why a hook did not succeed.
#[derive(Debug)]
pub enum HookError {
    Failed(String),
    /// The attempt was stopped while the hook ran.
    Cancelled(Stopped),
}

/// Whether this process, the job's supervisor (shim), has received SIGTERM or SIGINT.
pub type GotSignal = bool;

/// The `PATH` of hooks. Hooks may run as root, so they must not use the job's `PATH`.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A hook that survives SIGKILL for this long is abandoned.
const GIVE_UP_AFTER: Millis = Millis::from_secs(60);
const MAX_MESSAGE_CHARS: usize = 200;

impl HookError {
    /// Converts a prolog error to the attempt's final result: either the worker failed, or the attempt was stopped before it
    /// started.
    pub fn into_exit(self) -> Exit {
        match self {
            HookError::Failed(message) => {
                Exit::at_once(Ended::WorkerFailed { message }, wall_clock())
            }
            HookError::Cancelled(stopped) => {
                Exit { stopped: Some(stopped), ..Exit::at_once(Ended::NeverStarted, wall_clock()) }
            }
        }
    }
}

/// Runs the prolog, if configured. After an error, the job must not start.
pub fn prolog(
    proof: &SingleThreaded,
    dir: &AttemptDir,
    launch: &Launch,
    cancelled: impl Fn(GotSignal) -> Option<Stopped>,
) -> Result<(), HookError> {
    let Some(program) = &launch.hooks.prolog else { return Ok(()) };
    run(proof, dir, launch, ("prolog", program), BTreeMap::new(), cancelled)
}

/// Runs the epilog, if configured, and returns its error message on failure.
pub fn epilog(
    proof: &SingleThreaded,
    dir: &AttemptDir,
    launch: &Launch,
    exit: &Exit,
) -> Option<String> {
    let program = launch.hooks.epilog.as_ref()?;
    let outcome = exit.to_ending();
    let code = outcome.exit_code.map(|code| ("DRIGS_EXIT_CODE", code.to_string()));
    let end = [("DRIGS_END_REASON", outcome.reason.to_string())].into_iter().chain(code);
    let end = end.map(|(name, value)| (name.to_owned(), value)).into_map();
    match run(proof, dir, launch, ("epilog", program), end, |_| None) {
        Ok(()) | Err(HookError::Cancelled(_)) => None,
        Err(HookError::Failed(reason)) => Some(reason),
    }
}

fn run(
    proof: &SingleThreaded,
    dir: &AttemptDir,
    launch: &Launch,
    (name, program): (&str, &str),
    extra_env: BTreeMap<String, String>,
    cancelled: impl Fn(GotSignal) -> Option<Stopped>,
) -> Result<(), HookError> {
    let log = dir.path().join(format!("{name}.log"));
    let failed = |reason: &str| {
        let line = last_line(&log).map(|line| format!(": {line}")).unwrap_or_default();
        HookError::Failed(format!("the {name} {program} {reason}{line}"))
    };
    let mut options = OpenOptions::new();
    let output = options.append(true).create(true).mode(0o600).open(&log);
    let output =
        output.map_err(|error| failed(&format!("cannot open the hook's log file: {error}")))?;
    let hook = as_launch(launch, program, extra_env);
    let main = start::start(proof, &hook, &output, || ())
        .map_err(|error: StartError| failed(&format!("failed to start: {}", error.message())))?;
    let began = BootTime::now();
    let (mut stopped, mut timed_out, mut got_signal) = (None, false, false);
    let status = loop {
        match sys::reap() {
            Reaped::Child { pid, status, .. } if pid == main.process.pid => break status,
            Reaped::Child { .. } => continue,
            Reaped::NoneEnded => {}
            Reaped::NoChildren => return Err(failed("exited with an unknown status")),
        }
        let took = BootTime::now().since(began);
        timed_out = took >= launch.hooks.patience;
        if took >= launch.hooks.patience + GIVE_UP_AFTER {
            return Err(failed("cannot be killed"));
        }
        stopped = stopped.or_else(|| cancelled(got_signal));
        if timed_out || stopped.is_some() {
            tree::kill();
        }
        let signal = sys::wait_signal(POLL_INTERVAL).and_then(Signal::from_named_raw);
        got_signal |= matches!(signal, Some(Signal::TERM | Signal::INT));
    };
    match (stopped, status) {
        (Some(stopped), _) => Err(HookError::Cancelled(stopped)),
        (None, WaitStatus::Exited(0)) => Ok(()),
        (None, _) if timed_out => {
            Err(failed(&format!("took longer than {}", launch.hooks.patience)))
        }
        (None, WaitStatus::Exited(code)) => Err(failed(&format!("failed with exit code {code}"))),
        (None, WaitStatus::Signaled(signal)) => {
            Err(failed(&format!("was killed by signal {signal}")))
        }
    }
}

/// Returns the settings with which a prolog or epilog is started. It runs as the agent's user, outside the job's cgroups, with
/// only the environment variables that DRIGS sets.
fn as_launch(launch: &Launch, program: &str, extra_env: BTreeMap<String, String>) -> Launch {
    let is_passed = |name: &str| name.starts_with("DRIGS_") || name == "CUDA_VISIBLE_DEVICES";
    let passed = launch.env.iter().filter(|(name, _)| is_passed(name));
    let mut env = passed.map(|(name, value)| (name.clone(), value.clone())).into_map();
    if let Some(devices) = env.get_mut("CUDA_VISIBLE_DEVICES") {
        // The job's indices are not valid outside its cgroup or container.
        *devices = uuid_list(&launch.held.gpus);
    }
    // A hook may run as root, so it must not activate the submitter's environment.
    env.retain(|name, _| !RESOLVED_AT_START.contains(&name.as_str()));
    // The job's access token is not meant for hooks.
    env.retain(|name, _| !steps::CONNECTION.contains(&name.as_str()));
    env.insert("PATH".to_owned(), PATH.to_owned());
    env.extend(extra_env);
    Launch {
        argv: vec![program.to_owned()],
        ranks: Vec::new(),
        env,
        working_dir: "/".to_owned(),
        preferred_dir: None,
        umask: DEFAULT_UMASK,
        container: None,
        apptainer: None,
        groups: Vec::new(),
        account: None,
        setup: None,
        dirs: None,
        ..launch.clone()
    }
}

fn last_line(log: &Path) -> Option<String> {
    let text = String::from_utf8_lossy(&fs::read(log).ok()?).into_owned();
    let line = text.lines().rev().map(str::trim).find(|line| !line.is_empty())?;
    Some(line.chars().take(MAX_MESSAGE_CHARS).collect())
}
