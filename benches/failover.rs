//! Measures write unavailability during leader failures and rolling restarts, compared with etcd and Nomad. Also checks that
//! no job is lost, duplicated or interrupted.

mod common;

use std::{
    collections::BTreeMap,
    process::ExitCode,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use clap::{Parser, ValueEnum};
use common::{
    Harness,
    etcd::{Etcd, EtcdClient},
    lab::{self, Lab, LabSize, Witness},
    latency::Latencies,
    nomad::{Nomad, NomadClient},
    peers::Peers,
    stall::Stall,
    table::{self, ResultTable},
};
use drigs_client::{
    api::{Api, Consistency, SubmitRequest},
    rpc::client::Client,
};
use drigs_core::model::{JobId, JobSpec, MilliCpus, Request, TaskState};
use rand::RngExt;
use rustix::process::Signal;
use test_support::wait::try_wait_until_async;
use tokio::{sync::watch, task::JoinSet};

/// Repeatedly fail the leader while clients submit jobs
#[derive(Parser, Debug)]
struct Options {
    #[command(flatten)]
    harness: Harness,
    #[command(flatten)]
    stall: Stall,
    /// Number of faults [default: 50; 2 in a test]
    #[arg(long)]
    times: Option<usize>,
    /// Kind of fault
    #[arg(long, value_enum, default_value_t = Fault::Kill)]
    harm: Fault,
    /// Number of clients that write continuously
    #[arg(long, default_value_t = 8)]
    clients: u64,
    /// How long each client pauses between an acknowledgement and its next write, in milliseconds
    #[arg(long, default_value_t = 40)]
    pause: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Fault {
    /// Kill the leader with SIGKILL, and restart it once writes resume
    Kill,
    /// Stop the leader with SIGTERM and restart it; clients must see no error
    Term,
    /// Suspend the leader with SIGSTOP until two seconds after writes resume
    Stop,
    /// Restart each member in turn with SIGTERM; clients must see no error
    Rolling,
}

/// Time that a suspended leader stays suspended after writes resume.
const SUSPEND_TIME: Duration = Duration::from_secs(2);
/// Number of faults per turn. The systems take turns, so that all see the same machine conditions.
const TURN: usize = 10;
const LONG_JOBS: usize = 8;
const WORKERS: usize = 2;
/// CPUs per worker: enough for the long jobs and some short ones.
const CPUS: u32 = 8;
const PUT_BYTES: usize = 256;
/// An etcd member or Nomad server without a leader can hold a write for seconds, so the client tries another after this time.
const PUT_TIMEOUT: Duration = Duration::from_millis(250);
/// Time for which a client retries one write.
const WRITE_DEADLINE: Duration = Duration::from_secs(60);
/// Time allowed for the jobs of one turn to finish.
const DRAIN_DEADLINE: Duration = Duration::from_secs(600);

fn main() -> ExitCode {
    let options = Options::parse();
    let peers = options.harness.peers();
    common::run(async { compare(options, peers?).await })
}

async fn compare(options: Options, peers: Peers) -> anyhow::Result<()> {
    let root = options.harness.dir();
    table::print_machine(root)?;
    let times = options.times.unwrap_or(options.harness.pick(50, 2));
    let plan = Plan {
        fault: options.harm,
        stall: options.stall,
        clients: options.clients,
        pause: Duration::from_millis(options.pause),
        settle_ms: options.harness.pick(800, 200),
    };
    let mut drigs =
        Drigs::start(Lab::start(root, LabSize { workers: WORKERS, cpus: CPUS })?).await?;
    let mut etcd = match peers.etcd {
        Some(namespace) => Some(Etcd::start(root, namespace).await?),
        None => None,
    };
    let mut nomad = match peers.nomad {
        Some(namespace) => Some(Nomad::start(root, namespace).await?),
        None => None,
    };
    let [mut ours, mut of_etcd, mut of_nomad] = <[Outcome; 3]>::default();
    for first in (0..times).step_by(TURN) {
        let turn = TURN.min(times - first);
        ours.add(plan.run(&mut drigs, first, turn).await?);
        drigs.wait_until_drained(&ours).await?;
        if let Some(etcd) = &mut etcd {
            of_etcd.add(plan.run(etcd, first, turn).await?);
        }
        if let Some(nomad) = &mut nomad {
            of_nomad.add(plan.run(nomad, first, turn).await?);
        }
        println!("{} of {times} done", first + turn);
    }
    let mut baselines = vec![("etcd", &of_etcd), ("Nomad", &of_nomad)];
    baselines.retain(|(_, outcome)| !outcome.rounds.is_empty());
    print_comparison(&plan, &ours, &baselines);
    options.stall.check(ours.gaps().max())?;
    let verdict = drigs.check(&ours).await?;
    println!("{verdict}");
    if matches!(options.harm, Fault::Term | Fault::Rolling) {
        ensure!(ours.errors.is_empty(), "clients saw {} errors", ours.errors.len());
    }
    Ok(())
}

fn print_comparison(plan: &Plan, ours: &Outcome, baselines: &[(&str, &Outcome)]) {
    let mut results = ResultTable::new([""].into_iter().chain(Latencies::HEADINGS));
    type Measure = (&'static str, fn(&Outcome) -> Latencies);
    let measures: [Measure; 3] = [
        ("write gap", Outcome::gaps),
        ("longest wait of each client", Outcome::waits),
        ("write gap when the member rejoins", Outcome::rejoin_gaps),
    ];
    for (what, measure) in measures {
        let mine = measure(ours);
        results.row(&format!("{what}: drigs"), mine.cells());
        for (name, baseline) in baselines {
            let baseline = measure(baseline);
            results.row(&format!("{what}: {name}"), baseline.cells());
            results.row(&format!("drigs / {name}"), mine.ratios(&baseline));
        }
    }
    let reconnects = ours.reconnect_times();
    if reconnects.len() > 0 {
        results.row("all workers reconnected: drigs", reconnects.cells());
    }
    let what = match plan.fault {
        Fault::Kill => "The leader is killed (SIGKILL)",
        Fault::Term => "The leader is shut down (SIGTERM)",
        Fault::Stop => "The leader is suspended (SIGSTOP)",
        Fault::Rolling => "All members are restarted one after the other (SIGTERM)",
    };
    results.print(&format!("{what} under {} clients", plan.clients));
    for (name, outcome) in [("drigs", ours)].iter().chain(baselines) {
        let first = outcome.errors.first().map(|error| format!(", first: {error}"));
        println!(
            "{name}: {} writes acknowledged, {} errors seen by clients{}",
            outcome.acknowledged.len(),
            outcome.errors.len(),
            first.unwrap_or_default()
        );
    }
}

/// The load and faults applied to each system.
struct Plan {
    stall: Stall,
    fault: Fault,
    clients: u64,
    pause: Duration,
    /// Minimum time between two faults. The actual time is random, up to twice this.
    settle_ms: u64,
}

/// The operations that a [`Plan`] needs from a cluster.
trait Cluster {
    type Client: Writer;
    fn connect(&self, client: u64) -> anyhow::Result<Self::Client>;
    fn ids(&self) -> Vec<u64>;
    async fn leader(&self) -> anyhow::Result<u64>;
    /// Sends a signal without waiting for its effect.
    fn signal(&mut self, id: u64, signal: Signal) -> anyhow::Result<()>;
    /// Waits for a member to exit, restarts it, and waits until it has caught up.
    async fn restart(&mut self, id: u64) -> anyhow::Result<()>;
    async fn wait_until_caught_up(&mut self, id: u64) -> anyhow::Result<()>;
    /// Waits until all workers have connected to the current leader. Returns `false` if the system has no workers.
    async fn wait_for_workers(&self) -> anyhow::Result<bool>;
    /// Stalls are planted only in DRIGS.
    fn plant(&mut self, _: Stall) -> anyhow::Result<()> {
        Ok(())
    }
}

/// A client that writes to a [`Cluster`].
trait Writer: Send + Sync + 'static {
    /// Tries one write. Writes with the same name are idempotent.
    fn write(&self, name: &str) -> impl Future<Output = anyhow::Result<Option<JobId>>> + Send;
    /// Switches to another member after a failure.
    fn fail_over(&self);
}

#[derive(Debug)]
struct Acknowledged {
    client: u64,
    name: String,
    job: Option<JobId>,
    sent_at: Instant,
    at: Instant,
}

/// The timeline of one fault.
#[derive(Clone, Copy, Debug)]
struct Round {
    injected_at: Instant,
    /// Time at which all workers had connected to the new leader.
    reconnected_at: Option<Instant>,
    /// Time at which the failed member was restarted or resumed.
    healed: Instant,
    ended_at: Instant,
}

#[derive(Debug, Default)]
struct Outcome {
    acknowledged: Vec<Acknowledged>,
    rounds: Vec<Round>,
    errors: Vec<String>,
}

impl Plan {
    async fn run<C: Cluster>(
        &self,
        cluster: &mut C,
        first: usize,
        count: usize,
    ) -> anyhow::Result<Outcome> {
        let journal = Arc::new(Journal::default());
        let (stop, stopped) = watch::channel(false);
        let mut writers = JoinSet::new();
        for client in 0..self.clients {
            let writer = cluster.connect(client)?;
            let names = format!("turn-{first}-client-{client}");
            writers.spawn(write_until(
                writer,
                client,
                names,
                self.pause,
                journal.clone(),
                stopped.clone(),
            ));
        }
        let mut rounds = Vec::new();
        for _ in 0..count {
            self.settle().await;
            rounds.push(self.inject(cluster, &journal).await?);
        }
        self.settle().await;
        stop.send_replace(true);
        while let Some(writer) = writers.join_next().await {
            writer.context("a client panicked")??;
        }
        // A round lasts until the next fault.
        let injected_at: Vec<Instant> =
            rounds.iter().map(|round| round.injected_at).skip(1).collect();
        let end_times = injected_at.into_iter().chain([Instant::now()]);
        let rounds =
            rounds.into_iter().zip(end_times).map(|(round, ended_at)| Round { ended_at, ..round });
        Ok(journal.finish(rounds.collect()))
    }

    async fn settle(&self) {
        let length = rand::rng().random_range(self.settle_ms..=2 * self.settle_ms);
        tokio::time::sleep(Duration::from_millis(length)).await;
    }

    async fn inject<C: Cluster>(
        &self,
        cluster: &mut C,
        journal: &Journal,
    ) -> anyhow::Result<Round> {
        let leader = cluster.leader().await?;
        let injected_at = Instant::now();
        let mut reconnected_at = None;
        let healed = match self.fault {
            Fault::Kill | Fault::Term => {
                let how = if self.fault == Fault::Kill { Signal::KILL } else { Signal::TERM };
                cluster.signal(leader, how)?;
                self.wait_until_writes_flow(cluster, injected_at, journal).await?;
                let healed = Instant::now();
                cluster.restart(leader).await?;
                healed
            }
            Fault::Stop => {
                cluster.signal(leader, Signal::STOP)?;
                self.wait_until_writes_flow(cluster, injected_at, journal).await?;
                if cluster.wait_for_workers().await? {
                    reconnected_at = Some(Instant::now());
                }
                tokio::time::sleep(SUSPEND_TIME).await;
                let healed = Instant::now();
                cluster.signal(leader, Signal::CONT)?;
                cluster.wait_until_caught_up(leader).await?;
                healed
            }
            Fault::Rolling => {
                for id in cluster.ids() {
                    cluster.signal(id, Signal::TERM)?;
                    cluster.restart(id).await?;
                }
                self.wait_until_writes_flow(cluster, Instant::now(), journal).await?;
                Instant::now()
            }
        };
        Ok(Round { injected_at, reconnected_at, healed, ended_at: healed })
    }

    /// Waits for the acknowledgement of a write sent after the fault. The old leader may still have answered earlier ones.
    async fn wait_until_writes_flow(
        &self,
        cluster: &mut impl Cluster,
        injected_at: Instant,
        journal: &Journal,
    ) -> anyhow::Result<()> {
        let quiet = injected_at + self.pause + Duration::from_millis(20);
        let flows = async || journal.last_sent_at().is_some_and(|sent_at| sent_at > quiet);
        try_wait_until_async("writes resume", WRITE_DEADLINE, flows).await?;
        if self.stall.is_planted() {
            // The hardest case: the stall begins after the first acknowledgement and outlasts the measured interval.
            cluster.plant(self.stall)?;
            tokio::time::sleep(self.pause + Duration::from_millis(200)).await;
        }
        Ok(())
    }
}

/// Collects the acknowledgements and errors of one turn.
#[derive(Debug, Default)]
struct Journal(Mutex<Outcome>);

impl Journal {
    fn record(&self, acknowledged: Acknowledged) {
        self.lock().acknowledged.push(acknowledged);
    }

    fn record_error(&self, error: String) {
        self.lock().errors.push(error);
    }

    /// Returns the send time of the most recently acknowledged write.
    fn last_sent_at(&self) -> Option<Instant> {
        self.lock().acknowledged.last().map(|last| last.sent_at)
    }

    fn finish(&self, rounds: Vec<Round>) -> Outcome {
        let mut outcome = std::mem::take(&mut *self.lock());
        outcome.acknowledged.sort_by_key(|it| it.at);
        outcome.rounds = rounds;
        outcome
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Outcome> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn write_until<W: Writer>(
    writer: W,
    client: u64,
    names: String,
    pause: Duration,
    journal: Arc<Journal>,
    stopped: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let mut number = 0;
    while !*stopped.borrow() {
        number += 1;
        let name = format!("{names}-{number}");
        let sent_at = Instant::now();
        let job = loop {
            match writer.write(&name).await {
                Ok(job) => break job,
                Err(error) => {
                    let waited = sent_at.elapsed();
                    ensure!(waited < WRITE_DEADLINE, "{name} was not acknowledged: {error:#}");
                    journal.record_error(format!(
                        "{name}, after {} ms: {error:#}",
                        waited.as_millis()
                    ));
                    writer.fail_over();
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
        };
        journal.record(Acknowledged { client, name, job, sent_at, at: Instant::now() });
        tokio::time::sleep(pause).await;
    }
    Ok(())
}

impl Outcome {
    fn add(&mut self, other: Outcome) {
        self.acknowledged.extend(other.acknowledged);
        self.rounds.extend(other.rounds);
        self.errors.extend(other.errors);
    }

    /// Returns the longest write gap during each fault.
    fn gaps(&self) -> Latencies {
        self.rounds.iter().map(|it| self.longest_gap(it.injected_at, it.healed)).collect()
    }

    /// Returns the longest write gap after each failed member came back.
    fn rejoin_gaps(&self) -> Latencies {
        self.rounds.iter().map(|it| self.longest_gap(it.healed, it.ended_at)).collect()
    }

    /// Returns the time from each fault until all workers had connected to the new leader.
    fn reconnect_times(&self) -> Latencies {
        self.rounds.iter().filter_map(|it| Some(it.reconnected_at? - it.injected_at)).collect()
    }

    /// Returns the longest interval with pending writes and no acknowledgement. A gap still open at `to` counts in full.
    fn longest_gap(&self, from: Instant, to: Instant) -> Duration {
        let first = self.acknowledged.partition_point(|it| it.at < from);
        let last = self.acknowledged.partition_point(|it| it.at <= to);
        let last = (last + 1).min(self.acknowledged.len());
        let mut longest = Duration::ZERO;
        let mut sent_at = self.acknowledged[last..]
            .iter()
            .map(|it| it.sent_at)
            .min()
            .unwrap_or_else(Instant::now);
        for next in (first..last).rev() {
            let it = &self.acknowledged[next];
            // The gap starts no earlier than the oldest write that was still pending.
            sent_at = sent_at.min(it.sent_at);
            let before = if next == first { from } else { self.acknowledged[next - 1].at };
            longest = longest.max(it.at - before.max(sent_at));
        }
        longest
    }

    /// For each client, the longest it waited for one acknowledgement in each round. A write that spans two rounds counts in both.
    fn waits(&self) -> Latencies {
        let mut longest: BTreeMap<(usize, u64), Duration> = BTreeMap::new();
        for (number, round) in self.rounds.iter().enumerate() {
            let first = self.acknowledged.partition_point(|it| it.at < round.injected_at);
            for it in self.acknowledged[first..].iter().filter(|it| it.sent_at <= round.ended_at) {
                let wait = longest.entry((number, it.client)).or_default();
                *wait = (*wait).max(it.at - it.sent_at);
            }
        }
        longest.into_values().collect()
    }
}

/// A DRIGS cluster with long-running jobs that failovers must not affect.
struct Drigs {
    lab: Lab,
    client: Client,
    witness: Witness,
    /// The initial attempt and pid of each long job.
    long_jobs: BTreeMap<String, (JobId, lab::Start)>,
}

struct DrigsClient {
    client: Client,
    witness: Witness,
}

impl Drigs {
    async fn start(lab: Lab) -> anyhow::Result<Drigs> {
        let (client, witness) = (lab.client()?, lab.witness()?);
        let mut jobs = BTreeMap::new();
        for number in 0..LONG_JOBS {
            let name = format!("long-{number}");
            let spec = JobSpec {
                command: witness.command("long", &name, "sleep 86400"),
                priority: JobSpec::MAX_PRIORITY,
                name: name.clone(),
                ..JobSpec::default()
            };
            jobs.insert(name, lab::submit(&client, spec).await?);
        }
        let all_started = async || witness.read().is_ok_and(|starts| starts.len() == LONG_JOBS);
        try_wait_until_async("the long jobs start", Duration::from_secs(30), all_started).await?;
        let starts = witness.read()?;
        let long_jobs = jobs
            .into_iter()
            .filter_map(|(name, job)| {
                let start = starts.get(&name)?.first()?.clone();
                Some((name, (job, start)))
            })
            .collect();
        Ok(Drigs { lab, client, witness, long_jobs })
    }

    /// Waits for a turn's short jobs, so that they do not load the machine during the other systems' turns.
    async fn wait_until_drained(&self, outcome: &Outcome) -> anyhow::Result<()> {
        let jobs: Vec<JobId> = outcome.acknowledged.iter().filter_map(|it| it.job).collect();
        match jobs.last() {
            Some(last) => lab::wait_until_finished(&self.client, &[*last], DRAIN_DEADLINE).await,
            None => Ok(()),
        }
    }

    /// Compares the acknowledged submissions with the cluster's jobs and with the recorded starts.
    async fn check(&self, outcome: &Outcome) -> anyhow::Result<String> {
        let acknowledged: Vec<(&str, JobId)> = outcome
            .acknowledged
            .iter()
            .map(|it| Ok((it.name.as_str(), it.job.context("a submission has no job id")?)))
            .collect::<anyhow::Result<_>>()?;
        let jobs: Vec<JobId> = acknowledged.iter().map(|(_, job)| *job).collect();
        lab::wait_until_finished(&self.client, &jobs, DRAIN_DEADLINE).await?;

        let mut known: BTreeMap<String, Vec<(JobId, TaskState)>> = BTreeMap::new();
        for job in lab::all_jobs(&self.client).await? {
            known.entry(job.name).or_default().push((job.job_id, job.status));
        }
        let starts = self.witness.read()?;
        let mut violations = Vec::new();
        for (name, job) in &acknowledged {
            match known.get(*name).map(Vec::as_slice) {
                Some([(it, TaskState::Completed)]) if it == job => {}
                other => violations.push(format!("{name} (job {job}) is known as {other:?}")),
            }
        }
        for (name, starts) in &starts {
            if starts.len() != 1 {
                violations.push(format!("{name} was started {} times: {starts:?}", starts.len()));
            }
        }
        let not_started = acknowledged.iter().filter(|(name, _)| !starts.contains_key(*name));
        violations.extend(not_started.map(|(name, job)| format!("{name} (job {job}) never ran")));
        violations.extend(self.disturbed_long_jobs().await?);
        let first: Vec<&String> = violations.iter().take(10).collect();
        ensure!(violations.is_empty(), "{} violations, such as {first:#?}", violations.len());
        Ok(format!(
            "checked: {} acknowledged submissions, each known once and started once (0 lost, 0 doubled); \
             {LONG_JOBS} long jobs untouched, {} faults injected",
            acknowledged.len(),
            outcome.rounds.len()
        ))
    }

    async fn disturbed_long_jobs(&self) -> anyhow::Result<Vec<String>> {
        let mut violations = Vec::new();
        for (name, (job, start)) in &self.long_jobs {
            let task = lab::only_task(&self.client, *job).await?;
            let attempt = format!("{job}.0.{}", task.attempt);
            if task.status != TaskState::Running || attempt != start.attempt {
                violations.push(format!("{name} is {:?} as attempt {attempt}", task.status));
            }
            let argv = test_support::process::argv(start.pid);
            if argv.first().is_none_or(|word| word != "sleep") {
                violations.push(format!("the process of {name} is gone"));
            }
        }
        Ok(violations)
    }
}

impl Cluster for Drigs {
    type Client = DrigsClient;

    fn plant(&mut self, stall: Stall) -> anyhow::Result<()> {
        stall.plant(&mut self.lab, Duration::ZERO)
    }

    fn connect(&self, _: u64) -> anyhow::Result<DrigsClient> {
        Ok(DrigsClient { client: self.lab.client()?, witness: self.witness.clone() })
    }

    fn ids(&self) -> Vec<u64> {
        self.lab.ids()
    }

    async fn leader(&self) -> anyhow::Result<u64> {
        self.lab.cluster().await?.leader.context("no leader")
    }

    fn signal(&mut self, id: u64, signal: Signal) -> anyhow::Result<()> {
        self.lab.controller(id)?.signal(signal);
        Ok(())
    }

    async fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        self.lab.controller(id)?.wait_until_gone().await?;
        self.lab.restart(id)?;
        self.lab.wait_until_caught_up(id).await
    }

    async fn wait_until_caught_up(&mut self, id: u64) -> anyhow::Result<()> {
        self.lab.wait_until_caught_up(id).await
    }

    /// A new leader reports a worker's heartbeat age only after it has received a heartbeat.
    async fn wait_for_workers(&self) -> anyhow::Result<bool> {
        try_wait_until_async("the workers find the next leader", WRITE_DEADLINE, async || {
            let workers = self.client.workers(Consistency::Linearizable).await;
            workers.is_ok_and(|all| all.iter().all(|it| it.heard_ms_ago.is_some()))
        })
        .await?;
        Ok(true)
    }
}

impl DrigsClient {
    /// Builds a short job that requests a tenth of a core, so that no backlog forms.
    fn submission(&self, name: &str) -> SubmitRequest {
        lab::submission(JobSpec {
            name: name.to_owned(),
            command: self.witness.command(&file_of(name), name, "true"),
            request: Request { cpus: MilliCpus(100), ..Request::default() },
            ..JobSpec::default()
        })
    }
}

/// One witness file per turn and client.
fn file_of(name: &str) -> String {
    name.rsplit_once('-').map_or(name, |(client, _)| client).to_owned()
}

impl Writer for DrigsClient {
    async fn write(&self, name: &str) -> anyhow::Result<Option<JobId>> {
        let submitted = self.client.submit(self.submission(name)).await?;
        Ok(Some(submitted.job_id.context("the submit response has no job id")?))
    }

    /// The DRIGS client switches controllers by itself.
    fn fail_over(&self) {}
}

impl Cluster for Etcd {
    type Client = EtcdClient;

    /// Distributes the clients over the members, as a client with an endpoint list would be.
    fn connect(&self, client: u64) -> anyhow::Result<EtcdClient> {
        let ids = self.ids();
        self.client(ids[client as usize % ids.len()], PUT_TIMEOUT)
    }

    fn ids(&self) -> Vec<u64> {
        Etcd::ids(self)
    }

    async fn leader(&self) -> anyhow::Result<u64> {
        Etcd::leader(self).await
    }

    fn signal(&mut self, id: u64, signal: Signal) -> anyhow::Result<()> {
        self.member(id)?.signal(signal);
        Ok(())
    }

    async fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        self.member(id)?.wait_until_gone().await?;
        self.member(id)?.restart()?;
        Etcd::wait_until_caught_up(self, id).await
    }

    async fn wait_until_caught_up(&mut self, id: u64) -> anyhow::Result<()> {
        Etcd::wait_until_caught_up(self, id).await
    }

    async fn wait_for_workers(&self) -> anyhow::Result<bool> {
        Ok(false)
    }
}

impl Writer for EtcdClient {
    async fn write(&self, name: &str) -> anyhow::Result<Option<JobId>> {
        self.put(name, bytes::Bytes::from_static(&[b'v'; PUT_BYTES])).await?;
        Ok(None)
    }

    fn fail_over(&self) {
        self.next_member();
    }
}

impl Cluster for Nomad {
    type Client = NomadClient;

    /// Distributes the clients over the servers, as a load balancer would.
    fn connect(&self, client: u64) -> anyhow::Result<NomadClient> {
        let ids = self.ids();
        Ok(self.client(ids[client as usize % ids.len()], PUT_TIMEOUT))
    }

    fn ids(&self) -> Vec<u64> {
        Nomad::ids(self)
    }

    async fn leader(&self) -> anyhow::Result<u64> {
        Nomad::leader(self).await
    }

    fn signal(&mut self, id: u64, signal: Signal) -> anyhow::Result<()> {
        self.member(id)?.signal(signal);
        Ok(())
    }

    async fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        self.member(id)?.wait_until_gone().await?;
        self.member(id)?.restart()?;
        Nomad::wait_until_caught_up(self, id).await
    }

    async fn wait_until_caught_up(&mut self, id: u64) -> anyhow::Result<()> {
        Nomad::wait_until_caught_up(self, id).await
    }

    async fn wait_for_workers(&self) -> anyhow::Result<bool> {
        Ok(false)
    }
}

impl Writer for NomadClient {
    async fn write(&self, name: &str) -> anyhow::Result<Option<JobId>> {
        self.register(name, "").await?;
        Ok(None)
    }

    fn fail_over(&self) {
        self.next_server();
    }
}
