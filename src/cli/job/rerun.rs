//! `drigs rerun`: submits an earlier job again, with changes.

use std::time::Duration;

use clap::Args;
use tokio::time::{sleep, timeout};

use crate::job::lookup::JobArg;
use crate::job::submit::{self, Prepared, SendArgs};
use crate::{Failure, Session, setup::whoami};
use drigs_client::api::{ApiError, BlobFilter, ErrorKind, JobDetail, JobView};
use drigs_client::spec::{Checkpoints, Rerun, SpecFlags};
use drigs_core::model::{
    BlobKind, EndReason, JobId, ResumeOutput, Role, TaskState,
    submit_context::{REDACTED, SUBMIT_DIR},
};

const COMPARISON_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args, Clone, Debug)]
#[command(override_usage = "drigs rerun [OPTIONS] JOB [-- COMMAND [ARG]…]", after_help = EXAMPLES)]
pub struct RerunArgs {
    /// A job by ID or name, or one task of an array or sweep, such as 12.3
    #[arg(value_name = "JOB")]
    target: JobArg,
    /// Command to run instead of the original
    #[arg(value_name = "COMMAND", last = true)]
    words: Vec<String>,
    /// Continue from the files that the job has written, as if the command were repeated in its directory once it has ended. The original keeps its own
    #[arg(long)]
    resume: bool,
    /// Start now from the job's present snapshot, instead of waiting for its final files
    #[arg(long, requires = "resume", conflicts_with = "attempt")]
    from_snapshot: bool,
    /// The attempt to continue, if several have left files
    #[arg(long, value_name = "N", requires = "resume")]
    attempt: Option<u32>,
    /// Use your version of a file that the job has changed too
    #[arg(long, requires = "resume")]
    prefer_upload: bool,
    #[command(flatten)]
    send: SendArgs,
    #[command(flatten)]
    spec: SpecFlags,
}

const EXAMPLES: &str = "\
Examples:
  drigs rerun 12 -G 2
  drigs rerun 12.3 --sweep seed=1,2,3      task 3's parameters, with three seeds
  drigs rerun 12 -- python eval.py
  drigs rerun 12 --project                 the same settings, with the code in this directory
  drigs rerun 12 --project --resume        the same, from the files that job 12 has left

The new job has the uploaded files, package versions, dataset versions and settings of the original,
but not its dependencies, begin time, hold or --rebuild.";

pub async fn run(mut args: RerunArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let target = args.target.resolve(session).await?;
    let (api, job) = (session.api, target.job());
    let original = api.job(job, session.consistency).await?;
    let mut changes = submit::read_named_flags(&args.spec, session).await?;
    changes.command = Some(args.words).filter(|words| !words.is_empty());
    let rerun = Rerun { original: &original.spec, task: target.index() };
    let mut warnings = args.spec.warnings();
    let checkpoints = Checkpoints::list(api, job, rerun, args.resume, session.consistency).await?;
    let separated = rerun.separate_checkpoints(&mut changes, args.send.fix_key());
    warnings.extend(checkpoints.unused().or(separated).filter(|_| !args.resume));
    let draft = rerun.draft(changes)?;
    if draft.remote.files.is_some() {
        let stored = api.list_blobs(BlobFilter::new(job, BlobKind::Files), session.consistency);
        if stored.await?.blobs.is_empty() {
            let caller = whoami::fetch(session).await;
            if caller.is_ok_and(|it| it.role < Role::Admin && it.job_owner != original.job.user) {
                return Err(private(&original.job));
            }
            return Err(Failure::not_found(format!(
                "the files of job {job} have expired or were deleted; to upload them again, add --project or --files"
            )));
        }
    } else if original.spec.env.get(SUBMIT_DIR).is_some_and(|it| it == REDACTED)
        // The controller explains a hidden command, which may have been deleted with its user.
        && original.spec.command != [REDACTED]
    {
        return Err(private(&original.job));
    } else if !original.spec.has_files() && draft.files.is_empty() && !draft.is_project() {
        session.screen.note(format!(
            "drigs: warning: job {job} uploaded no files, so the new job runs the code as it is now"
        ));
    }
    let mut prepared = Prepared::repeated(draft, &session.screen)?;
    rerun.complete(&mut prepared.spec)?;
    rerun.keep_packages(job, &mut prepared.spec);
    if args.resume {
        let choices = ResumeOutput {
            attempt: args.attempt,
            prefers_upload: args.prefer_upload,
            from_snapshot: args.from_snapshot,
        };
        warnings.extend(checkpoints.resume(rerun, choices, &mut prepared.spec)?);
    }
    let may_conflict = prepared.has_files()
        && prepared.spec.remote().resume_output.is_some()
        && (args.from_snapshot || !checkpoints.is_unfinished)
        && !args.prefer_upload;
    if let Some(path) = rerun.script_path(&prepared.spec)
        && (prepared.has_files() || !original.spec.has_files())
    {
        let text = prepared.read_uploaded(&path, Rerun::MAX_SCRIPT_BYTES)?;
        warnings.extend(Rerun::renew_script(&mut prepared.spec, text)?);
    }
    // Only the owner's storage has the files, so the new job is the owner's too.
    let owner = Some(original.job.user);
    let mut submitted =
        submit::send(&args.send, prepared, owner, warnings.clone(), session).await?;
    if let Some(id) = submitted.as_ref().and_then(|it| it.job_id).filter(|_| may_conflict) {
        await_comparison(id, session).await?;
    }
    // A script that reads only the JSON must learn that a checkpoint is not used.
    match &mut submitted {
        Some(submitted) => submitted.warnings.extend(warnings),
        None => session.screen.document.edit(|dry_run| {
            if let Some(list) = dry_run["warnings"].as_array_mut() {
                list.extend(warnings.iter().map(|it| it.as_str().into()));
            }
        }),
    }
    submit::report(&args.send, submitted, session).await
}

/// Fails if the leader refuses the new job's upload within [`COMPARISON_TIMEOUT`]. It compares that with the original's output files
/// once they are stored.
async fn await_comparison(id: JobId, session: &Session<'_>) -> Result<(), Failure> {
    let refusal = async {
        loop {
            let JobDetail { job, spec, waits_for, .. } =
                session.api.job(id, session.consistency).await.ok()?;
            let has_other_waits = spec.held || spec.begin.is_some() || !waits_for.is_empty();
            if job.status != TaskState::Pending || has_other_waits {
                return job
                    .ended
                    .filter(|it| it.reason == EndReason::DependencyFailed.as_str())?
                    .message;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    match timeout(COMPARISON_TIMEOUT, refusal).await {
        Ok(Some(cause)) => Err(Failure::failed(format!("job {id} did not start: {cause}"))),
        Ok(None) | Err(_) => Ok(()),
    }
}

fn private(JobView { job_id, user, .. }: &JobView) -> Failure {
    let message = format!(
        "job {job_id} belongs to {user}, and its variables and submitted files are private; submit a job of your own, with `--input {job_id}` for its artifacts"
    );
    ApiError::new(ErrorKind::Denied, message).into()
}
