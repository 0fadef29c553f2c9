//! `salloc`: allocates a job, and runs a command on this machine that can start steps in the job.

use std::{
    io::{self, IsTerminal as _},
    os::unix::process::ExitStatusExt as _,
};

use libc::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use uuid::Uuid;

use crate::slurm::allocation::{ABANDON_AFTER, Allocation, JobFacts, note};
use crate::slurm::context::{Context, variable};
use crate::slurm::job::Work;
use crate::slurm::options::{Opt, Options, Program};
use crate::slurm::variables::is_descriptive;
use crate::{Failure, attach::step::Step, context::signals::Signals};
use drigs_client::api::exec::StepRequest;
use drigs_core::model::submit_context::Variables;

pub async fn run(args: Vec<String>) -> Result<(), Failure> {
    let (options, mut command) = Options::from_args(Program::Salloc, &args)?;
    if options.print_help_or_version()? {
        return Ok(());
    }
    let options = options.over(Options::from_environment(Program::Salloc, &variable));
    options.check_support()?;
    let default_signal = if io::stdin().is_terminal() { SIGHUP } else { SIGTERM };
    let kill_signal =
        options.parse(Opt::KillCommand, drigs_client::spec::signal)?.unwrap_or(default_signal);
    if command.is_empty() {
        command.push(variable("SHELL").unwrap_or_else(|| "/bin/sh".to_owned()));
    }
    let context = Context::connect()?;
    let work = Work { name: "interactive".to_owned(), command: command.clone(), script: None };
    let Some(mut allocation) = Allocation::acquire(&context, &options, work).await? else {
        return Ok(());
    };
    let job = allocation.attempt.task.job;
    note(&options, &format!("Granted job allocation {job}"));
    if options.has(Opt::NoShell) {
        return Ok(());
    }

    let request = StepRequest { id: Uuid::new_v4(), abandon_after: Some(ABANDON_AFTER) };
    let mut step = Step::new(context.client.clone(), allocation.attempt, request);
    let facts = JobFacts::fetch(&context, &mut step).await?;
    step.close(&[]).await;
    let mut signals = Signals::catch(&[SIGINT, SIGQUIT, SIGTERM, SIGHUP])?;
    let mut child = spawn(&command, &options, facts.variables)?;
    let mut is_revoked = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            // The terminal sends SIGINT and SIGQUIT to the command itself.
            signal = signals.next() => if [SIGTERM, SIGHUP].contains(&signal.into()) {
                send_signal(&child, signal.into());
            },
            () = allocation.ended(), if !is_revoked => {
                is_revoked = true;
                note(&options, &format!("Job allocation {job} has been revoked."));
                send_signal(&child, kill_signal);
            }
        }
    };
    let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8;
    if !is_revoked {
        note(&options, &format!("Relinquishing job allocation {job}"));
    }
    allocation.release(code).await;
    if code == 0 { Ok(()) } else { Err(Failure::quiet(code)) }
}

fn spawn(words: &[String], options: &Options, variables: Variables) -> Result<Child, Failure> {
    let mut command = Command::new(&words[0]);
    // Inside another job, that job's variables would describe the wrong allocation.
    if variable("SLURM_JOB_ID").is_some() {
        let names = std::env::vars_os().map(|(name, _)| name);
        names
            .filter(|name| is_descriptive(&name.to_string_lossy()))
            .for_each(|name| _ = command.env_remove(name));
    }
    command.args(&words[1..]).envs(variables);
    if let Some(dir) = options.text(Opt::Chdir) {
        command.current_dir(dir);
    }
    command.spawn().map_err(|error| Failure::failed(format!("cannot run `{}`: {error}", words[0])))
}

fn send_signal(child: &Child, signal: i32) {
    let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    if let Some((pid, signal)) = pid.zip(Signal::from_named_raw(signal)) {
        // The command may have just exited.
        let _ = kill_process(pid, signal);
    }
}
