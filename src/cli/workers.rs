//! `drigs workers`, and `drigs worker drain|resume|forget`.

use std::io::{self, BufRead as _, IsTerminal as _};

use clap::{Args, Subcommand};

use crate::cli::{
    Session,
    failure::{Failure, code},
    screen::{Cell, Screen, Table},
    watch::Watch,
};
use crate::model::{Isolation, Millis};
use crate::rpc::api::{Api, WorkerAction, WorkerView};

#[derive(Args, Clone, Debug)]
pub struct WorkersArgs {
    #[command(flatten)]
    watch: Watch,
}

#[derive(Args, Clone, Debug)]
#[command(after_help = AGENT_HELP)]
pub struct WorkerArgs {
    #[command(subcommand)]
    verb: Action,
}

#[derive(Clone, Debug, Subcommand)]
enum Action {
    /// Stop scheduling jobs on a worker; running jobs continue
    Drain {
        /// Worker name or ID, such as gpu-box-1 or w3
        name: String,
        /// Reason, shown to all users
        #[arg(short, long, default_value = "drained by an operator")]
        reason: String,
    },
    /// Resume scheduling jobs on a drained worker
    Resume {
        /// Worker name or ID
        name: String,
    },
    /// Remove an unreachable worker and reschedule its jobs immediately
    #[command(long_about = FORGET_HELP)]
    Forget {
        /// Worker name or ID
        name: String,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
}

/// Help for the agent's commands, which share the name `drigs worker`.
const AGENT_HELP: &str = "\
On a worker's own machine (each has its own --help):
  drigs worker --join HOST:PORT          Run the worker agent
  drigs worker sweep --data-dir DIR      Kill leftover job processes; list other GPU processes
  drigs worker stop-all --data-dir DIR   Stop all jobs, after the agent has been stopped";

const FORGET_HELP: &str = "\
Remove an unreachable worker and reschedule its jobs immediately.

An unreachable worker may still be running its jobs, so they are normally rescheduled only after their \
`--lost-after` time. Use `forget` only if the machine is off or you have stopped its jobs. \
Otherwise the jobs run twice until the worker reconnects and stops them.";

pub async fn list(args: WorkersArgs, session: &mut Session<'_, impl Api>) -> Result<(), Failure> {
    args.watch
        .run(session, async |session: &mut Session<'_, _>| {
            let workers = session.api.workers(session.consistency).await?;
            session.screen.show(&workers, |screen| table(&workers, screen).draw(screen))
        })
        .await
}

fn table(workers: &[WorkerView], screen: &Screen<'_>) -> Table {
    let narrow = ["ID", "~NAME", "STATUS", ">CPUS", ">MEMORY", ">GPUS", ">RUNNING", "~REASON"];
    let wide = ["ADDRESS", ">HEARD", "VERSION", "ENFORCES", "LABELS"];
    let more = if screen.is_wide() { &wide[..] } else { &[] };
    let mut table = Table::new(narrow.into_iter().chain(more.iter().copied()));
    for worker in workers {
        let mut cells: Vec<Cell> = vec![
            (&worker.worker_id).into(),
            (&worker.name).into(),
            Cell::health(&worker.status, "READY"),
            format!("{}/{}", worker.cpus_used, worker.cpus).into(),
            format!("{}/{}", worker.memory_used, worker.memory).into(),
            format!("{}/{}", worker.gpus_used, worker.gpus).into(),
            worker.running.into(),
            worker.reason.as_deref().unwrap_or_default().into(),
        ];
        if screen.is_wide() {
            let heartbeat = worker.heard_ms_ago.map(|ago| format!("{} ago", Millis(ago)));
            let labels = worker.labels.iter().map(|(key, value)| format!("{key}={value}"));
            let labels: Vec<String> = labels.collect();
            cells.extend([
                Cell::from(&worker.address),
                heartbeat.unwrap_or_default().into(),
                (&worker.version).into(),
                worker.confinement.as_ref().map(limits).unwrap_or_default().into(),
                labels.join(",").into(),
            ]);
        }
        table.row(cells);
    }
    table
}

/// Lists the resource limits that the worker enforces on jobs.
pub fn limits(isolation: &Isolation) -> &'static str {
    match (isolation.memory, isolation.cpus) {
        (true, true) => "memory,cpus",
        (true, false) => "memory",
        (false, true) => "cpus",
        (false, false) => "nothing",
    }
}

pub async fn act(args: WorkerArgs, session: &mut Session<'_, impl Api>) -> Result<(), Failure> {
    let (name, action, done) = match args.verb {
        Action::Drain { name, reason } => (name, WorkerAction::Drain { reason }, "draining"),
        Action::Resume { name } => (name, WorkerAction::Resume, "resumed"),
        Action::Forget { name, yes } => {
            if !yes && io::stdin().is_terminal() {
                confirm(&name, session)?;
            }
            (name, WorkerAction::Forget, "forgotten")
        }
    };
    session.api.act_on_worker(name.clone(), action).await?;
    session.screen.note(format!("{done} {name}"));
    session.screen.report(&serde_json::json!({ "worker": name, "done": done }))
}

/// Prompts for confirmation of `worker forget`. Non-interactive callers are not prompted.
fn confirm<A>(name: &str, session: &mut Session<'_, A>) -> Result<(), Failure> {
    session.screen.note(format!(
        "Continue only if {name} is off or its jobs have been stopped.\n\
         Otherwise its jobs will run twice until it reconnects. Forget it? [y/N]"
    ));
    let mut answer = String::new();
    let _ = io::stdin().lock().read_line(&mut answer);
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new(code::FAILED, "aborted; the worker was not removed")),
    }
}
