//! `drigs cp`: copies files from a running or finished job.

mod destination;
mod finished;
mod worker;

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use clap::{Args, ValueEnum};
use futures::{StreamExt as _, stream, stream::BoxStream};
use serde_json::json;
use tokio::{
    runtime::Handle,
    signal::unix::{SignalKind, signal},
    time::{sleep, timeout},
};

use self::{
    destination::Destination,
    finished::{Attempts, Finished},
    worker::worker_sources,
};
use crate::job::lookup::JobArg;
use crate::setup::whoami;
use crate::{
    Failure, Session, context::failure::code, data::artifacts::StoredArgs, screen::progress,
};
use drigs_client::api::{ApiError, ErrorKind, TargetRef};
use drigs_client::blob::{
    self, CopiedUpload, Source, Sources, StoredFiles, StoredFilter, Upload, Walked,
};
use drigs_core::model::own_directory::PARENT_FILES;
use drigs_core::model::{AttemptId, BlobKind, JobId, TaskId, TaskState, UserName, counted};

/// How long to wait for the artifacts of a job whose command has just ended.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a worker's response before printing a notice that the copy is waiting.
const NOTICE_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long an interrupted copy may take to remove its temporary files.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub struct CpArgs {
    /// A job's ID or name, and a file or directory relative to its working directory
    #[arg(value_name = "JOB[.TASK]:PATH", value_parser = parse_source)]
    source: (JobArg, String),
    /// A new name, an existing directory, or `-` for standard output (a tar archive if PATH is a directory)
    #[arg(value_name = "DEST")]
    destination: PathBuf,
    /// Read only one place [default: a running job's worker; a finished job's artifacts if they have PATH, otherwise its worker]
    #[arg(long, value_name = "PLACE", conflicts_with = "checkpoint")]
    from: Option<Place>,
    #[command(flatten)]
    stored: StoredArgs,
    /// Replace local files even with the job's unchanged upload, which undoes your edits since the submission
    #[arg(long)]
    overwrite: bool,
    /// Accepted as in cp; directories are always copied recursively
    #[arg(short = 'r', long = "recursive", short_alias = 'R', hide = true)]
    _recursive: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Place {
    /// The stored artifacts
    Store,
    /// The job's working directory on its worker
    Worker,
    /// The files that were submitted with the job
    #[value(alias = "files")]
    Code,
}

impl CpArgs {
    fn may_read_workers(&self) -> bool {
        matches!(self.from, None | Some(Place::Worker)) && !self.stored.checkpoint
    }
}

const EXAMPLES: &str = "\
Examples:
  drigs cp 12:out/model.pt .
  drigs cp 12: results                 all artifacts
  drigs cp --from worker 12: all       the whole directory, while the worker keeps it
  drigs cp --attempt 1 12:out first    from an attempt that was retried
  drigs cp --from code 12: old         the code that was submitted
  drigs cp 12:metrics.json - | jq .loss
  drigs cp 13:out sweep                an array: sweep/0/out, sweep/1/out, …
  drigs cp --checkpoint 12: latest";

pub async fn run(args: CpArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    copy_path(&args, session).await.map_err(|mut failure| {
        if failure.code == code::NOT_FOUND && args.source.1.contains(['*', '?', '[']) {
            let cause = &failure.message;
            failure.message =
                format!("{cause}. `drigs cp` takes no patterns; name one file, or its directory");
        }
        failure
    })
}

async fn copy_path(args: &CpArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    if args.from == Some(Place::Code) && args.stored.attempt.is_some() {
        return Err(Failure::usage("all attempts get the same code; leave out --attempt"));
    }
    let path = blob::relative_path(Path::new(&args.source.1))?;
    let target = args.source.0.resolve(session).await?;
    let report = match copy_running(target, args, &path, session).await? {
        Some(report) => report,
        None => copy_finished(target, args, path, session).await?,
    };
    let warnings = Vec::from_iter(report.skipped.iter().chain(&report.changed));
    session.screen.warn(&warnings);
    let checked = report.check();
    checked.map_err(|error| Failure::failed(format!("some files were not copied: {error}")))?;
    session.screen.document.edit(|it| {
        *it = json!({ "id": target.to_string(), "done": "copied", "warnings": warnings });
    });
    Ok(())
}

async fn copy_finished(
    target: TargetRef,
    args: &CpArgs,
    path: PathBuf,
    session: &mut Session<'_>,
) -> Result<Walked, Failure> {
    let source = &args.source.1;
    let stored = match args.from {
        Some(Place::Code) => {
            let job = target.job();
            // The listing that a job's readers get leaves out its code.
            if let Some(owner) = other_owner(job, session).await? {
                let message = format!("job {job} belongs to {owner}, and its code is private");
                return Err(ApiError::new(ErrorKind::Denied, message).into());
            }
            let filter = StoredFilter::new(job, BlobKind::Files);
            StoredFiles::find(session.api, filter, session.consistency).await?
        }
        None if !args.stored.checkpoint => {
            match final_snapshot(target, args.stored, session).await? {
                Some(snapshot) => snapshot,
                None => args.stored.find(target, session).await?,
            }
        }
        _ => args.stored.find(target, session).await?,
    };
    if let Some(note) = stored.earlier_attempts(session.api, session.consistency).await {
        session.screen.note(format!("drigs: {note}"));
    }
    let attempts = match args.may_read_workers() {
        true => Attempts::find(target, args.stored.attempt, session).await?,
        false => Attempts::default(),
    };
    if attempts.may_lack_nodes && args.stored.node.is_none() {
        session.screen.warn([
            "only the worker of node 0 is read; if the attempt had more nodes, copy each with --node N",
        ]);
    }
    let reads_store = args.from != Some(Place::Worker);
    if attempts.is_empty() {
        if !reads_store {
            let message = match attempts.is_array && args.stored.attempt.is_none() {
                true => format!(
                    "no task of job {target} has run to its end; to read the others, add --attempt N"
                ),
                false => format!(
                    "no worker has a directory of job {target}; see `drigs inspect {target}`"
                ),
            };
            return Err(Failure::not_found(message));
        }
        let output = if stored.require_any().is_err() {
            stored_output(target, args, session).await?
        } else {
            None
        };
        let stored = output.unwrap_or(stored);
        stored.require_any()?;
        let destination = Destination::new(&args.destination, source, stored.is_array)?;
        return copy(stored.sources(path), destination, (target, args), session).await;
    }
    let destination = Destination::new(&args.destination, source, attempts.is_array)?;
    let (api, stored, node) = (session.api, reads_store.then_some(stored), args.stored.node);
    let output = stored_output(target, args, session).await?;
    let is_stored = output.is_some();
    let finished =
        Finished { api, attempts, stored, output, path, node, used_worker: Arc::default() };
    let mut copied = copy(finished.sources(), destination, (target, args), session).await;
    if let Err(failure) = &mut copied
        && failure.kind == Some(ErrorKind::Denied)
        && let Some(owner) = other_owner(target.job(), session).await?
    {
        let job = target.job();
        failure.message = format!(
            "job {job} belongs to {owner}, and the files that it has not stored as artifacts are private; ask {owner} to run `drigs update {job} --artifacts PATH`"
        );
    }
    let report = copied?;
    if reads_store && !is_stored && finished.used_worker.load(Relaxed) {
        session.screen.note(format!(
            "drigs: job {target} has not stored these files, so they were copied from its directory on the worker, as it is now"
        ));
    }
    Ok(report)
}

/// Returns the job's owner, if that is someone as whom the user may not act.
async fn other_owner(job: JobId, session: &Session<'_>) -> Result<Option<UserName>, Failure> {
    let Ok(detail) = session.api.job(job, session.consistency).await else { return Ok(None) };
    let user = whoami::fetch(session).await?;
    Ok(Some(detail.job.user).filter(|owner| !user.may_act_as(owner)))
}

/// Returns the final snapshot of a job that has completed on several nodes, if that stands for its artifacts. Only the snapshot has
/// what one node has renamed or deleted of the others' files.
async fn final_snapshot(
    target: TargetRef,
    args: StoredArgs,
    session: &Session<'_>,
) -> blob::Result<Option<StoredFiles>> {
    let applies = session.api.job(target.job(), session.consistency).await.is_ok_and(|it| {
        let (remote, has_completed) = (it.spec.remote(), it.job.status == TaskState::Completed);
        remote.resumable && remote.artifacts.is_empty() && it.spec.nodes() > 1 && has_completed
    });
    if !applies {
        return Ok(None);
    }
    let found = StoredArgs { checkpoint: true, ..args }.find(target, session).await?;
    let count = found.tasks().count();
    Ok(found.only_complete().filter(|it| it.tasks().count() == count))
}

/// Returns the target's stored output files, if the copy may read them.
async fn stored_output(
    target: TargetRef,
    args: &CpArgs,
    session: &Session<'_>,
) -> blob::Result<Option<StoredFiles>> {
    if args.stored.checkpoint || !matches!(args.from, None | Some(Place::Store)) {
        return Ok(None);
    }
    let found =
        StoredFiles::find_output(session.api, args.stored.filter(target), session.consistency)
            .await?;
    Ok(found.and_then(StoredFiles::only_complete))
}

fn parse_source(text: &str) -> Result<(JobArg, String), String> {
    let (target, path) = text.split_once(':').ok_or(
        "expected JOB:PATH, such as 12:out/model.pt; to send files to a job, use `drigs submit --files`, or for a running job `drigs ssh-config --install` and then `scp FILE 12.drigs:`",
    )?;
    let path =
        path.strip_prefix("../").map_or(path.to_owned(), |it| format!("{PARENT_FILES}/{it}"));
    Ok((target.parse::<JobArg>().map_err(|error| error.to_string())?, path))
}

/// Copies from a running job's working directory on its workers. Returns `None` if the copy is one for [`copy_finished`].
async fn copy_running(
    target: TargetRef,
    args: &CpArgs,
    path: &Path,
    session: &mut Session<'_>,
) -> Result<Option<Walked>, Failure> {
    let Some((attempt, nodes)) = running_attempt(target, args, session).await? else {
        return Ok(None);
    };
    let mut sources =
        worker_sources(session.api, attempt, nodes, args.stored.node, path.to_owned());
    let first = match timeout(NOTICE_DELAY, sources.next()).await {
        Ok(first) => first,
        Err(_) => {
            session.screen.note(format!(
                "waiting for the worker of job {target} to respond; `drigs workers` shows its state"
            ));
            sources.next().await
        }
    };
    let result = match first {
        Some(Err(error)) => Err((Failure::from(error), true)),
        first => {
            let destination = Destination::new(&args.destination, &args.source.1, false)?;
            // A copy to a pipe cannot start again, because part of it may already be written.
            let can_restart = !destination.is_stream();
            let sources = stream::iter(first).chain(sources).boxed();
            let copied = copy(sources, destination, (target, args), session).await;
            copied.map_err(|failure| (failure, can_restart))
        }
    };
    let (mut failure, can_restart) = match result {
        Ok(report) => return Ok(Some(report)),
        Err(error) => error,
    };
    if failure.kind == Some(ErrorKind::Denied)
        && let Some(owner) = other_owner(target.job(), session).await?
    {
        failure.message = format!(
            "job {target} belongs to {owner}, and the directory of a running job is private; its readers can copy its artifacts once it has ended"
        );
    }
    if matches!(failure.kind, Some(ErrorKind::Conflict | ErrorKind::Unavailable)) {
        if can_restart && finishes_soon(attempt.task, session).await {
            return Ok(None);
        }
        let job = attempt.task.job;
        let cause = &failure.message;
        failure.message =
            format!("{cause}. To copy the job's artifacts, run `drigs wait {job}` first");
    }
    Err(failure)
}

/// Returns the running attempt to copy from, and its number of nodes. Returns `None` if the copy is one for [`copy_finished`].
async fn running_attempt(
    target: TargetRef,
    args: &CpArgs,
    session: &mut Session<'_>,
) -> Result<Option<(AttemptId, u32)>, Failure> {
    if !args.may_read_workers() || args.stored.attempt.is_some() {
        return Ok(None);
    }
    let (job, index) = (target.job(), target.index());
    let view = match session.api.job(job, session.consistency).await {
        // Artifacts can outlive the job's record.
        Err(error) if error.kind == ErrorKind::NotFound => return Ok(None),
        detail => detail?.job,
    };
    if view.status.is_final() {
        return Ok(None);
    }
    if view.is_array && index.is_none() {
        let finished = view.tasks.completed + view.tasks.failed + view.tasks.cancelled;
        session.screen.warn([format!(
            "array job {job} has finished only {} so far; use {job}.TASK:PATH to copy from a running task",
            counted(finished, "task")
        )]);
        return Ok(None);
    }
    let id = TaskId { job, index: index.unwrap_or(0) };
    let Some(task) = session.task(id).await? else {
        return Err(Failure::not_found(format!("job {job} has no task {}", id.index)));
    };
    if task.status == TaskState::Running {
        let attempt = AttemptId { task: id, number: task.attempt };
        return Ok(Some((attempt, task.worker_names.len() as u32)));
    }
    if task.status.is_final() {
        return Ok(None);
    }
    if let Some(number) = task.earlier_run {
        let status = task.status;
        session
            .screen
            .note(format!("drigs: job {target} is {status}, so attempt {number} is read"));
        return Ok(None);
    }
    Err(Failure::failed(format!(
        "job {} is {}; wait until it runs, or read stored files with --attempt N or --checkpoint",
        target, task.status
    )))
}

async fn finishes_soon(task: TaskId, session: &Session<'_>) -> bool {
    let finishing = async {
        while !matches!(session.task(task).await, Ok(Some(task)) if task.status.is_final()) {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(FINISH_TIMEOUT, finishing).await.is_ok()
}

async fn copy(
    sources: BoxStream<'_, blob::Result<Source>>,
    destination: Destination,
    (target, args): (TargetRef, &CpArgs),
    session: &mut Session<'_>,
) -> Result<Walked, Failure> {
    let mut upload = None;
    // A snapshot leaves out the uploaded files that the job has not touched.
    if !args.overwrite && !args.stored.checkpoint && !destination.is_stream() {
        let copied = CopiedUpload {
            upload: Upload::find(session.api, target.job(), session.consistency).await?,
            path: blob::relative_path(Path::new(&args.source.1))?,
        };
        upload = Some((copied, Handle::current()));
    }
    let screen = &mut session.screen;
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let (sources, feed) = Sources::new(sources);
    let copied = Arc::new(AtomicU64::new(0));
    let (counter, is_stream) = (copied.clone(), destination.is_stream());
    let is_stdout = destination.is_stdout;
    let mut writing =
        Box::pin(blob::on_thread(move || destination.write(sources, upload, &counter)));
    let transfer = async {
        let transfer = blob::run_with(feed, &mut writing);
        match is_stream {
            true => transfer.await,
            false => {
                progress::show(screen, "copying", None, &|| copied.load(Relaxed), transfer).await
            }
        }
    };
    let result = tokio::select! {
        result = transfer => Some(result),
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
    };
    if is_stdout && (copied.load(Relaxed) > 0 || matches!(result, Some(Ok(_)))) {
        screen.document.begin_data();
    }
    match result {
        Some(Err(blob::Error::Io { source, .. })) if source.kind() == io::ErrorKind::BrokenPipe => {
            Err(source.into())
        }
        Some(result) => Ok(result?),
        None => {
            if !is_stream {
                let _ = timeout(CLEANUP_TIMEOUT, writing).await;
            }
            Err(Failure::quiet(code::INTERRUPTED))
        }
    }
}
