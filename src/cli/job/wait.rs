//! `drigs wait ID…` and `drigs submit --wait`.

use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, timeout_at};

use crate::attach::outage::{MAX_OUTAGE, RETRY_INTERVAL};
use crate::job::lookup::JobArg;
use crate::{Failure, Session, code, job::jobs};
use drigs_client::api::{Api, ApiError, EndingView, ErrorKind, JobView, json};
use drigs_client::spec;
use drigs_client::telemetry::{print_stderr, sanitize::sanitize};
use drigs_core::model::{Job, JobId, Millis, TaskState};

#[derive(Args, Clone, Debug)]
pub struct WaitArgs {
    /// Job IDs or names [default: your last job]
    #[arg(value_name = "JOB")]
    jobs: Option<Vec<JobArg<JobId>>>,
    /// Maximum time to wait, such as 90s, 30m or 4h
    #[arg(long, value_name = "TIME", value_parser = spec::seconds)]
    timeout: Option<Millis>,
}

/// Timeout of one long poll for the jobs' completion.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
const WARNING_INTERVAL: Duration = Duration::from_secs(5);
/// Extra time that `drigs wait` allows for the controller's reply after `--timeout` expires. The request is a long poll that the
/// controller may answer only at the deadline, so the reply can arrive slightly late.
const REPLY_GRACE: Duration = Duration::from_secs(1);

pub async fn run(args: WaitArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let ids = JobArg::resolve_all(&args.jobs.unwrap_or(vec![JobArg::Last]), session).await?;
    let finished = until_finished(&ids, args.timeout, session).await?;
    session.screen.show(&finished, |screen| jobs::table(&finished, screen))?;
    print_warnings(&finished, session);
    // The table has no room for a failure's message.
    let has_message = |job: &&JobView| job.ended.as_ref().is_some_and(|it| it.message.is_some());
    for job in finished.iter().filter(|it| it.status == TaskState::Failed).filter(has_message) {
        session.screen.note(summary(job));
    }
    exit_status(&finished)
}

/// Waits until all jobs in `ids` have finished. Ctrl-C stops waiting but does not cancel the jobs.
///
/// # Errors
/// The timeout expires, a job does not exist, or the cluster is unreachable for too long.
pub async fn until_finished(
    ids: &[JobId],
    timeout: Option<Millis>,
    session: &mut Session<'_>,
) -> Result<Vec<JobView>, Failure> {
    let names: Vec<String> = ids.iter().map(JobId::to_string).collect();
    let (names, api) = (names.join(" "), session.api);
    tokio::select! {
        never = Box::pin(report_lost_directories(api, ids)) => match never {},
        jobs = poll(ids, timeout, session) => return jobs,
        Ok(()) = tokio::signal::ctrl_c() => {}
    }
    session.screen.note(format!(
        "\njob {names} was not cancelled; use `drigs wait {names}` to keep waiting or `drigs cancel {names}` to cancel"
    ));
    Err(Failure::quiet(code::INTERRUPTED))
}

/// Tells the user once of each job that waits for an unreachable machine. Never ends.
pub async fn report_lost_directories(api: &dyn Api, ids: &[JobId]) -> std::convert::Infallible {
    let mut told = std::collections::BTreeSet::new();
    loop {
        tokio::time::sleep(WARNING_INTERVAL).await;
        let jobs = api.wait(ids.to_vec(), Duration::ZERO).await.map(|it| it.jobs);
        for warning in jobs.into_iter().flatten().flat_map(|it| it.warnings) {
            if warning.starts_with(Job::WAITS_FOR_DIRECTORY) && told.insert(warning.clone()) {
                print_stderr(format_args!("drigs: warning: {}", sanitize(&warning)));
            }
        }
    }
}

/// Like [`until_finished`], for callers that handle Ctrl-C themselves.
pub async fn poll(
    ids: &[JobId],
    timeout: Option<Millis>,
    session: &mut Session<'_>,
) -> Result<Vec<JobView>, Failure> {
    let deadline = timeout.map(|timeout| Instant::now() + timeout.to_duration());
    let left = || deadline.map(|it| it.saturating_duration_since(Instant::now()));
    let mut last_reply = Instant::now();
    loop {
        let poll_timeout = left().map_or(POLL_TIMEOUT, |left| left.min(POLL_TIMEOUT));
        let call = session.api.wait(ids.to_vec(), poll_timeout);
        let reply = match deadline {
            Some(deadline) => timeout_at(deadline + REPLY_GRACE, call).await.unwrap_or_else(|_| {
                let message = "timed out: no controller responded";
                Err(ApiError::new(ErrorKind::Unavailable, message))
            }),
            None => call.await,
        };
        let expired = left().is_some_and(|left| left.is_zero());
        match reply {
            Ok(reply) if reply.done => return Ok(reply.jobs),
            Ok(reply) => {
                last_reply = Instant::now();
                if expired {
                    session.screen.document.edit(|it| it["jobs"] = json::to_value(&reply.jobs));
                    return Err(timeout_error(&reply.jobs));
                }
            }
            Err(error)
                if error.kind == ErrorKind::Unavailable && last_reply.elapsed() < MAX_OUTAGE =>
            {
                if expired {
                    return Err(error.into());
                }
                session.screen.note(format!("{}; retrying", error.message));
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

fn timeout_error(jobs: &[JobView]) -> Failure {
    let unfinished = jobs.iter().filter(|job| !job.status.is_final());
    let unfinished: Vec<String> =
        unfinished.map(|job| format!("job {} is {}", job.job_id, job.status)).collect();
    Failure::failed(format!("timed out: {}", unfinished.join(", "))).with_reason("WAIT_TIMEOUT")
}

/// If any job was unsuccessful, returns an error that makes `drigs` exit with the first such job's exit code.
pub fn exit_status(jobs: &[JobView]) -> Result<(), Failure> {
    let Some(job) = jobs.iter().find(|job| exit_code(job) != 0) else { return Ok(()) };
    let reason = if job.status == TaskState::Cancelled { "JOB_CANCELLED" } else { "JOB_FAILED" };
    Err(Failure::new(exit_code(job), summary(job)).with_reason(reason).already_printed())
}

/// Returns the job's exit code as a shell would report it, or 1 for an unsuccessful job without one.
fn exit_code(job: &JobView) -> u8 {
    if job.status == TaskState::Completed {
        return 0;
    }
    let ended = job.ended.as_ref();
    let by_signal = ended.and_then(|ended| ended.signal).map(|signal| 128 + signal);
    let by_exit = ended.and_then(|ended| ended.exit_code);
    by_signal
        .or(by_exit)
        .and_then(|code| u8::try_from(code).ok())
        .filter(|code| *code != 0)
        .unwrap_or(code::FAILED)
}

/// Tells the user about the jobs that did not run as submitted.
pub fn print_warnings(jobs: &[JobView], session: &mut Session<'_>) {
    session.screen.warn(jobs.iter().flat_map(|job| &job.warnings));
}

/// Names the exported variables that a failed job did not get, because it may have needed one.
pub async fn print_left_behind(job: &JobView, session: &mut Session<'_>) {
    if job.status == drigs_core::model::TaskState::Failed
        && let Ok(detail) = session.api.job(job.job_id, session.consistency).await
    {
        let lines = drigs_core::model::exports::LeftBehind::of_job(&detail.spec).lines();
        if !lines.is_empty() {
            session
                .screen
                .note(format!("not exported: {}; `-e NAME` passes one", lines.join(", ")));
        }
    }
}

/// Formats the job's outcome as one line.
pub fn summary(job: &JobView) -> String {
    let text = format!("job {} {}", job.job_id, job.status);
    let Some(ended) = &job.ended else { return text };
    match &ended.message {
        Some(message) if has_no_exit_code(ended) => format!("{text}: {message}"),
        Some(message) => format!("{text}: {} ({message})", jobs::outcome(ended)),
        None => format!("{text}: {}", jobs::outcome(ended)),
    }
}

/// Whether the reason is `EXIT` although the command did not fail. Only the message explains such an outcome.
pub fn has_no_exit_code(ended: &EndingView) -> bool {
    ended.reason == "EXIT" && ended.exit_code.is_none()
}
