//! `drigs submit`: submits a command, script or job file.

mod added_files;
pub(crate) mod batch;
pub(crate) mod context;
mod dry_run;
mod files;
mod laptop;
mod prepared;
mod project;
mod script_args;
mod source;

use clap::Args;
use serde_json::Value;
use uuid::Uuid;

use crate::context::signals::{Signals, killed_by};
use crate::data::artifacts::input_warning;
use crate::job::lookup;
use crate::slurm::{
    script::{self, Mode, SlurmScript},
    translation::Submitter,
};
use crate::{Failure, Format, Screen, Session, attach::services, job::wait};
use drigs_client::api::{Api, ApiError, Consistency, ErrorKind, SubmitRequest, Submitted, json};
use drigs_client::spec::{self, Draft, InputError, Span, SpecFlags, SubmitContext};
use drigs_core::model::{IdempotencyKey, JobId, JobSpec, UserName, check_user, submit_context};

pub(crate) use self::files::python::run as upload_for_python;
pub use self::prepared::Prepared;
use self::prepared::submit_env;
pub use self::script_args::{first_positional, separate_script_args};
pub(crate) use self::source::read_text;
use self::source::{Source, read_source};

#[derive(Args, Clone, Debug)]
#[command(
    override_usage = "drigs submit [OPTIONS] -- COMMAND [ARG]…\n       drigs submit [OPTIONS] SCRIPT [ARG]…\n       drigs submit [OPTIONS] FILE.yaml\n       drigs submit [OPTIONS] -",
    after_help = EXAMPLES,
    after_long_help = format!("{EXAMPLES}{DETAILS}")
)]
pub struct SubmitArgs {
    /// A job file (YAML or JSON), a script, or `-` for standard input
    #[arg(value_name = "FILE")]
    file: Option<String>,
    /// Command to run, or the script's arguments
    #[arg(value_name = "COMMAND", last = true)]
    words: Vec<String>,

    #[command(flatten)]
    send: SendArgs,
    /// Run a script as sbatch does, even if it has no #SBATCH line and does not call srun itself
    #[arg(long, value_enum, value_name = "MODE")]
    script_mode: Option<Mode>,
    /// Submit as this user
    #[arg(short, long, value_name = "USER", value_parser = user)]
    user: Option<String>,
    #[command(flatten)]
    spec: SpecFlags,
}

/// The flags that say how a job is submitted.
#[derive(Args, Clone, Debug)]
pub struct SendArgs {
    /// Wait for the job to finish and exit with its exit code
    #[arg(short = 'W', long)]
    wait: bool,
    /// Print only the job ID
    #[arg(long)]
    parsable: bool,
    /// Print the resolved command, resources, directory, variable names and files without submitting
    #[arg(long, alias = "test-only")]
    dry_run: bool,
    /// Reject the job if no current worker could ever run it
    #[arg(long)]
    strict: bool,
    /// Idempotency key: submitting again with the same key within a day returns the first job instead of creating another
    /// [default: random]
    #[arg(long, value_name = "KEY", visible_alias = "idempotency-key", value_parser = key)]
    key: Option<String>,
}

const EXAMPLES: &str = "\
Examples:
  drigs submit --project -G 1 -t 4h -- python train.py --epochs 3
  drigs submit --project -G 1 --sweep lr=0.1,0.01 -- python train.py --lr {lr}";
const DETAILS: &str = "
  drigs submit -G A100:80GB:2 -c 8 --mem 64G -- torchrun --nproc-per-node 2 train.py
  drigs submit -a 0-99%4 -- sh -c 'python sweep.py --seed $DRIGS_TASK_ID'
  drigs submit -d afterok:12 --retry 3 --retry-on oom,exit:75 job.sh data/
  drigs submit --files . --artifacts out -- python train.py
  drigs submit job.yaml --wait

A script can set flags in `#DRIGS` lines (`#DRIGS -G 2 -t 1h`) or `#SBATCH` lines.
Command-line flags override them.
The job gets your umask, your active venv or conda environment, and your exported variables. Credentials and
settings of your machine stay behind, unless -e names them. Without an upload, the job runs in your directory.";

fn key(text: &str) -> Result<String, String> {
    match text.is_empty() || text.len() > 200 || text.chars().any(char::is_control) {
        true => Err(String::from(
            "the idempotency key must be 1 to 200 characters, without line breaks",
        )),
        false => Ok(text.to_owned()),
    }
}

fn user(text: &str) -> Result<String, String> {
    check_user(text).map_err(|error| error.message)?;
    Ok(text.to_owned())
}

/// Like [`read_flags`], and looks up the jobs that the flags name.
pub async fn read_named_flags(
    flags: &SpecFlags,
    session: &mut Session<'_>,
) -> Result<Draft, Failure> {
    let flags = lookup::with_ids(session, |ids| flags.with_ids(ids)).await?;
    read_flags(&flags, session.api).await
}

/// Converts job flags to settings, and checks their GPU request.
pub async fn read_flags(flags: &SpecFlags, api: &dyn Api) -> Result<Draft, Failure> {
    let draft = flags.clone().into_draft(&|name| std::env::var(name).ok(), Span::new)?;
    let has_count = draft.gpus.or(draft.gpus_per_node).is_some();
    check_gpus(draft.gpu_model.as_deref().filter(|_| !has_count), api).await?;
    Ok(draft)
}

/// Refuses a word such as `many` in place of a GPU count. It parses as a model, for which the job would wait forever.
pub async fn check_gpus(text: Option<&str>, api: &dyn Api) -> Result<(), Failure> {
    let Some(word) = text.filter(|it| it.chars().all(char::is_alphabetic)) else { return Ok(()) };
    let gpus = api.gpus(Consistency::Linearizable).await?;
    match gpus.iter().any(|it| it.model_name.to_lowercase().contains(&word.to_lowercase())) {
        true => Ok(()),
        false => Err(Failure::usage(format!(
            "--gpus: `{word}` is neither a number nor a model that `drigs gpus` lists; give a count, such as 2, or {word}:1 to wait for that model"
        ))),
    }
}

/// Submits the job and prints any warnings, but not the job's ID. Returns `None` after printing a dry run. `adapt` can change
/// the job first.
///
/// # Errors
/// The job is invalid or rejected, or its files cannot be uploaded.
pub async fn submit(
    args: &SubmitArgs,
    adapt: &mut dyn FnMut(&mut JobSpec),
    session: &mut Session<'_>,
) -> Result<Option<Submitted>, Failure> {
    let (mut jobs, warnings) = prepare(args, session).await?;
    if let Some((_, second)) = jobs.get(1) {
        let message = "this command takes one job, but the file has several YAML documents; use `drigs submit`";
        return Err(second.error(message).into());
    }
    adapt(&mut jobs[0].0.spec);
    send(&args.send, jobs.remove(0).0, args.owner(), warnings, session).await
}

/// Returns at least one job, each with the place where it is defined, and warnings for the user.
async fn prepare(
    args: &SubmitArgs,
    session: &mut Session<'_>,
) -> Result<(Vec<(Prepared, Span)>, Vec<String>), Failure> {
    let env = submit_env(&session.screen);
    let user = args.owner().unwrap_or_else(|| session.user.clone());
    let token = session.remote.and_then(|(_, it)| it.client_config().token.as_deref());
    let directory = env.directory.as_deref().unwrap_or("/");
    let submitter = Submitter { api: session.api, user: &user, token, directory };
    let (jobs, warnings) = Box::pin(read(args, &env, submitter, session)).await?;
    Ok((jobs, [args.spec.warnings(), warnings].concat()))
}

impl SubmitArgs {
    fn owner(&self) -> Option<UserName> {
        self.user.as_deref().map(UserName::from)
    }
}

impl SendArgs {
    /// Chooses the submission's idempotency key now.
    pub fn fix_key(&mut self) -> IdempotencyKey {
        IdempotencyKey::new(self.key.insert(self.key()))
    }

    fn key(&self) -> String {
        self.key.clone().unwrap_or_else(|| Uuid::new_v4().to_string())
    }

    fn request(
        &self,
        spec: &JobSpec,
        owner: Option<UserName>,
        key: &str,
        session: &Session<'_>,
    ) -> SubmitRequest {
        SubmitRequest {
            spec: spec.clone(),
            user_is_meant: owner.is_some(),
            user: owner.unwrap_or_else(|| session.user.clone()),
            key: IdempotencyKey::new(key),
            strict: self.strict,
            dry_run: self.dry_run,
        }
    }
}

/// Like [`submit`], for a job that is already prepared. `owner` is the job's user, if that is given explicitly.
///
/// # Errors
/// The job is rejected, or its files cannot be uploaded.
pub async fn send(
    args: &SendArgs,
    mut prepared: Prepared,
    owner: Option<UserName>,
    warnings: Vec<String>,
    session: &mut Session<'_>,
) -> Result<Option<Submitted>, Failure> {
    session.screen.warn(warnings);
    let key = args.key();
    let mut request = args.request(&prepared.spec, owner, &key, session);
    let answer = prepared.send(&mut request, session).await?;
    let mut submitted = answer.map_err(|error| with_retry_hint(error, &key))?;
    submitted.warnings.extend(prepared.launcher_warning());
    for input in &request.spec.remote().inputs {
        submitted.warnings.extend(input_warning(input, session).await);
    }
    session.screen.warn(&submitted.warnings);
    let Some(id) = submitted.job_id else {
        let dry_run = dry_run::DryRun::new(&request.spec, &submitted);
        // More columns would shift those that scripts read from CSV.
        let files = prepared.selection().filter(|_| session.screen.format != Format::Csv);
        let dry_run = dry_run.with_files(files);
        return session.screen.show(&dry_run, |_| dry_run.text()).map(|()| None);
    };
    if let Some(service) = &request.spec.remote().service {
        services::print_urls(session, id).await;
        if service.model.is_some() && service.sleep_after.is_some() && service.ready_path.is_none()
        {
            session.screen.note("without --ready-path, requests reach the model as soon as its port opens, and fail if it is still loading");
        }
    }
    Ok(Some(submitted))
}

/// Prints the ID of a submitted job, and waits for the job if `args` says so.
///
/// # Errors
/// The job has failed.
pub async fn report(
    args: &SendArgs,
    submitted: Option<Submitted>,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let Some(submitted @ Submitted { job_id: Some(id), .. }) = submitted else {
        return Ok(());
    };
    match args.parsable {
        true => session.screen.print(&format!("{id}\n"))?,
        false => session.screen.show(&submitted, |_| describe(id, &submitted))?,
    }
    if args.wait { wait_for(&[id], session).await } else { Ok(()) }
}

fn describe(id: JobId, submitted: &Submitted) -> String {
    match submitted.tasks {
        0 | 1 => format!("submitted job {id}\n"),
        tasks => format!("submitted job {id}, {tasks} tasks\n"),
    }
}

async fn wait_for(jobs: &[JobId], session: &mut Session<'_>) -> Result<(), Failure> {
    let finished = if session.screen.format == Format::Json {
        // The document is completed when the command ends, so a signal must not kill the process.
        let hangup = Some(libc::SIGHUP).filter(|it| Signals::is_ignored(*it) == Some(false));
        let mut signals = Signals::catch(&[&[libc::SIGTERM], hangup.as_slice()].concat())?;
        session.screen.document.print_opening(session.screen.out)?;
        jobs.iter().for_each(|id| session.screen.note(format!("submitted job {id}")));
        tokio::select! {
            finished = wait::until_finished(jobs, None, session) => finished?,
            signal = signals.next() => return Err(killed_by(signal)),
        }
    } else {
        wait::until_finished(jobs, None, session).await?
    };
    session.screen.document.edit(|document| {
        let submissions = match document {
            Value::Array(several) => several.as_mut_slice(),
            one => std::slice::from_mut(one),
        };
        for (submission, job) in submissions.iter_mut().zip(&finished) {
            submission["status"] = json::to_value(&job.status);
            submission["ended"] = json::to_value(&job.ended);
        }
    });
    wait::print_warnings(&finished, session);
    for job in &finished {
        session.screen.note(wait::summary(job));
        if finished.len() == 1 {
            wait::print_left_behind(job, session).await;
        }
    }
    wait::exit_status(&finished)
}

/// If a submission failed because the cluster was unavailable, adds a hint to retry with the same idempotency key. The job may
/// have been accepted anyway, and the key prevents a duplicate.
fn with_retry_hint(error: ApiError, key: &str) -> Failure {
    let unknown = error.kind == ErrorKind::Unavailable;
    let mut failure = Failure::from(error);
    if unknown {
        let cause = &failure.message;
        failure.message = format!("{cause}; to retry without submitting twice, add --key {key}");
    }
    failure
}

/// Builds a job spec from a command and flags.
///
/// # Errors
/// A flag is invalid or conflicts with another.
pub fn read_command(
    words: Vec<String>,
    mut flags: Draft,
    screen: &Screen<'_>,
) -> Result<Prepared, Failure> {
    flags.command = Some(words);
    flags.places.insert("command", Span::new("submit"));
    Ok(Prepared::new(flags, &submit_env(screen))?)
}

/// Builds the job specs from the arguments. Also returns warnings for the user.
async fn read(
    args: &SubmitArgs,
    env: &SubmitContext,
    submitter: Submitter<'_>,
    session: &mut Session<'_>,
) -> Result<(Vec<(Prepared, Span)>, Vec<String>), Failure> {
    let one = |prepared| vec![(prepared, Span::new("submit"))];
    let environment = |name: &str| std::env::var(name).ok();
    let mut flags = read_named_flags(&args.spec, session).await?;
    let refuse_mode = || match args.script_mode {
        Some(_) => Err(Failure::usage(
            "--script-mode applies only to a script; remove the flag, or put the command in a script",
        )),
        None => Ok(()),
    };
    let Some(file) = &args.file else {
        refuse_mode()?;
        if !args.words.is_empty() {
            flags.command = Some(args.words.clone());
        }
        flags.places.insert("command", Span::new("submit"));
        return Ok((one(Prepared::new(flags, env)?), Vec::new()));
    };
    let source = read_source(file, &args.words).map_err(|mut error| {
        if !flags.files.is_empty() && !args.words.is_empty() {
            let cause = &error.message;
            error.message =
                format!("{cause}. To upload `{file}` too, repeat the flag: --files {file}");
        }
        error
    })?;
    let (name, text) = match source {
        Source::JobFile { name, text } => {
            let drafts = lookup::with_ids(session, |ids| spec::read_with_ids(name, &text, ids));
            let drafts = drafts.await??;
            refuse_mode()?;
            let is_single = drafts.len() == 1;
            let prepare = |(draft, span): (Draft, Span)| match Prepared::new(
                flags.clone().over(draft),
                env,
            ) {
                Ok(prepared) => Ok((prepared, span)),
                Err(error) if is_single || error.place.to_string().contains(':') => Err(error),
                Err(error) => Err(span.error(error.to_string())),
            };
            let jobs: Result<_, InputError> = drafts.into_iter().map(prepare).collect();
            return Ok((jobs?, Vec::new()));
        }
        Source::Script { name, text } => (name, text),
    };
    flags
        .env
        .entry(submit_context::SCRIPT.to_owned())
        .or_insert_with(|| context::script_path(file));
    let slurm = SlurmScript {
        file: name,
        text: &text,
        args: &args.words,
        flags: &flags,
        mode: args.script_mode,
    };
    if !slurm.is_for_slurm() {
        let plain = lookup::with_ids(session, |ids| {
            spec::read_script_with_ids(name, &text, &args.words, &environment, ids)
        });
        let mut plain = plain.await??;
        plain.warnings.extend(slurm.mode_warning());
        return Ok((one(Prepared::new(flags.over(plain.draft), env)?), plain.warnings));
    }
    let mut translation = slurm.translate(submitter).await?;
    let mut prepared = Prepared::new(std::mem::take(&mut translation.draft), env)?;
    if prepared.leaves_this_directory() {
        translation.use_relative_paths();
    }
    let warnings = script::complete(translation, &mut prepared.spec)?;
    Ok((one(prepared), warnings))
}
