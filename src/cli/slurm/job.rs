//! Submits the job that the options of `sbatch`, `srun` or `salloc` describe.

use std::path::Path;

use crate::Failure;
use crate::context::platform::Platform;
use crate::job::submit::context::{capture, identify};
use crate::slurm::context::{Context, now, warn};
use crate::slurm::options::{Opt, Options, Program};
use crate::slurm::translation::{Submitter, Translation};
use drigs_client::api::{Api as _, ApiError, ErrorKind, ErrorReason, SubmitRequest, new_key};
use drigs_client::spec::{Draft, SubmitContext, launchers};
use drigs_client::telemetry::print_stderr;
use drigs_core::model::{JobId, JobSpec, counted, submit_context::SCRIPT};

/// What a job runs on its first node.
pub struct Work {
    /// The job's name, unless `--job-name` gives one.
    pub name: String,
    pub command: Vec<String>,
    /// If the command is an encoded script, the script's path, or `-` if it has no file.
    pub script: Option<String>,
}

/// Submits the job for `sbatch`, `srun` or `salloc`, and prints any warnings. The callback `change` may edit the job spec first.
/// Returns the job's id, or `None` for `--test-only`.
///
/// As in Slurm, a job that no worker could run is refused. A held job is accepted, because the user can still change its settings.
pub async fn submit(
    context: &Context,
    options: &Options,
    work: Work,
    change: impl Fn(&mut JobSpec),
) -> Result<Option<JobId>, Failure> {
    let (mut spec, mut warnings) = Box::pin(build(context, options, work)).await?;
    change(&mut spec);
    let summary = summary(&spec);
    let request = SubmitRequest {
        strict: !spec.held,
        spec,
        user: context.user.clone(),
        key: new_key(),
        dry_run: options.has(Opt::TestOnly),
        user_is_meant: false,
    };
    let submitted = context.retrying().submit(request).await.map_err(|mut error| {
        error.message = match error.kind {
            ErrorKind::Unavailable => {
                format!("Unable to contact slurm controller: {}", error.message)
            }
            _ => refusal(options.program, &error),
        };
        error
    })?;
    let program = options.program.name();
    if !options.has(Opt::Quiet) {
        warnings.extend(submitted.warnings);
        warnings.iter().for_each(|warning| warn(program, warning));
    }
    if submitted.job_id.is_none() {
        print_stderr(format_args!("{program}: the job is valid, and would use {summary}"));
    }
    Ok(submitted.job_id)
}

/// Returns the error for a job that the controller refused. Slurm's words replace the controller's own introduction.
fn refusal(program: Program, error: &ApiError) -> String {
    let introduction = match program {
        Program::Sbatch => "Batch job submission failed",
        Program::Srun => "Unable to allocate resources",
        Program::Salloc => "Job submit/allocate failed",
    };
    match (error.reason, error.message.split_once(": ")) {
        (Some(ErrorReason::Infeasible), Some((_, cause))) => format!("{introduction}: {cause}"),
        _ => format!("{introduction}: {error}"),
    }
}

async fn build(
    context: &Context,
    options: &Options,
    work: Work,
) -> Result<(JobSpec, Vec<String>), Failure> {
    let directory = std::env::current_dir().ok().and_then(|path| path.to_str().map(str::to_owned));
    let directory = directory.ok_or_else(|| {
        Failure::failed("the current directory does not exist, or its name is not valid UTF-8")
    })?;
    let (api, token) = (&context.retrying(), context.connection.client_config().token.as_deref());
    let submitter = Submitter { api, user: &context.user, token, directory: &directory };
    let given = Draft { command: Some(work.command), ..Draft::default() };
    let mut translation = Translation::new(submitter, options.clone(), given).await?;
    translation.enable_steps(submitter)?;
    let mut draft = std::mem::take(&mut translation.draft);
    draft.name.get_or_insert(work.name);
    draft.env.extend(work.script.map(|path| (SCRIPT.to_owned(), path)));
    let time_zone = jiff::tz::TimeZone::system();
    let spec =
        capture(draft).finish(&SubmitContext { now: now(), time_zone, directory: Some(directory) });
    let mut spec = spec.map_err(|error| Failure::failed(error.to_string()))?;
    translation.complete(&mut spec)?;
    if Platform::current()? == Platform::Linux {
        identify(&mut spec)?;
    }
    let read = |path: &Path| launchers::read_shared(&spec, path);
    translation.warnings.extend(launchers::script_warning(&spec, &read));
    Ok((spec, translation.warnings))
}

fn summary(spec: &JobSpec) -> String {
    let request = &spec.request;
    format!(
        "{} in partition {}, each with {}, {} and {} of memory",
        counted(spec.nodes(), "node"),
        spec.queue,
        counted(request.cpus, "CPU"),
        counted(request.gpus.count, "GPU"),
        request.memory
    )
}
