//! `drigs simulate TRACE`: replays a job trace under several scheduling policies and compares them.

use std::{
    fs,
    io::Read as _,
    num::NonZero,
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::{Failure, Screen, Session, Table, scheduling::rules::half_life, screen::progress};
use drigs_client::spec;
use drigs_core::model::{
    Millis, PlacementRule, Policy, QueueOrder, Sort as _, counted, text::decode,
};
use drigs_core::replay::{self, Filled, Machine, Replay, Report, Trace, UserReport, WaitBySize};

#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub struct SimulateArgs {
    /// Job trace: output of `drigs usage --export` or `sacct --parsable2`, Standard Workload Format (SWF), or CSV as in the public
    /// openb or Muri GPU traces; - for stdin
    trace: PathBuf,
    /// File that lists the machines; overrides those in the trace
    #[arg(long, value_name = "FILE", help_heading = "Machines")]
    machines: Option<PathBuf>,
    /// Simulate identical machines: machine count, GPUs per machine and GPU model
    #[arg(long, value_name = "8x8xV100", conflicts_with = "machines", value_parser = cluster, help_heading = "Machines")]
    cluster: Option<Cluster>,
    /// Order in which waiting jobs start: fifo, priority, fair-share (least recent usage first), drf (dominant resource fairness),
    /// srsf (least GPU time left first) or las (like srsf, with run times estimated from finished jobs)
    #[arg(long, value_name = "ORDER", value_parser = parsed::<QueueOrder>, help_heading = "Policies")]
    order: Option<QueueOrder>,
    /// Rule for choosing a job's machines, such as best-fit, bin-pack or spread
    #[arg(long, value_name = "RULE", value_parser = parsed::<PlacementRule>, help_heading = "Policies")]
    placement: Option<PlacementRule>,
    /// Policies to compare, comma-separated, such as fifo,priority+bin-pack. Each is an --order value, a --placement value, or
    /// both joined by +. The first is the baseline [default: all queue orders]
    #[arg(long, value_name = "POLICIES", value_delimiter = ',', help_heading = "Policies")]
    compare: Vec<String>,
    /// Let any task be preempted up to N times [default: preempt only jobs marked preemptible, up to the scheduler's default
    /// limit]
    #[arg(long, value_name = "N", help_heading = "Policies")]
    preemptions: Option<u32>,
    /// Time after which past usage counts half for fair-share [default: 7d]
    #[arg(long, value_name = "TIME", value_parser = half_life, help_heading = "Policies")]
    half_life: Option<Millis>,
    /// Weights of users for fair-share and drf, comma-separated [default: 1 each]
    #[arg(long, value_name = "USER=N", value_delimiter = ',', value_parser = weight, help_heading = "Policies")]
    weights: Vec<(String, u32)>,
    /// Weights of queues for fair-share and drf, comma-separated [default: 1 each]
    #[arg(long, value_name = "QUEUE=N", value_delimiter = ',', value_parser = weight, help_heading = "Policies")]
    queue_weights: Vec<(String, u32)>,
    /// Extra run time that a task needs to restart after each preemption
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = spec::seconds, help_heading = "Policies")]
    restart_cost: Millis,
    /// Multiply the job arrival rate by this factor
    #[arg(long, value_name = "X", value_parser = load)]
    scale_load: Option<f64>,
    /// Report waiting and completion times for each user
    #[arg(long, conflicts_with_all = ["plot", "protocol"])]
    by_user: bool,
    /// Plot utilization and queue length over time
    #[arg(long, value_name = "FILE.svg", conflicts_with = "protocol")]
    plot: Option<PathBuf>,
    /// Measure GPU fragmentation instead of replaying the trace: fill the machines with jobs that never end, and report the share
    /// of GPUs allocated
    #[arg(long, value_enum, help_heading = "Fragmentation test")]
    protocol: Option<Protocol>,
    /// In the fragmentation test, add jobs until they request this percentage of all GPUs
    #[arg(long, value_name = "PERCENT", default_value_t = 130, requires = "protocol", value_parser = clap::value_parser!(u64).range(1..=1000), help_heading = "Fragmentation test")]
    fill: u64,
    /// Number of runs of the fragmentation test, each with a different random job order
    #[arg(long, value_name = "N", default_value_t = 10, requires = "protocol", value_parser = clap::value_parser!(u64).range(1..=1000), help_heading = "Fragmentation test")]
    seeds: u64,
}

const EXAMPLES: &str = "\
Examples:
  drigs usage --export history.jsonl --since 30d
  drigs simulate history.jsonl --compare priority,drf,srsf --plot out.svg
  drigs simulate history.jsonl --scale-load 1.5          # 50% more load
  drigs simulate history.jsonl --cluster 6x8xH100        # different hardware";

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Protocol {
    Fragmentation,
}

#[derive(Clone, Debug)]
struct Cluster(Vec<Machine>);

/// The simulation result of one policy.
#[derive(Debug, Serialize)]
struct PolicyResult {
    policy: String,
    #[serde(flatten)]
    report: Report,
}

/// The simulation result of one user under one policy.
#[derive(Debug, Serialize)]
struct UserResult {
    policy: String,
    #[serde(flatten)]
    report: UserReport,
}

#[derive(Debug, Serialize)]
struct PackingResult {
    policy: String,
    /// Percentage of GPUs allocated after the simulator has filled the cluster with jobs that never end. Higher means less
    /// fragmentation. It is the average of several runs, each with a different random job order.
    allocation: f64,
    seeds: Vec<Filled>,
}

fn cluster(text: &str) -> Result<Cluster, String> {
    Trace::cluster(text).map(Cluster).map_err(|error| error.to_string())
}

fn parsed<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

fn weight(text: &str) -> Result<(String, u32), String> {
    match text.split_once('=').map(|(name, weight)| (name, weight.parse())) {
        Some((name, Ok(weight @ 1..=1_000_000))) => Ok((name.to_owned(), weight)),
        _ => Err(format!(
            "`{text}` is not NAME=WEIGHT with a weight from 1 to 1000000, such as ann=2"
        )),
    }
}

fn load(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(load) if (0.001..=1000.0).contains(&load) => Ok(load),
        _ => Err(format!("`{text}` is not a load factor from 0.001 to 1000")),
    }
}

/// Runs the simulation locally, without contacting a cluster.
pub fn run(args: SimulateArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let policies = args.policies()?;
    let trace = args.trace()?;
    if let Some(plot) = &args.plot {
        let is_plot = |file: &PathBuf| fs::canonicalize(file).ok() == fs::canonicalize(plot).ok();
        let inputs = std::iter::once(&args.trace).chain(&args.machines);
        if plot.exists() && inputs.into_iter().any(is_plot) {
            let plot = plot.display();
            return Err(Failure::usage(format!("--plot {plot} would overwrite an input file")));
        }
    }
    if args.protocol.is_some() {
        return fill(&args, &trace, &policies, session);
    }
    if !trace.has_times() {
        return Err(Failure::usage(format!(
            "{} has no job run times, so it can only be used with --protocol fragmentation",
            args.trace.display()
        )));
    }
    if args.by_user {
        return by_user(&args, &trace, &policies, session);
    }
    let reports = args.replay_all(&trace, &policies, replay::report);
    let result =
        |((policy, _), report): ((String, Policy), Report)| PolicyResult { policy, report };
    let simulated: Vec<PolicyResult> = policies.into_iter().zip(reports).map(result).collect();
    session.screen.show(&simulated, |screen| table(&simulated, screen))?;
    let unit = if trace.gpus() > 0 { "GPU" } else { "CPU" };
    for note in notes(&simulated, unit) {
        session.screen.note(note);
    }
    let Some(file) = &args.plot else { return Ok(()) };
    let curves: Vec<_> = simulated.iter().map(|it| (it.policy.clone(), &it.report)).collect();
    let svg = replay::plot(&args.trace.display().to_string(), &format!("{unit}s"), &curves);
    fs::write(file, svg).map_err(|error| Failure::cannot_write(file, error))
}

impl SimulateArgs {
    fn policies(&self) -> Result<Vec<(String, Policy)>, Failure> {
        let default = Policy::default();
        let base = Policy {
            order: self.order.unwrap_or(default.order),
            placement: self.placement.unwrap_or(default.placement),
            preemptions: self.preemptions.unwrap_or(default.preemptions),
            half_life: self.half_life,
            ..default
        };
        if !self.compare.is_empty() {
            let with = |name: &String| Ok((name.clone(), base.with(name)?));
            let policies: Result<_, drigs_core::model::ParsePolicyError> =
                self.compare.iter().map(with).collect();
            return policies.map_err(|error| Failure::usage(format!("--compare: {error}")));
        }
        let named = |policy: Policy| (format!("{}+{}", policy.order, policy.placement), policy);
        let policies = match (self.protocol, self.order, self.placement) {
            (Some(_), _, None) => PlacementRule::ALL
                .map(|placement| (placement.to_string(), Policy { placement, ..base }))
                .into(),
            (None, None, _) => {
                QueueOrder::ALL.map(|order| (order.to_string(), Policy { order, ..base })).into()
            }
            (Some(_), _, Some(_)) | (None, Some(_), _) => vec![named(base)],
        };
        Ok(policies)
    }

    fn trace(&self) -> Result<Trace, Failure> {
        let mut trace = read(&self.trace)?;
        if let Some(Cluster(machines)) = &self.cluster {
            trace.machines.clone_from(machines);
        } else if let Some(file) = &self.machines {
            trace.machines = read(file)?.machines;
            if trace.machines.is_empty() {
                return Err(Failure::usage(format!(
                    "--machines {} lists no machines",
                    file.display()
                )));
            }
        }
        let missing = match () {
            () if trace.jobs.is_empty() => {
                "the trace has no jobs; if this file is a list of machines, pass it with --machines and give a job trace instead"
            }
            () if trace.machines.is_empty() => {
                "the trace has no machines: pass --machines FILE or --cluster 8x8xV100"
            }
            () => "",
        };
        if !missing.is_empty() {
            return Err(Failure::usage(format!("{}: {missing}", self.trace.display())));
        }
        self.set_weights(&mut trace)?;
        trace.prepare(self.scale_load);
        if self.preemptions.is_some() {
            trace.jobs.iter_mut().for_each(|job| job.spec.preemptible = true);
        }
        Ok(trace)
    }

    /// Replays the trace under each policy, and returns what `summarize` makes of each replay. Shows the progress on a terminal.
    fn replay_all<T: Send + Sync>(
        &self,
        trace: &Trace,
        policies: &[(String, Policy)],
        summarize: fn(&Trace, &Replay) -> T,
    ) -> Vec<T> {
        let tasks: u64 = trace.jobs.iter().map(|job| job.spec.tasks()).sum();
        let bar = progress::steps("simulating", tasks * policies.len() as u64);
        let restart_cost = self.restart_cost;
        parallel_map(policies, |(_, policy)| {
            let mut shown = 0;
            let mut show =
                |finished: u64| bar.inc(finished - std::mem::replace(&mut shown, finished));
            let replayed = replay::replay_with_progress(trace, *policy, restart_cost, &mut show);
            // Count the tasks that never ran too.
            show(tasks);
            summarize(trace, &replayed)
        })
    }

    /// Copies the fair-share weights of users and queues from the flags into `trace`. Rejects a user or queue that has no jobs in
    /// the trace, which is likely a typo.
    fn set_weights(&self, trace: &mut Trace) -> Result<(), Failure> {
        let unknown = |flag: &str, name: &str| {
            Failure::usage(format!("{flag}: {} has no jobs of `{name}`", self.trace.display()))
        };
        for (name, weight) in &self.weights {
            let job = trace.jobs.iter().find(|job| job.user.as_str() == name);
            let user = job.ok_or_else(|| unknown("--weights", name))?.user.clone();
            trace.user_weights.insert(user, *weight);
        }
        for (name, weight) in &self.queue_weights {
            let job = trace.jobs.iter().find(|job| job.spec.queue.as_str() == name);
            let queue = job.ok_or_else(|| unknown("--queue-weights", name))?.spec.queue.clone();
            trace.queue_weights.insert(queue, *weight);
        }
        Ok(())
    }
}

fn by_user(
    args: &SimulateArgs,
    trace: &Trace,
    policies: &[(String, Policy)],
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let mut rows = Vec::new();
    let reports = args.replay_all(trace, policies, replay::report_by_user);
    for ((name, _), users) in policies.iter().zip(reports) {
        rows.extend(users.into_iter().map(|report| UserResult { policy: name.clone(), report }));
    }
    rows.order_by(|one, other| one.report.user.cmp(&other.report.user));
    session.screen.show(&rows, |screen| {
        Table::new(&rows)
            .column("~USER", |it| &it.report.user)
            .column("POLICY", |it| &it.policy)
            .column(">TASKS", |it| it.report.tasks)
            .column(">WAIT", |it| it.report.wait_ms.mean)
            .column(">WAIT P95", |it| it.report.wait_ms.p95)
            .column(">JCT", |it| it.report.jct_ms.mean)
            .column(">JCT P95", |it| it.report.jct_ms.p95)
            .draw(screen)
    })
}

/// Calls `work` for each item, on up to one thread per CPU. Returns the results in the order of the items.
fn parallel_map<I: Sync, T: Send + Sync>(items: &[I], work: impl Fn(&I) -> T + Sync) -> Vec<T> {
    let results: Vec<OnceLock<T>> = items.iter().map(|_| OnceLock::new()).collect();
    let next = AtomicUsize::new(0);
    let run = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(index) else { return };
            results[index].get_or_init(|| work(item));
        }
    };
    let threads = thread::available_parallelism().map_or(1, NonZero::get).min(items.len());
    thread::scope(|scope| {
        for _ in 1..threads {
            // If no more threads can be started, those that run do all the work.
            let _ = thread::Builder::new().spawn_scoped(scope, run);
        }
        run();
    });
    results.into_iter().map(|it| it.into_inner().expect("every item was processed")).collect()
}

fn read(file: &Path) -> Result<Trace, Failure> {
    let mut bytes = Vec::new();
    let read = match file.as_os_str() == "-" {
        true => std::io::stdin().read_to_end(&mut bytes).map(|_| ()),
        false => fs::read(file).map(|read| bytes = read),
    };
    let name = file.display();
    read.map_err(|error| Failure::usage(format!("cannot read {name}: {error}")))?;
    let text = decode(&bytes)
        .map_err(|error| Failure::usage(format!("{name}:{}: {error}", error.line)))?;
    let trace = replay::read(&text);
    trace.map_err(|error| Failure::usage(format!("{name}:{}: {}", error.line, error.message)))
}

fn table(results: &[PolicyResult], screen: &Screen<'_>) -> String {
    Table::new(results)
        .column("POLICY", |it| &it.policy)
        .column(">JCT", |it| it.report.jct_ms.mean)
        .column(">P95", |it| it.report.jct_ms.p95)
        .column(">WAIT", |it| it.report.wait_ms.mean)
        .column(">SMALL", |it| mean_wait(&it.report, Some(1)))
        .column(">MEDIUM", |it| mean_wait(&it.report, Some(8)))
        .column(">LARGE", |it| mean_wait(&it.report, None))
        .column(">USED", |it| format!("{:.1}%", it.report.used))
        .column(">FAIR", |it| format!("{:.2}", it.report.fairness))
        .column(">STOPPED", |it| it.report.preemptions)
        .when(screen.is_wide())
        .column(">JCT P50", |it| it.report.jct_ms.p50)
        .column(">JCT P99", |it| it.report.jct_ms.p99)
        .column(">WAIT P50", |it| it.report.wait_ms.p50)
        .column(">WAIT P95", |it| it.report.wait_ms.p95)
        .column(">WAIT P99", |it| it.report.wait_ms.p99)
        .column(">USED/WAITING", |it| format!("{:.1}%", it.report.used_while_waiting))
        .column(">MAKESPAN", |it| it.report.makespan_ms)
        .column(">LONGEST QUEUE", |it| it.report.longest_queue)
        .column(">TASKS", |it| it.report.tasks)
        .column(">NEVER RAN", |it| it.report.left)
        .draw(screen)
}

fn mean_wait(report: &Report, at_most: Option<u64>) -> String {
    let row = report.waits.iter().find(|row| row.at_most == at_most);
    row.map(|row| row.mean_ms.to_string()).unwrap_or_default()
}

/// Returns the notes for the results table of `drigs simulate`. They explain its columns, and compare the policy that finished
/// jobs fastest with the first policy listed.
fn notes(simulated: &[PolicyResult], unit: &str) -> Vec<String> {
    let Some(first) = simulated.first() else { return Vec::new() };
    let mut notes = vec![format!(
        "(JCT: job completion time. WAIT: time to first start. SMALL, MEDIUM, LARGE: WAIT for up to 1 {unit}, up to 8, and over 8. USED: {unit} allocation. \
         FAIR: 1 means equal slowdown for all users)"
    )];
    if first.report.left > 0 {
        let left = counted(first.report.left, "task");
        notes.push(format!(
            "{left} never ran, because no simulated machine has the requested resources"
        ));
    }
    let mean = |it: &&PolicyResult| it.report.jct_ms.mean;
    let Some(best) = simulated.iter().min_by_key(mean).filter(|best| mean(best) < mean(&first))
    else {
        return notes;
    };
    let speedup = mean(&first).0 as f64 / mean(&best).0.max(1) as f64;
    let mut note = format!(
        "With {}, jobs complete {speedup:.1} times as fast as with {}, on average",
        best.policy, first.policy
    );
    let rows = || first.report.waits.iter().zip(&best.report.waits);
    let loses = |(before, after): &(&WaitBySize, &WaitBySize)| after.mean_ms > before.mean_ms;
    if let Some((before, after)) =
        rows().filter(loses).max_by_key(|(before, after)| after.mean_ms - before.mean_ms)
    {
        let size = match before.at_most {
            Some(1) => "small",
            Some(_) => "medium",
            None => "large",
        };
        note += &format!("; {size} jobs wait {} instead of {}", after.mean_ms, before.mean_ms);
    }
    notes.push(note);
    notes
}

fn fill(
    args: &SimulateArgs,
    trace: &Trace,
    policies: &[(String, Policy)],
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    if trace.gpus() == 0 {
        return Err(Failure::usage(
            "the fragmentation test needs machines with GPUs, but the simulated cluster has none; list some with --machines",
        ));
    }
    let bar = progress::steps("simulating", args.seeds * policies.len() as u64);
    let seeds: Vec<u64> = (1..=args.seeds).collect();
    let pack = |(name, policy): &(String, Policy)| {
        let runs = parallel_map(&seeds, |seed| {
            let filled = replay::fill(trace, *policy, args.fill, &[*seed]);
            bar.inc(1);
            filled
        });
        let filled = runs.concat();
        let sum: f64 = filled.iter().map(Filled::allocation).sum();
        PackingResult { policy: name.clone(), allocation: sum / filled.len() as f64, seeds: filled }
    };
    let packed: Vec<PackingResult> = policies.iter().map(pack).collect();
    drop(bar);
    session.screen.show(&packed, |screen| {
        let percent = |run: &Filled| format!("{:.2}", run.allocation());
        Table::new(&packed)
            .column("POLICY", |it| &it.policy)
            .column(">GPUS USED", |it| format!("{:.2}%", it.allocation))
            .column("~BY SEED", |it| it.seeds.iter().map(percent).collect::<Vec<_>>().join(" "))
            .draw(screen)
    })
}

#[cfg(test)]
mod tests {
    use super::parallel_map;

    #[test]
    fn parallel_results_keep_the_order_of_the_items() {
        for count in [0, 1, 1000] {
            let items: Vec<u32> = (0..count).collect();
            assert_eq!(parallel_map(&items, |item| *item), items);
        }
    }
}
