//! A child process that cleans up if `srun` or `salloc` is killed. A worker cannot tell a killed client from an outage, so without
//! this process a step or an allocation would keep its resources.

use std::{
    io::{self, Write as _},
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::attach::outage::{MAX_OUTAGE, RETRY_INTERVAL};
use crate::slurm::context::Context;
use crate::{Failure, attach::step::Step};
use drigs_client::api::{Api as _, ErrorKind, JobAction, TargetRef, exec::StepRequest};
use drigs_core::model::{AttemptId, JobId};

/// The subcommand of `drigs slurm` that the child process runs.
pub const COMMAND: &str = "guard";

/// A handle to the child process. When the handle is dropped or this process dies, the child carries out the latest [`Cleanup`].
#[derive(Default)]
pub struct Guard(Option<Child>);

#[derive(Serialize, Deserialize)]
pub enum Cleanup {
    CancelJob(JobId),
    CloseStep { attempt: AttemptId, request: StepRequest, nodes: Vec<u32> },
}

impl Guard {
    /// Tells the cleanup process what to do if this process dies before calling [`Guard::dismiss`]. The first call starts that
    /// process.
    pub fn set(&mut self, cleanup: &Cleanup) -> Result<(), Failure> {
        self.send(cleanup).map_err(|error| {
            Failure::failed(format!(
                "cannot start the process that cleans up after this command: {error}"
            ))
        })
    }

    /// Ends the child process without any cleanup.
    pub fn dismiss(&mut self) {
        if let Some(mut child) = self.0.take() {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }

    fn send(&mut self, cleanup: &Cleanup) -> io::Result<()> {
        if self.0.is_none() {
            let mut command = Command::new(own_program()?);
            // With its own process group, the child survives Ctrl-C and signals to this process's group.
            command.args(["slurm", COMMAND]).process_group(0);
            self.0 = Some(
                command
                    .stdin(Stdio::piped())
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .spawn()?,
            );
        }
        let line = serde_json::to_string(cleanup)? + "\n";
        self.0
            .iter_mut()
            .flat_map(|child| &mut child.stdin)
            .try_for_each(|pipe| pipe.write_all(line.as_bytes()))
    }
}

/// Runs in the child process. Waits until the parent has closed the standard input, and carries out the last cleanup received.
pub async fn run() -> Result<(), Failure> {
    let lines = io::stdin().lines().map_while(Result::ok);
    let Some(cleanup) = lines.filter_map(|line| serde_json::from_str(&line).ok()).last() else {
        return Ok(());
    };
    let context = Context::connect()?;
    match cleanup {
        Cleanup::CancelJob(job) => {
            let cancel = async {
                let once = || {
                    context.client.act(TargetRef::Job(job), JobAction::Cancel, context.user.clone())
                };
                while once().await.is_err_and(|error| error.kind == ErrorKind::Unavailable) {
                    sleep(RETRY_INTERVAL).await;
                }
            };
            // After a longer outage, the job ends by itself because no client is connected.
            let _ = timeout(MAX_OUTAGE, cancel).await;
        }
        Cleanup::CloseStep { attempt, request, nodes } => {
            let mut step = Step::new(context.client, attempt, request);
            // Without a time limit, this process belongs to the job and ends with it.
            let limit = request.abandon_after.map_or(std::time::Duration::MAX, |_| MAX_OUTAGE);
            let _ = timeout(limit, step.close(&nodes)).await;
        }
    }
    Ok(())
}

/// Returns the path of this program. In a container, only the path that the worker provides can start the program.
fn own_program() -> io::Result<PathBuf> {
    let provided = std::env::var_os("DRIGS_PROGRAM").map(PathBuf::from);
    provided.filter(|path| path.exists()).map_or_else(std::env::current_exe, Ok)
}
