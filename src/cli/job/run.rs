//! `drigs run`: submits a job, follows its output, and exits with its exit code.

use libc::{SIGINT, SIGPIPE, SIGTERM};

use crate::context::signals::{Signals, killed_by};
use crate::{
    Failure, Session,
    job::{logs, submit, wait},
};
use drigs_client::api::{ErrorKind, JobAction, TargetRef};
use drigs_core::model::{JobId, TaskId, TaskState};

pub const USAGE: &str = "drigs run [OPTIONS] -- COMMAND [ARG]…\n       drigs run [OPTIONS] SCRIPT [ARG]…\n       drigs run [OPTIONS] FILE.yaml";
pub const EXAMPLES: &str = "\
Examples:
  drigs run --project -G 1 -- python train.py
  drigs run --project -G 1 --sweep lr=0.1,0.01 --artifacts out -- python train.py --lr {lr}
  drigs run -G 1 -- nvidia-smi";
pub const DETAILS: &str = "Takes the flags of `drigs submit`. Ctrl-C cancels the job; a second Ctrl-C stops waiting for it to exit.";

pub async fn run(args: submit::SubmitArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let submitted = submit::submit(&args, session).await?;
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
        match print_output(id, session).await {
            // Like a local command, the job ends when its output is no longer read.
            Err(failure) if failure.code == 0 => {
                return cancel().await.and(Err(killed_by(SIGPIPE as u8)));
            }
            Err(failure) => {
                session.screen.note(format!("({}; waiting for job {id})", failure.message))
            }
            Ok(()) => {}
        }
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
        }
        crate::data::output_files::print_hint(TargetRef::Job(id), session).await;
        wait::exit_status(&finished)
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

/// Streams the output of each of the job's tasks, one task after another.
async fn print_output(job: JobId, session: &mut Session<'_>) -> Result<(), Failure> {
    let spec = session.api.job(job, session.consistency).await?.spec;
    let indices = spec.indices();
    for task in indices.iter().map(|index| TaskId { job, index }) {
        match logs::follow(task, session).await {
            // The task never started, which the job's summary explains.
            Err(failure) if failure.kind == Some(ErrorKind::Conflict) => {}
            Err(failure) if failure.kind.is_some() => {
                session.screen.note(format!("({task}: {})", failure.message));
            }
            other => other?,
        }
    }
    Ok(())
}
