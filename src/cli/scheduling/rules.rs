//! Cluster-wide rules: `drigs policy`, `quota` and `reservation`.

use clap::{Args, Subcommand};

use crate::scheduling::queues::{self, Limit};
use crate::{Cell, Failure, Screen, Session, Table};
use drigs_client::spec;
use drigs_core::model::{
    Collect as _, HalfLife, Millis, Policy, Reservation, RuleChange, Rules, UserName, WorkerId,
    counted,
};

#[derive(Args, Clone, Debug)]
pub struct PolicyArgs {
    #[command(subcommand)]
    action: Option<PolicyAction>,
}

#[derive(Clone, Debug, Subcommand)]
enum PolicyAction {
    /// Set the scheduling policy; takes effect immediately
    Set(PolicySet),
}

#[derive(Args, Clone, Debug)]
struct PolicySet {
    /// A queue order, a placement rule, or both. The order decides which job starts next: fifo, priority, fair-share (least
    /// recent usage first), drf (dominant resource fairness), srsf (least GPU time left first) or las (like srsf, with run times
    /// estimated from finished jobs). The rule decides where it runs: first-fit, best-fit, bin-pack, spread, memory-aware,
    /// topology-aware or fragmentation. Also accepts DRIGS 0.1 names,
    /// such as gang(best-fit) or MemoryAwareScheduler
    #[arg(value_name = "POLICY")]
    words: Vec<String>,
    /// Waiting time that raises a job's priority by one; `none` disables ageing
    #[arg(long, value_name = "TIME", visible_alias = "aging", value_parser = ageing)]
    ageing: Option<Limit<Millis>>,
    /// Maximum number of times a task can be preempted; 0 disables preemption
    #[arg(long, value_name = "N")]
    preemptions: Option<u32>,
    /// Time after which past usage counts half for fair-share, such as 7d
    #[arg(long, value_name = "TIME", value_parser = half_life)]
    half_life: Option<Millis>,
}

#[derive(Args, Clone, Debug)]
pub struct QuotaArgs {
    #[command(subcommand)]
    action: Option<QuotaAction>,
}

#[derive(Clone, Debug, Subcommand)]
enum QuotaAction {
    /// List quotas (the default)
    List,
    /// Set a user's GPU limit or fair-share weight
    #[command(alias = "create")]
    Set(QuotaSet),
}

#[derive(Args, Clone, Debug)]
struct QuotaSet {
    /// User name
    user: String,
    /// Maximum GPUs allocated to the user at once; `none` for no limit
    #[arg(long, value_name = "N", value_parser = queues::max_gpus)]
    max_gpus: Option<Limit<u32>>,
    /// Fair-share weight relative to other users
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000), allow_negative_numbers = true)]
    weight: Option<u32>,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ReservationAction {
    /// List reservations
    List,
    /// Create or replace a reservation
    #[command(alias = "set")]
    Create(ReserveArgs),
    /// Delete a reservation
    Delete { name: String },
}

#[derive(Args, Clone, Debug)]
pub struct ReserveArgs {
    /// Reservation name
    name: String,
    /// Workers to reserve, comma-separated
    #[arg(long, value_name = "NAMES", value_delimiter = ',', required = true)]
    workers: Vec<String>,
    /// Users allowed on the reserved workers, comma-separated
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    users: Vec<String>,
    /// Start time, such as now+1h, 16:00 or 2026-01-31T16:00 [default: now]
    #[arg(long, value_name = "TIME", visible_alias = "start", value_parser = spec::begin)]
    from: Option<spec::Begin>,
    /// Duration, such as 4h or 2d
    #[arg(long = "for", visible_alias = "duration", value_name = "TIME", value_parser = length)]
    length: Millis,
}

fn length(text: &str) -> Result<Millis, String> {
    match Millis::parse(text, Millis::from_secs(60)) {
        Ok(Millis(0)) => {
            Err(String::from("a reservation's duration must be more than 0, such as 4h"))
        }
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

fn ageing(text: &str) -> Result<Limit<Millis>, String> {
    (text != "none").then(|| length(text)).transpose().map(Limit)
}

pub(crate) fn half_life(text: &str) -> Result<Millis, String> {
    match Millis::parse(text, Millis::from_secs(60)) {
        Ok(length) if !HalfLife::RANGE.contains(&length) => {
            Err(String::from("the fair-share half-life must be from 1s to 365d, such as 7d"))
        }
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

pub async fn policy(args: PolicyArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let rules = session.api.rules(session.consistency).await?;
    let Some(PolicyAction::Set(set)) = args.action else {
        return session.screen.show(&rules.policy, |screen| policy_table(rules.policy, screen));
    };
    let text = set.words.join(" ");
    let policy = match set.words.is_empty() {
        true => rules.policy,
        false => rules.policy.with(&text).map_err(|error| Failure::usage(error.to_string()))?,
    };
    let policy = Policy {
        ageing: set.ageing.map_or(policy.ageing, |ageing| ageing.0),
        preemptions: set.preemptions.unwrap_or(policy.preemptions),
        half_life: set.half_life.or(policy.half_life),
        ..policy
    };
    session.api.change_rules(RuleChange::Policy(policy)).await?;
    session.screen.note(format!("policy: {policy}"));
    session.screen.report(&policy)
}

fn policy_table(policy: Policy, screen: &Screen<'_>) -> String {
    Table::new(&[policy])
        .column("~ORDER", |it| it.order.as_str())
        .column("PLACEMENT", |it| it.placement.as_str())
        .column(">AGEING", |it| it.ageing.map_or(Cell::from("none"), Cell::from))
        .column(">PREEMPTIONS", |it| it.preemptions)
        .when(policy.has_fair_share_settings())
        .column(">HALF-LIFE", |it| it.half_life().0)
        .draw(screen)
}

pub async fn quota(args: QuotaArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let rules = session.api.rules(session.consistency).await?;
    let Some(QuotaAction::Set(set)) = args.action else {
        return session.screen.show(&rules.users, |screen| quota_table(&rules, screen));
    };
    let name = UserName::new(set.user);
    let mut rule = rules.of_user(&name);
    rule.max_gpus = set.max_gpus.map_or(rule.max_gpus, |max| max.0);
    rule.weight = set.weight.unwrap_or(rule.weight);
    let max = match rule.max_gpus {
        Some(max) => {
            format!(
                "at most {} (running jobs continue, even above this limit)",
                counted(max, "GPU")
            )
        }
        None => String::from("no GPU limit"),
    };
    let note = format!("changed the quota of {name}: {max}, weight {}", rule.weight);
    let done = serde_json::json!({ "user": name, "done": "changed" });
    session.api.change_rules(RuleChange::User { name, rule }).await?;
    session.screen.note(note);
    session.screen.report(&done)
}

fn quota_table(rules: &Rules, screen: &Screen<'_>) -> String {
    Table::new(&Vec::from_iter(&rules.users))
        .column("~USER", |(name, _)| name)
        .column(">MAX GPUS", |(_, rule)| Cell::optional(rule.max_gpus))
        .column(">WEIGHT", |(_, rule)| rule.weight)
        .draw(screen)
}

pub async fn reservation(
    verb: ReservationAction,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    match verb {
        ReservationAction::List => reservations(session).await,
        ReservationAction::Create(args) => reserve(args, session).await,
        ReservationAction::Delete { name } => unreserve(name, session).await,
    }
}

async fn unreserve(name: String, session: &mut Session<'_>) -> Result<(), Failure> {
    session.api.change_rules(RuleChange::Unbook { name: name.clone() }).await?;
    session.screen.note(format!("cancelled reservation {name}"));
    session.screen.report(&serde_json::json!({ "reservation": name, "done": "given up" }))
}

async fn reserve(args: ReserveArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let name = args.name;
    let now = (session.screen.clock)();
    let from = match args.from {
        Some(from) => from.at(now, &session.screen.time_zone).map_err(Failure::usage)?,
        None => now,
    };
    let until = from + args.length;
    let mut workers = std::collections::BTreeSet::new();
    for worker in &args.workers {
        workers.insert(worker_id(worker, session).await?);
    }
    let users = args.users.iter().map(|user| UserName::from(user.as_str())).into_set();
    let booking = Reservation { workers, users, from, until };
    // Afterwards, the preemptible jobs may already be gone.
    let conflicts = super::conflicts::find(&booking, session).await?;
    session.api.change_rules(RuleChange::Book { name: name.clone(), booking }).await?;
    let screen = &mut session.screen;
    let (from, until) = (screen.time(from), screen.time(until));
    let workers = args.workers.join(", ");
    screen.note(format!("reserved {workers} as {name}, from {from} until {until}"));
    conflicts.iter().for_each(|it| screen.note(&it.line));
    let tasks = Vec::from_iter(conflicts.iter().flat_map(|it| &it.tasks));
    session
        .screen
        .report(&serde_json::json!({ "reservation": name, "done": "reserved", "conflicts": tasks }))
}

async fn worker_id(name: &str, session: &Session<'_>) -> Result<WorkerId, Failure> {
    let workers = session.api.workers(session.consistency).await?;
    let found = workers.iter().find(|worker| worker.name == name || worker.worker_id == name);
    let id = found.and_then(|worker| worker.worker_id.parse().ok());
    id.ok_or_else(|| {
        let names: Vec<&str> = workers.iter().map(|worker| worker.name.as_str()).collect();
        let message = format!("no worker `{name}`; known workers: {}", names.join(", "));
        Failure::not_found(message)
    })
}

async fn reservations(session: &mut Session<'_>) -> Result<(), Failure> {
    let rules = session.api.rules(session.consistency).await?;
    let workers = session.api.workers(session.consistency).await?;
    let name = |id: &WorkerId| {
        let known = workers.iter().find(|worker| worker.worker_id == id.to_string());
        known.map_or_else(|| id.to_string(), |worker| worker.name.clone())
    };
    session.screen.show(&rules.bookings, |screen| {
        Table::new(&Vec::from_iter(&rules.bookings))
            .column("~NAME", |(name, _)| name)
            .column("WORKERS", |(_, it)| it.workers.iter().map(name).collect::<Vec<_>>().join(","))
            .column("USERS", |(_, it)| queues::user_list(&it.users))
            .column("FROM", |(_, it)| screen.time(it.from))
            .column("UNTIL", |(_, it)| screen.time(it.until))
            .draw(screen)
    })
}
