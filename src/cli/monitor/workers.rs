//! `drigs workers`, and `drigs worker list|drain|maintain|resume|delete`.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Subcommand;

use super::withhold::{self, withheld_for};
use crate::{Cell, Failure, Screen, Session, Table, Watch};
use drigs_client::api::{Consistency, WorkerAction, WorkerView};
use drigs_core::model::{Gpu, Isolation, Millis, counted};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Subcommand)]
pub enum Action {
    /// List workers
    List(Watch),
    /// Stop scheduling jobs on a worker; running jobs continue
    Drain {
        /// Worker name or ID, such as gpu-box-1 or w3
        name: String,
        /// Reason, shown to all users
        #[arg(short, long, default_value = "drained by an operator")]
        reason: String,
        /// Return only when the worker's jobs have finished
        #[arg(long)]
        wait: bool,
        /// Withhold only these GPUs, by index or UUID
        #[arg(long, value_name = "LIST", value_delimiter = ',')]
        gpu: Vec<String>,
    },
    /// Prepare for a GPU reset or a driver upgrade: drain a worker, wait for its jobs, and make it close the driver
    Maintain {
        /// Worker name or ID
        name: String,
    },
    /// Resume scheduling jobs on a worker after `drain` or `maintain`
    Resume {
        /// Worker name or ID
        name: String,
        /// Offer these withheld GPUs again, by index or UUID
        #[arg(long, value_name = "LIST", value_delimiter = ',')]
        gpu: Vec<String>,
    },
    /// Remove an unreachable worker and reschedule its jobs immediately
    #[command(name = "delete", long_about = FORGET_HELP)]
    Forget {
        /// Worker name or ID
        name: String,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
}

/// Help text for the `drigs worker` commands that run on the worker's own machine, such as starting the agent.
pub const AGENT_HELP: &str = "\
On a worker's own machine (see `drigs help worker`):
  drigs worker --join HOST:PORT          Run the worker agent
  drigs worker sweep --data-dir DIR      Kill leftover job processes; list other GPU processes
  drigs worker stop-all --data-dir DIR   Stop all jobs, after the agent has been stopped";

const FORGET_HELP: &str = "\
Remove an unreachable worker and reschedule its jobs immediately.

An unreachable worker may still be running its jobs, so they are normally rescheduled only after their \
`--lost-after` time. Use `delete` only if the machine is off or you have stopped its jobs. \
Otherwise the jobs run twice until the worker reconnects and stops them.";

pub async fn list(watch: Watch, session: &mut Session<'_>) -> Result<(), Failure> {
    watch
        .run(session, async |session| {
            let workers = session.api.workers(session.consistency).await?;
            session.screen.show(&workers, |screen| table(&workers, screen))
        })
        .await
}

fn table(workers: &[WorkerView], screen: &Screen<'_>) -> String {
    let ago = |millis| format!("{} ago", Millis(millis));
    Table::new(workers)
        .column("ID", |worker| &worker.worker_id)
        .column("~NAME", |worker| &worker.name)
        .column("STATUS", |worker| Cell::health(&worker.status, "READY"))
        .column(">CPUS", |worker| format!("{}/{}", worker.cpus_used, worker.cpus))
        .column(">MEMORY", |worker| format!("{}/{}", worker.memory_used, worker.memory))
        .column(">GPUS", |worker| format!("{}/{}", worker.gpus_used, worker.gpus))
        .column(">RUNNING", |worker| worker.running)
        .when(workers.iter().any(|it| it.owner.is_some()))
        .column("~OWNER", |worker| Cell::optional(worker.owner.as_ref()))
        .when(true)
        .column("~REASON", |worker| worker.reason.clone().unwrap_or_default())
        .when(screen.is_wide())
        .column("ADDRESS", |worker| &worker.address)
        .column(">HEARD", |worker| Cell::optional(worker.heard_ms_ago.map(ago)))
        .column("VERSION", |worker| &worker.version)
        .column("ENFORCES", |worker| Cell::optional(worker.confinement.as_ref().map(limits)))
        .column("LABELS", |worker| labels(&worker.labels).join(","))
        .draw(screen)
}

pub fn labels(labels: &BTreeMap<String, String>) -> Vec<String> {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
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

pub async fn act(action: Action, session: &mut Session<'_>) -> Result<(), Failure> {
    let maintains = matches!(action, Action::Maintain { .. });
    let wait = maintains || matches!(action, Action::Drain { wait: true, .. });
    let (name, action, mut done) = match action {
        Action::List(watch) => return list(watch, session).await,
        Action::Drain { name, reason, gpu, .. } if !gpu.is_empty() => {
            return withhold::set(&name, &gpu, Some(reason), wait, session).await;
        }
        Action::Resume { name, gpu } if !gpu.is_empty() => {
            return withhold::set(&name, &gpu, None, wait, session).await;
        }
        Action::Maintain { name } => {
            (name, WorkerAction::Drain { reason: Gpu::MAINTENANCE.into() }, "draining")
        }
        Action::Drain { name, reason, .. } => (name, WorkerAction::Drain { reason }, "draining"),
        Action::Resume { name, .. } => (name, WorkerAction::Resume, "resumed"),
        Action::Forget { name, yes } => {
            let question = format!(
                "Continue only if {name} is off or its jobs have been stopped.\n\
                 Otherwise its jobs will run twice until the worker reconnects. Forget the worker?"
            );
            session.screen.confirm(&question, yes)?;
            (name, WorkerAction::Forget, "forgotten")
        }
    };
    session.api.act_on_worker(name.clone(), action).await?;
    session.screen.note(format!("{done} {name}"));
    if wait {
        wait_until_drained(&name, session).await?;
        done = "drained";
        session.screen.note(format!("{done} {name}"));
    }
    if maintains {
        withhold::confirm(
            &name,
            |it| withheld_for(it).is_some_and(|it| it.starts_with(Gpu::MAINTENANCE)),
            session,
        )
        .await?;
        session.screen.note(format!(
            "{name} has closed the GPU driver. Reset its GPUs or upgrade the driver, and then run `drigs worker resume {name}`"
        ));
    }
    session.screen.report(&serde_json::json!({ "worker": name, "done": done }))
}

async fn wait_until_drained(name: &str, session: &mut Session<'_>) -> Result<(), Failure> {
    let mut shown = String::new();
    loop {
        let workers = session.api.workers(Consistency::Linearizable).await?;
        let by_name = workers.iter().find(|it| it.name == name);
        let Some(worker) = by_name.or_else(|| workers.iter().find(|it| it.worker_id == name))
        else {
            return Err(Failure::not_found(format!(
                "{name} was removed while draining; see `drigs events --worker {name}`"
            )));
        };
        if worker.status == "READY" {
            return Err(Failure::failed(format!(
                "{name} was resumed while draining; see `drigs events --worker {name}`"
            )));
        }
        if worker.running == 0 {
            return Ok(());
        }
        let (tasks, state) = (counted(worker.running, "task"), worker.status.to_lowercase());
        let progress = format!("waiting for {tasks} on {name}, which is {state}");
        if progress != shown {
            session.screen.note(&progress);
            shown = progress;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
