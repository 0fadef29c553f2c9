//! `drigs run`: submits a job, follows its output, and exits with its exit code.

mod connection;
mod input;
mod relay;
mod stdout;

use std::cell::RefCell;

use libc::{SIGINT, SIGPIPE, SIGTERM};

use self::input::Input;
use crate::context::signals::{Signals, killed_by};
use crate::{
    Failure, Session,
    job::{submit, wait},
};
use drigs_client::api::{ErrorKind, JobAction, TargetRef};
use drigs_core::model::{JobId, JobSpec, TaskId, TaskState, submit_context::RELAYED_STREAMS};

pub const USAGE: &str = "drigs run [OPTIONS] -- COMMAND [ARG]…\n       drigs run [OPTIONS] SCRIPT [ARG]…\n       drigs run [OPTIONS] FILE.yaml";
pub const EXAMPLES: &str = "\
Examples:
  drigs run --project -G 1 -- python train.py
  drigs run --project -G 1 --sweep lr=0.1,0.01 --artifacts out -- python train.py --lr {lr}
  drigs run -G 1 -- nvidia-smi";
pub const DETAILS: &str = "Takes the flags of `drigs submit`. A pipe or file on stdin reaches the command, and a redirected stdout gets only the command's stdout.\nCtrl-C cancels the job; a second Ctrl-C stops waiting for it to exit.";

pub async fn run(args: submit::SubmitArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let mut input = None;
    let submitted = submit::submit(&args, &mut |spec| input = relay_streams(spec), session).await?;
    let Some(id) = submitted.and_then(|submitted| submitted.job_id) else { return Ok(()) };
    let mut signals = Signals::catch(&[SIGINT, SIGTERM])?;
    session.screen.note(format!("submitted job {id}"));
    session.screen.document.begin_data();
    let (api, user) = (session.api, session.user.clone());
    let cancel = async || match api.act(TargetRef::Job(id), JobAction::Cancel, user.clone()).await {
        Err(error) if error.kind != ErrorKind::Conflict => {
            let message =
                format!("cannot cancel job {id}: {}; use `drigs cancel {id}`", error.message);
            Err(Failure { message, ..error.into() })
        }
        Ok(_) | Err(_) => Ok(()),
    };
    let mut following = Box::pin(async {
        let defect = match print_output(id, input, session).await {
            // Like a local command, the job ends when its output is no longer read.
            Err(failure) if failure.code == 0 => {
                return cancel().await.and(Err(killed_by(SIGPIPE as u8)));
            }
            Err(failure) if failure.kind.is_none() => return cancel().await.and(Err(failure)),
            Err(failure) => {
                session.screen.note(format!("({}; waiting for job {id})", failure.message));
                (!cfg!(test) && !stdout::relayed().is_empty())
                    .then(|| format!("stdout lacks the output of job {id}; see `drigs logs {id}`"))
            }
            Ok(found) => found,
        };
        let finished = wait::poll(&[id], None, session).await.map_err(|failure| {
            let message = format!(
                "{}; job {id} was not cancelled, see `drigs logs -f {id}`",
                failure.message
            );
            Failure { message, ..failure }
        })?;
        wait::print_warnings(&finished, session);
        for job in finished.iter().filter(|job| job.status != TaskState::Completed) {
            session.screen.note(wait::summary(job));
            wait::print_left_behind(job, session).await;
        }
        crate::data::output_files::print_hint(TargetRef::Job(id), session).await;
        wait::exit_status(&finished).and(defect.map_or(Ok(()), |it| Err(Failure::failed(it))))
    });
    let ids = [id];
    let signal = tokio::select! {
        result = &mut following => return result,
        never = Box::pin(wait::report_lost_directories(api, &ids)) => match never {},
        signal = signals.next() => signal,
    };
    cancel().await?;
    // Show what the job prints while it shuts down.
    tokio::select! {
        _ = following => {}
        _ = signals.next() => {}
    }
    Err(killed_by(signal))
}

/// Marks the streams that the job exchanges with this process, and returns its input.
fn relay_streams(spec: &mut JobSpec) -> Option<Input> {
    // Unit tests share their process's streams.
    if cfg!(test) {
        return None;
    }
    let takes_input = spec.array.is_none() && spec.batch().stdio.stdin.is_none();
    let input = takes_input.then(Input::of_stdin).flatten();
    let streams = [input.as_ref().map(|_| "stdin").as_slice(), stdout::relayed()].concat();
    spec.env.extend((!streams.is_empty()).then(|| (RELAYED_STREAMS.to_owned(), streams.join(","))));
    input
}

/// Streams the output of each of the job's tasks, one task after another. Returns why a redirected stdout is not exactly theirs, if it
/// is not.
async fn print_output(
    job: JobId,
    input: Option<Input>,
    session: &mut Session<'_>,
) -> Result<Option<String>, Failure> {
    let spec = session.api.job(job, session.consistency).await?.spec;
    let (indices, mut defect) = (spec.indices(), None);
    let input = input.filter(|_| spec.relays("stdin")).map(RefCell::new);
    for task in indices.iter().map(|index| TaskId { job, index }) {
        match Box::pin(relay::follow(task, &spec, input.as_ref(), session)).await {
            // The task never started, which the job's summary explains.
            Err(failure) if failure.kind == Some(ErrorKind::Conflict) => {}
            Err(failure) if failure.kind.is_some() && spec.relays("stdout") => {
                defect = Some(format!("the output of {task} is incomplete: {}", failure.message));
            }
            Err(failure) if failure.kind.is_some() => {
                session.screen.note(format!("({task}: {})", failure.message));
            }
            other => defect = defect.or(other?),
        }
    }
    Ok(defect)
}
