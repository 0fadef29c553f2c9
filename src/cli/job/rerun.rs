//! `drigs rerun`: submits an earlier job again, with changes.

use clap::Args;

use crate::job::lookup::JobArg;
use crate::job::submit::{self, Prepared, SendArgs};
use crate::{Failure, Session, setup::whoami};
use drigs_client::api::{ApiError, BlobFilter, ErrorKind, JobView};
use drigs_client::spec::{Checkpoints, Rerun, SpecFlags};
use drigs_core::model::{
    BlobKind, Role,
    submit_context::{REDACTED, SUBMIT_DIR},
};

#[derive(Args, Clone, Debug)]
#[command(override_usage = "drigs rerun [OPTIONS] JOB [-- COMMAND [ARG]…]", after_help = EXAMPLES)]
pub struct RerunArgs {
    /// A job by ID or name, or one task of an array or sweep, such as 12.3
    #[arg(value_name = "JOB")]
    target: JobArg,
    /// Command to run instead of the original
    #[arg(value_name = "COMMAND", last = true)]
    words: Vec<String>,
    /// Continue from the job's checkpoint, artifacts and results. The original keeps its own
    #[arg(long)]
    resume: bool,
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
  drigs rerun 12 --project --resume        the same, from the last checkpoint of job 12

The new job has the uploaded files, package versions, dataset versions and settings of the original,
but not its dependencies, begin time or hold.";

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
    if args.resume {
        warnings.extend(checkpoints.resume(rerun, &mut prepared.spec)?);
    }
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

fn private(JobView { job_id, user, .. }: &JobView) -> Failure {
    let message = format!(
        "job {job_id} belongs to {user}, and its variables and submitted files are private; submit a job of your own, with `--input {job_id}` for its artifacts"
    );
    ApiError::new(ErrorKind::Denied, message).into()
}
