//! Cluster-wide scheduling rules: `drigs policy`, `quota`, `reserve` and `reservations`.

use clap::{Args, Subcommand};

use crate::cli::{
    Session,
    failure::{Failure, code},
    screen::{Cell, Table},
};
use crate::model::{Millis, Policy, Reservation, RuleChange, Rules, UserName, WorkerId, counted};
use crate::rpc::api::Api;
use crate::spec;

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
    /// A queue order (fifo, priority, drf, srsf, las), a placement rule (first-fit, best-fit, bin-pack, spread, memory-aware,
    /// topology-aware, fragmentation), or both. Also accepts DRIGS 0.1 names, such as gang(best-fit) or MemoryAwareScheduler
    #[arg(value_name = "POLICY")]
    words: Vec<String>,
    /// Waiting time that raises a job's priority by one; `none` disables ageing
    #[arg(long, value_name = "TIME", value_parser = ageing)]
    ageing: Option<Ageing>,
    /// Maximum number of times a task can be preempted; 0 disables preemption
    #[arg(long, value_name = "N")]
    preemptions: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
struct Ageing(Option<Millis>);

#[derive(Args, Clone, Debug)]
pub struct QuotaArgs {
    #[command(subcommand)]
    action: Option<QuotaAction>,
}

#[derive(Clone, Debug, Subcommand)]
enum QuotaAction {
    /// Set a user's GPU limit or fair-share weight
    Set(QuotaSet),
}

#[derive(Args, Clone, Debug)]
struct QuotaSet {
    /// User name
    user: String,
    /// Maximum GPUs allocated to the user at once; `none` for no limit
    #[arg(long, value_name = "N", value_parser = crate::cli::queues::max_gpus)]
    max_gpus: Option<crate::cli::queues::MaxGpus>,
    /// Fair-share weight relative to other users
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000), allow_negative_numbers = true)]
    weight: Option<u32>,
}

#[derive(Args, Clone, Debug)]
pub struct ReserveArgs {
    /// Reservation name
    name: String,
    /// Workers to reserve, comma-separated
    #[arg(long, value_name = "NAMES", value_delimiter = ',', required_unless_present = "cancel")]
    workers: Vec<String>,
    /// Users allowed on the reserved workers, comma-separated
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    users: Vec<String>,
    /// Start time, such as now+1h, 16:00 or 2026-01-31T16:00 [default: now]
    #[arg(long, value_name = "TIME", value_parser = spec::begin)]
    from: Option<spec::Begin>,
    /// Duration, such as 4h or 2d
    #[arg(long = "for", value_name = "TIME", value_parser = length, required_unless_present = "cancel")]
    length: Option<Millis>,
    /// Cancel the reservation
    #[arg(long, conflicts_with_all = ["workers", "users", "from", "length"])]
    cancel: bool,
}

fn length(text: &str) -> Result<Millis, String> {
    match Millis::parse(text, Millis::from_secs(60)) {
        Ok(Millis(0)) => Err(String::from("must be more than 0")),
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

fn ageing(text: &str) -> Result<Ageing, String> {
    match text {
        "none" => Ok(Ageing(None)),
        _ => length(text).map(|length| Ageing(Some(length))),
    }
}

pub async fn policy(args: PolicyArgs, session: &mut Session<'_, impl Api>) -> Result<(), Failure> {
    let rules = session.api.rules(session.consistency).await?;
    let Some(PolicyAction::Set(set)) = args.action else {
        return session.screen.show(&rules.policy, |screen| show_policy(rules.policy).draw(screen));
    };
    let text = set.words.join(" ");
    let policy = match set.words.is_empty() {
        true => rules.policy,
        false => rules.policy.with(&text).map_err(|error| Failure::usage(error.to_string()))?,
    };
    let policy = Policy {
        ageing: set.ageing.map_or(policy.ageing, |ageing| ageing.0),
        preemptions: set.preemptions.unwrap_or(policy.preemptions),
        ..policy
    };
    session.api.change_rules(RuleChange::Policy(policy)).await?;
    session.screen.note(format!("policy: {policy}"));
    session.screen.report(&policy)
}

fn show_policy(policy: Policy) -> Table {
    let mut table = Table::new(["~ORDER", "PLACEMENT", ">AGEING", ">PREEMPTIONS"]);
    table.row([
        policy.order.as_str().into(),
        policy.placement.as_str().into(),
        policy.ageing.map_or(String::from("none"), |length| length.to_string()).into(),
        policy.preemptions.into(),
    ]);
    table
}

pub async fn quota(args: QuotaArgs, session: &mut Session<'_, impl Api>) -> Result<(), Failure> {
    let rules = session.api.rules(session.consistency).await?;
    let Some(QuotaAction::Set(set)) = args.action else {
        return session.screen.show(&rules.users, |screen| show_users(&rules).draw(screen));
    };
    let name = UserName::new(set.user);
    let mut rule = rules.of_user(&name);
    rule.max_gpus = set.max_gpus.map_or(rule.max_gpus, |max| max.0);
    rule.weight = set.weight.unwrap_or(rule.weight);
    let max = match rule.max_gpus {
        Some(max) => {
            format!("at most {} (running jobs continue)", counted(max, "GPU"))
        }
        None => String::from("no GPU limit"),
    };
    let note = format!("changed the quota of {name}: {max}, weight {}", rule.weight);
    let done = serde_json::json!({ "user": name, "done": "changed" });
    session.api.change_rules(RuleChange::User { name, rule }).await?;
    session.screen.note(note);
    session.screen.report(&done)
}

fn show_users(rules: &Rules) -> Table {
    let mut table = Table::new(["~USER", ">MAX GPUS", ">WEIGHT"]);
    for (name, rule) in &rules.users {
        let max = rule.max_gpus.map(|max| max.to_string()).unwrap_or_default();
        table.row([name.as_str().into(), max.into(), rule.weight.into()]);
    }
    table
}

pub async fn reserve(
    args: ReserveArgs,
    session: &mut Session<'_, impl Api>,
) -> Result<(), Failure> {
    let name = args.name;
    if args.cancel {
        session.api.change_rules(RuleChange::Unbook { name: name.clone() }).await?;
        session.screen.note(format!("cancelled reservation {name}"));
        return session
            .screen
            .report(&serde_json::json!({ "reservation": name, "done": "given up" }));
    }
    let now = (session.screen.clock)();
    let from = match args.from {
        Some(from) => from.at(now, &session.screen.time_zone).map_err(Failure::usage)?,
        None => now,
    };
    let until = from + args.length.unwrap_or_default();
    let mut workers = std::collections::BTreeSet::new();
    for worker in &args.workers {
        workers.insert(worker_id(worker, session).await?);
    }
    let users = args.users.iter().map(|user| UserName::from(user.as_str())).collect();
    let booking = Reservation { workers, users, from, until };
    session.api.change_rules(RuleChange::Book { name: name.clone(), booking }).await?;
    let screen = &mut session.screen;
    let (from, until) = (screen.time(from), screen.time(until));
    let workers = args.workers.join(", ");
    screen.note(format!("reserved {workers} as {name}, from {from} until {until}"));
    session.screen.report(&serde_json::json!({ "reservation": name, "done": "reserved" }))
}

async fn worker_id(name: &str, session: &Session<'_, impl Api>) -> Result<WorkerId, Failure> {
    let workers = session.api.workers(session.consistency).await?;
    let found = workers.iter().find(|worker| worker.name == name || worker.worker_id == name);
    let id = found.and_then(|worker| worker.worker_id.parse().ok());
    id.ok_or_else(|| {
        let names: Vec<&str> = workers.iter().map(|worker| worker.name.as_str()).collect();
        let message = format!("no worker `{name}`; known workers: {}", names.join(", "));
        Failure::new(code::NOT_FOUND, message)
    })
}

pub async fn reservations(session: &mut Session<'_, impl Api>) -> Result<(), Failure> {
    let rules = session.api.rules(session.consistency).await?;
    let workers = session.api.workers(session.consistency).await?;
    let name = |id: &WorkerId| {
        let known = workers.iter().find(|worker| worker.worker_id == id.to_string());
        known.map_or_else(|| id.to_string(), |worker| worker.name.clone())
    };
    session.screen.show(&rules.bookings, |screen| {
        let mut table = Table::new(["~NAME", "WORKERS", "USERS", "FROM", "UNTIL"]);
        for (label, booking) in &rules.bookings {
            let names: Vec<String> = booking.workers.iter().map(name).collect();
            let users: Vec<&str> = booking.users.iter().map(UserName::as_str).collect();
            table.row([
                label.as_str().into(),
                names.join(",").into(),
                users.join(",").into(),
                Cell::from(screen.time(booking.from)),
                Cell::from(screen.time(booking.until)),
            ]);
        }
        table.draw(screen)
    })
}
