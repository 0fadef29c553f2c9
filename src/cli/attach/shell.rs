//! `drigs shell`: an interactive terminal on a worker, with allocated resources.
//!
//! The shell is a job whose command runs on a pseudo-terminal. This command submits it, and attaches to the terminal through a
//! controller.

use std::{
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use clap::Args;
use libc::{SIGHUP, SIGINT, SIGTERM};
use tokio::time::sleep;

use crate::attach::console::{Console, exit_like, local_terminal};
use crate::context::signals::{Signals, killed_by};
use crate::{
    Failure, Session,
    job::{submit, wait},
};
use drigs_client::api::exec::{
    ATTACH_TIMEOUT, ExecRequest, ExitStatus, MIN_IDLE_TIMEOUT, RECONNECT_TIMEOUT,
};
use drigs_client::api::stream::{Duplex, StreamRequest, StreamTarget};
use drigs_client::api::{ErrorKind, JobAction, SubmitRequest, TargetRef, output::parts};
use drigs_client::spec::SpecFlags;
use drigs_core::model::{
    AttemptId, IdempotencyKey, JobId, JobSpec, Millis, TaskId, TaskState, UserName,
};

#[derive(Args, Clone, Debug)]
#[command(override_usage = "drigs shell [OPTIONS] [-- COMMAND [ARG]…]", after_help = EXAMPLES)]
pub struct ShellArgs {
    /// A job ID or command given by mistake, accepted only to suggest the right usage
    #[arg(hide = true)]
    misplaced: Option<String>,
    /// Command to run on the worker [default: your shell]
    #[arg(value_name = "COMMAND", last = true)]
    words: Vec<String>,
    /// End the job after this long without typing, output, a foreground program, CPU use, or an exec or SSH session
    #[arg(long, value_name = "TIME", value_parser = drigs_client::spec::nonzero_seconds)]
    idle_timeout: Option<Millis>,
    #[command(flatten)]
    spec: SpecFlags,
}

const EXAMPLES: &str = "\
Examples:
  drigs shell -G 1 -t 2h
  drigs shell -G 1 --idle-timeout 30m
  drigs shell -G 1 --files . -- python3 -i model.py
  drigs shell -G 1 --container pytorch/pytorch

The job ends when you exit or disconnect. To enter a job that is already running, use `drigs exec`.";

/// The command that `drigs shell` runs by default: `$SHELL`, or else bash or `/bin/sh`. Container images rarely set `SHELL`.
const DEFAULT_COMMAND: [&str; 3] =
    ["/bin/sh", "-c", r#"exec "${SHELL:-$(command -v bash || echo /bin/sh)}""#];
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// After the user's remote shell has exited, how long `drigs shell` waits for the cluster to report its job as finished.
const EXIT_TIMEOUT: Millis = Millis::from_secs(30);

pub async fn run(args: ShellArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    if let Some(word) = &args.misplaced {
        return Err(Failure::usage(match word.parse::<TargetRef>() {
            Ok(job) => format!(
                "`drigs shell` starts a new job; to enter job {job}, use `drigs exec {job} -it -- bash`"
            ),
            Err(_) => format!("a command goes after `--`: drigs shell -- {word}"),
        }));
    }
    let idle_timeout = args.idle_timeout;
    if idle_timeout.is_some_and(|timeout| timeout < MIN_IDLE_TIMEOUT) {
        return Err(Failure::usage(format!("--idle-timeout must be at least {MIN_IDLE_TIMEOUT}")));
    }
    if !io::stdin().is_terminal() || session.screen.width.is_none() {
        return Err(Failure::usage(
            "`drigs shell` needs a terminal; in scripts, use `drigs run -- COMMAND`",
        ));
    }
    session.screen.warn(args.spec.warnings());
    let flags = submit::read_named_flags(&args.spec, session).await?;
    // The placeholder command gives the job its default name.
    let mut job = submit::read_command(vec!["shell".to_owned()], flags, &session.screen)?;
    let has_many_ranks = parts(&job.spec).1 > 1;
    if job.spec.array.is_some() || (has_many_ranks && job.spec.container.is_some()) {
        return Err(Failure::usage(
            "`drigs shell` does not support --array, and supports --container only with one node and one rank",
        ));
    }
    if idle_timeout.is_some() && job.spec.nodes() > 1 {
        return Err(Failure::usage(
            "--idle-timeout watches only one node; limit a shell on several nodes with --time",
        ));
    }
    job.spec.remote_mut().interactive = true;
    job.spec.command = match args.words.is_empty() {
        true => DEFAULT_COMMAND.map(str::to_owned).into(),
        false => args.words,
    };
    let user = session.user.clone();
    let submitted = job.submit(session, |spec| request(spec, &user)).await?;
    session.screen.warn(&submitted.warnings);
    let id =
        submitted.job_id.ok_or_else(|| Failure::failed("the controller returned no job ID"))?;

    session.screen.document.begin_data();
    let mut signals = Signals::catch(&[SIGINT, SIGTERM, SIGHUP])?;
    let result = tokio::select! {
        result = interact(id, idle_timeout, session) => result,
        signal = signals.next() => Err(killed_by(signal)),
    };
    match result {
        Ok(status) if has_many_ranks => {
            cancel(id, session).await;
            exit_like(status)
        }
        Ok(status) => tokio::select! {
            result = finish(id, status, session) => result,
            signal = signals.next() => Err(killed_by(signal)),
        },
        Err(mut failure) => {
            cancel(id, session).await;
            if failure.kind.is_some() {
                failure.message =
                    format!("cannot reach the shell of job {id}: {}", failure.message);
            }
            Err(failure)
        }
    }
}

fn request(spec: JobSpec, user: &UserName) -> SubmitRequest {
    let key = IdempotencyKey::new(uuid::Uuid::new_v4().to_string());
    SubmitRequest {
        spec,
        user: user.clone(),
        key,
        strict: true,
        dry_run: false,
        user_is_meant: false,
    }
}

/// Waits for the shell's job to start, and connects the local terminal to it. Returns the command's exit status.
async fn interact(
    id: JobId,
    idle_timeout: Option<Millis>,
    session: &mut Session<'_>,
) -> Result<ExitStatus, Failure> {
    let attempt = wait_for_start(id, session).await?;
    attach(attempt, idle_timeout, session).await
}

/// Waits until the job runs, and prints why it is waiting.
async fn wait_for_start(job: JobId, session: &mut Session<'_>) -> Result<AttemptId, Failure> {
    let task = TaskId { job, index: 0 };
    let (mut pause, mut last_reason) = (FIRST_PAUSE, String::new());
    loop {
        sleep(pause).await;
        pause = (2 * pause).min(MAX_PAUSE);
        let view = session.task(task).await?;
        let view = view.ok_or_else(|| Failure::not_found(format!("job {job} no longer exists")))?;
        if view.status == TaskState::Running {
            return Ok(AttemptId { task, number: view.attempt });
        }
        let waits =
            matches!(view.status, TaskState::Queued | TaskState::Pending) && pause == MAX_PAUSE;
        if !waits && !view.status.is_final() {
            continue;
        }
        let explained = session.api.explain(TargetRef::Job(job), session.consistency).await;
        let reason = explained.ok().and_then(|it| it.lines.into_iter().next()).unwrap_or_default();
        if view.status.is_final() {
            return Err(Failure::failed(format!(
                "job {job} finished before the shell started: {reason}; see `drigs logs {job}`"
            )));
        }
        if !reason.is_empty() && reason != last_reason {
            session.screen.note(format!("job {job} is waiting: {reason}"));
            last_reason = reason;
        }
    }
}

/// Connects the local terminal to the job's terminal. Reconnects if a controller or the worker daemon goes away.
async fn attach(
    attempt: AttemptId,
    idle_timeout: Option<Millis>,
    session: &mut Session<'_>,
) -> Result<ExitStatus, Failure> {
    let request = || ExecRequest {
        stdin: true,
        terminal: Some(local_terminal()),
        attach: true,
        idle_timeout,
        ..ExecRequest::default()
    };
    let mut stream = open_stream(attempt, ATTACH_TIMEOUT, session).await?;
    let mut console = Console::open(&request())?;
    loop {
        match console.relay(stream, request()).await {
            Err(failure) if failure.is_unreachable() => {}
            Err(failure) if failure.kind == Some(ErrorKind::Conflict) => {
                return Ok(ExitStatus::failed(failure.message));
            }
            other => return other,
        }
        // The terminal is in raw mode, so lines need a carriage return.
        let _ = session.screen.err.write_all(b"\r\ndrigs: connection lost; reconnecting\r\n");
        sleep(MAX_PAUSE / 4).await;
        stream = open_stream(attempt, RECONNECT_TIMEOUT, session).await?;
        let _ = session.screen.err.write_all(b"drigs: reconnected\r\n");
    }
}

/// Opens a stream to the shell's job, and retries for `timeout` while the controllers or the worker are unavailable.
async fn open_stream(
    attempt: AttemptId,
    timeout: Duration,
    session: &Session<'_>,
) -> Result<Duplex, Failure> {
    let began = Instant::now();
    loop {
        let request = StreamRequest { attempt, node: 0, target: StreamTarget::Exec };
        match session.api.open_stream(request).await.map_err(Failure::from) {
            Err(failure) if failure.is_unreachable() && began.elapsed() < timeout => {}
            other => return other,
        }
        sleep(MAX_PAUSE / 4).await;
    }
}

/// Waits until the job behind `drigs shell` has finished. The result makes `drigs` exit with the remote command's exit code.
async fn finish(
    job: JobId,
    mut status: ExitStatus,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let began = Instant::now();
    let finished = loop {
        let finished = wait::poll(&[job], Some(Millis::from_secs(1)), session).await;
        if finished.is_ok() || began.elapsed() > EXIT_TIMEOUT.to_duration() {
            break finished;
        }
        // Nobody would attach to a retry, for example after a preemption.
        match tokio::time::timeout(MAX_PAUSE * 5, session.task(TaskId { job, index: 0 })).await {
            Ok(Ok(Some(task))) if task.attempt > 1 || task.placed_at.is_none() => {
                cancel(job, session).await
            }
            Ok(_) | Err(_) => sleep(MAX_PAUSE / 4).await,
        }
    };
    if let Some(job) = finished.iter().flatten().next().filter(|_| !status.message.is_empty()) {
        status.message = format!("{}; {}", status.message, wait::summary(job));
    }
    exit_like(status)
}

/// Cancels the shell's job to free its resources. Ignores errors, because the job also ends by itself when no client is connected.
async fn cancel(job: JobId, session: &Session<'_>) {
    let _ = session.api.act(TargetRef::Job(job), JobAction::Cancel, session.user.clone()).await;
}
