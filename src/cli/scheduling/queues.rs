//! `drigs queue`: lists, changes and deletes queues.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};

use crate::{Cell, Failure, Screen, Session, Table, Watch};
use drigs_client::api::QueueView;
use drigs_client::spec;
use drigs_core::model::{
    IdleGpuRule, Millis, Queue, QueueLimits, UserName, WorkerName, check_user, counted,
};

#[derive(Clone, Debug, Subcommand)]
pub enum Action {
    /// List queues
    List(Watch),
    /// Create a queue, or change its settings
    #[command(visible_alias = "create")]
    Set(Box<QueueSetArgs>),
    /// Delete a queue, which must have no unfinished jobs
    Delete { name: String },
}

#[derive(Args, Clone, Debug)]
pub struct QueueSetArgs {
    /// Queue name
    name: String,
    /// Queue priority; higher runs first, regardless of job priority
    #[arg(long, value_name = "N", value_parser = spec::priority, allow_negative_numbers = true)]
    priority: Option<u32>,
    /// Fair-share weight relative to other queues
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000), allow_negative_numbers = true)]
    weight: Option<u32>,
    /// Maximum GPUs allocated to the queue at once; `none` for no limit
    #[arg(long, value_name = "N", value_parser = max_gpus)]
    max_gpus: Option<Limit<u32>>,
    /// GPUs guaranteed to the queue; other queues may borrow them while they are idle
    #[arg(long, value_name = "N")]
    guaranteed_gpus: Option<u32>,
    /// Stop a job whose GPUs stay idle for this long, such as 1h; `none` for no limit
    #[arg(long, value_name = "TIME", value_parser = idle_time)]
    idle_gpu_timeout: Option<Limit<Millis>>,
    /// Warn in a job's output when its GPUs stay idle for this long; `none` for half of the timeout, if there is one
    #[arg(long, value_name = "TIME", value_parser = idle_time)]
    idle_gpu_warning: Option<Limit<Millis>>,
    /// Users allowed to submit, comma-separated; `all` for everyone
    #[arg(long, value_name = "USERS", value_parser = users)]
    users: Option<Users>,
    /// Time limit of jobs that set none: 30m, 4h or 2d; `none` to use --max-time
    #[arg(long, value_name = "TIME", value_parser = time_limit)]
    default_time: Option<Limit<Millis>>,
    /// Longest time limit that a job may have; `none` for no limit
    #[arg(long, value_name = "TIME", value_parser = time_limit)]
    max_time: Option<Limit<Millis>>,
    /// Highest priority that a job may have; `none` for no limit
    #[arg(long, value_name = "N", value_parser = max_priority, allow_negative_numbers = true)]
    max_priority: Option<Limit<u32>>,
    /// Workers on which the queue's jobs may start: gpu1,gpu2 or `gpu[1-4]`; `all` for every worker
    #[arg(long, value_name = "WORKERS", value_parser = workers)]
    workers: Option<BTreeSet<WorkerName>>,
    /// Reject new jobs; existing jobs still run
    #[arg(long, conflicts_with = "open")]
    close: bool,
    /// Accept new jobs
    #[arg(long)]
    open: bool,
}

/// The value of a flag that sets a limit, or removes it with `none`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit<T>(pub(crate) Option<T>);

fn time_limit(text: &str) -> Result<Limit<Millis>, String> {
    (text != "none").then(|| spec::time_limit(text)).transpose().map(Limit)
}

fn max_priority(text: &str) -> Result<Limit<u32>, String> {
    (text != "none").then(|| spec::priority(text)).transpose().map(Limit)
}

fn workers(text: &str) -> Result<BTreeSet<WorkerName>, String> {
    if text == "all" { Ok(BTreeSet::new()) } else { spec::worker_names(text) }
}

impl QueueSetArgs {
    /// Returns the queue's new limits, or `None` if no flag changes them.
    fn limits(&self, old: &QueueLimits) -> Option<QueueLimits> {
        let limits = QueueLimits {
            default_time: self.default_time.map_or(old.default_time, |it| it.0),
            max_time: self.max_time.map_or(old.max_time, |it| it.0),
            max_priority: self.max_priority.map_or(old.max_priority, |it| it.0),
            workers: self.workers.as_ref().unwrap_or(&old.workers).clone(),
        };
        (limits != *old).then_some(limits)
    }
}

/// The users who may submit jobs to a queue. An empty set allows everyone.
#[derive(Clone, Debug)]
struct Users(BTreeSet<UserName>);

fn users(text: &str) -> Result<Users, String> {
    if text.trim() == "all" {
        return Ok(Users(BTreeSet::new()));
    }
    let names = text.split(',').map(str::trim);
    names
        .map(|name| match check_user(name) {
            Ok(()) if name == "all" => {
                Err(String::from("`all` cannot be combined with user names, because it already means every user; give either `all` or a list of users"))
            }
            Ok(()) => Ok(UserName::from(name)),
            Err(error) => Err(error.message),
        })
        .collect::<Result<_, _>>()
        .map(Users)
}

pub(crate) fn max_gpus(text: &str) -> Result<Limit<u32>, String> {
    match (text, text.parse()) {
        ("none", _) => Ok(Limit(None)),
        (_, Ok(max)) => Ok(Limit(Some(max))),
        (_, Err(_)) => Err(format!("expected a number of GPUs or `none`, got `{text}`")),
    }
}

fn idle_time(text: &str) -> Result<Limit<Millis>, String> {
    let time = (text != "none").then(|| Millis::parse(text, Millis::from_secs(60)));
    time.transpose().map(Limit).map_err(|error| error.to_string())
}

pub async fn run(action: Action, session: &mut Session<'_>) -> Result<(), Failure> {
    match action {
        Action::List(watch) => list(watch, session).await,
        Action::Set(args) => set(*args, session).await,
        Action::Delete { name } => delete(&name, session).await,
    }
}

async fn delete(name: &str, session: &mut Session<'_>) -> Result<(), Failure> {
    session.api.delete_queue(name.to_owned()).await?;
    report(name, "deleted", session)
}

async fn list(watch: Watch, session: &mut Session<'_>) -> Result<(), Failure> {
    watch
        .run(session, async |session| {
            let queues = session.api.queues(session.consistency).await?;
            session.screen.show(&queues, |screen| table(&queues, screen))
        })
        .await
}

fn table(queues: &[QueueView], screen: &Screen<'_>) -> String {
    Table::new(queues)
        .column("~NAME", |it| &it.name)
        .column("STATE", |it| Cell::health(if it.queue.open { "OPEN" } else { "CLOSED" }, "OPEN"))
        .column(">PRIORITY", |it| it.queue.priority)
        .column(">WEIGHT", |it| it.queue.weight)
        .column(">MAX GPUS", |it| Cell::optional(it.queue.max_gpus))
        .column(">GUARANTEED", |it| it.queue.guaranteed_gpus)
        .column(">WAITING", |it| it.waiting_jobs)
        .column(">ACTIVE", |it| it.active_tasks)
        .when(queues.iter().any(|it| it.queue.limits.is_some()))
        .column(">DEFAULT TIME", |it| Cell::optional(it.queue.limits().default_time))
        .column(">MAX TIME", |it| Cell::optional(it.queue.limits().max_time))
        .column(">MAX PRIORITY", |it| Cell::optional(it.queue.limits().max_priority))
        .column("~WORKERS", |it| worker_list(&it.queue.limits().workers))
        .when(queues.iter().any(|it| it.queue.idle_gpus.warn_after().is_some()))
        .column(">IDLE WARNING", |it| Cell::optional(it.queue.idle_gpus.warn_after()))
        .column(">IDLE TIMEOUT", |it| Cell::optional(it.queue.idle_gpus.timeout))
        .when(screen.is_wide())
        .column("USERS", |it| {
            if it.queue.users.is_empty() { String::from("all") } else { user_list(&it.queue.users) }
        })
        .draw(screen)
}

pub fn user_list(users: &BTreeSet<UserName>) -> String {
    users.iter().map(UserName::as_str).collect::<Vec<_>>().join(",")
}

fn worker_list(workers: &BTreeSet<WorkerName>) -> String {
    let names: Vec<_> = workers.iter().map(WorkerName::as_str).collect();
    if names.is_empty() { String::from("all") } else { names.join(",") }
}

/// Warns about names in a queue's worker list that match no worker. They are allowed, because a worker may join later.
async fn warn_if_unknown(
    mut names: BTreeSet<WorkerName>,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let workers = session.api.workers(session.consistency).await?;
    names.retain(|name| workers.iter().all(|worker| worker.name != name.as_str()));
    if !names.is_empty() {
        session.screen.note(format!(
            "drigs: warning: no worker is named {}; `drigs workers` lists them",
            worker_list(&names)
        ));
    }
    Ok(())
}

/// Warns if the queues' guarantees add up to more GPUs than the cluster has.
async fn warn_if_overcommitted(session: &mut Session<'_>) -> Result<(), Failure> {
    let queues = session.api.queues(session.consistency).await?;
    let guaranteed: u64 = queues.iter().map(|view| u64::from(view.queue.guaranteed_gpus)).sum();
    let gpus = session.api.gpus(session.consistency).await?.len() as u64;
    if guaranteed > gpus {
        session.screen.note(format!(
            "drigs: warning: queues are guaranteed {}, but the cluster has only {gpus}",
            counted(guaranteed, "GPU")
        ));
    }
    Ok(())
}

/// Creates or updates a queue. Settings without a flag keep their values.
async fn set(args: QueueSetArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let existing = session.api.queues(session.consistency).await?;
    let existing = existing.into_iter().find(|view| view.name == args.name);
    let verb = if existing.is_some() { "changed" } else { "created" };
    let old = existing.map(|view| view.queue).unwrap_or_default();
    let queue = Queue {
        limits: args.limits(old.limits()),
        priority: args.priority.unwrap_or(old.priority),
        weight: args.weight.unwrap_or(old.weight),
        max_gpus: args.max_gpus.map_or(old.max_gpus, |max| max.0),
        guaranteed_gpus: args.guaranteed_gpus.unwrap_or(old.guaranteed_gpus),
        idle_gpus: IdleGpuRule {
            warning: args.idle_gpu_warning.map_or(old.idle_gpus.warning, |time| time.0),
            timeout: args.idle_gpu_timeout.map_or(old.idle_gpus.timeout, |time| time.0),
        },
        open: args.open || (old.open && !args.close),
        users: args.users.map_or(old.users, |users| users.0),
    };
    if let Some(max) = queue.max_gpus.filter(|max| *max < queue.guaranteed_gpus) {
        let guaranteed = counted(queue.guaranteed_gpus, "GPU");
        return Err(Failure::usage(format!(
            "queue {} cannot be guaranteed {guaranteed} with a limit of {max}, because the guarantee must not exceed the limit; lower --guaranteed-gpus or raise --max-gpus",
            args.name
        )));
    }
    session.api.put_queue(args.name.clone(), queue).await?;
    if args.guaranteed_gpus.is_some() {
        warn_if_overcommitted(session).await?;
    }
    if let Some(names) = args.workers {
        warn_if_unknown(names, session).await?;
    }
    report(&args.name, verb, session)
}

fn report(name: &str, verb: &str, session: &mut Session<'_>) -> Result<(), Failure> {
    session.screen.note(format!("{verb} queue {name}"));
    session.screen.report(&serde_json::json!({ "queue": name, "done": verb }))
}
