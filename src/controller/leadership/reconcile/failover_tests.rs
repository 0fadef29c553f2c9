//! Which attempts leave an unreachable worker, and when. In every script, job 1 starts on worker `a`, which then dies.

use super::*;
use crate::workers::lease::Lease;
use drigs_core::model::{JobId, Millis, Silence};
use drigs_core::scheduler::explain;
use drigs_core::state::testing::World;

const LEASE: Lease = Lease { length: Millis::from_secs(20) };
const SECOND: Millis = Millis::from_secs(1);
const A: WorkerId = WorkerId(1);

struct Cluster {
    world: World,
    leases: Leases,
    is_dead: bool,
    /// Whether all workers have lost contact.
    is_cut_off: bool,
    /// The controllers that answer the leader. None has renewed a lease.
    answering: Vec<u64>,
}

impl Cluster {
    /// Runs `script`, lets the planner place job 1, and kills `a`.
    fn new(script: &str) -> Cluster {
        let world = World::default();
        let leases = Leases::new(LEASE, world.now);
        let mut cluster =
            Cluster { world, leases, is_dead: false, is_cut_off: false, answering: vec![1, 2, 3] };
        cluster.run(&format!("level 13; failover 1m; {script}; renewers a 1,2,3"));
        cluster.change_leader();
        (0..30).for_each(|_| cluster.tick());
        assert!(cluster.is_on_a(), "{script}");
        cluster.is_dead = true;
        cluster
    }

    fn run(&mut self, script: &str) {
        for line in script.split("; ").filter(|line| !line.is_empty()) {
            let output = self.world.run(line);
            assert!(!output.contains("NO"), "{line}: {output}");
        }
    }

    /// Starts a term, in which the living workers register again.
    fn change_leader(&mut self) {
        self.leases = Leases::take_over(LEASE, &self.world.state, self.world.now);
        self.leases.failover.set_voters(&[1, 2, 3].into());
        for id in self.living() {
            let it = self.world.state.workers.get(&id).unwrap().clone();
            let registration = drigs_core::state::RegisterWorker {
                uuid: it.uuid,
                name: it.name,
                epoch: it.epoch,
                address: it.address,
                version: it.version,
                cpus: it.cpus,
                memory: it.memory,
                gpus: it.gpus,
                labels: it.labels,
                backends: it.backends,
                ephemeral: it.ephemeral,
                lease: Some(LEASE.length),
                topology: it.topology,
                leaves_at: it.leaves_at,
                capabilities: it.capabilities,
                tenancy: Default::default(),
            };
            self.world.apply(Command::RegisterWorker(registration)).unwrap();
        }
    }

    fn living(&self) -> Vec<WorkerId> {
        let workers = self.world.state.workers.keys().copied();
        workers.filter(|id| !self.is_cut_off && (*id != A || !self.is_dead)).collect()
    }

    fn tick(&mut self) {
        let now = self.world.now + SECOND;
        self.world.advance(now);
        self.leases.quorum_acknowledged(now);
        self.living().into_iter().for_each(|id| self.leases.renew(id, now));
        let state = &self.world.state;
        for (controller, leases) in pending_fences(state, &self.leases, now) {
            for (id, lease) in leases.into_iter().filter(|_| self.answering.contains(&controller)) {
                self.leases.failover.record_fence(id, controller, lease.version, Timestamp(0));
            }
        }
        let planner = &mut Planner::default();
        for command in reconcile(planner, state, &self.leases, now, Limits::default()) {
            self.world.apply(command).unwrap();
        }
    }

    fn is_on_a(&self) -> bool {
        self.world.state.attempts_on(A).next().is_some()
    }

    /// Returns the seconds until the attempt is given up, with a new leader every `term` seconds, or `None` after three minutes.
    fn time_to_move(&mut self, term: u64) -> Option<u64> {
        (1..180).find(|second| {
            self.tick();
            if second % term == 0 {
                self.change_leader();
            }
            !self.is_on_a()
        })
    }

    fn explain(&self) -> String {
        let (state, planner) = (&self.world.state, &mut Planner::default());
        let view = view(state, &self.leases, self.world.now);
        explain(planner, state, &view, JobId(1), None).unwrap().lines.join(" ")
    }
}

const TWO_WORKERS: &str = "worker a capable; worker b; job j";

#[test]
fn an_attempt_gets_a_run_lease_and_moves_only_if_the_scheduler_could_place_it_elsewhere() {
    for (others, job, can_move) in [
        ("worker b", "", true),
        ("", "", false),
        ("worker b capable cpus 1", "exclusive", true),
        ("worker b capable mem 1G", "all-memory", true),
        ("worker b cpus 1", "cpus 2", false),
        ("worker b gpus 1xA100:16G", "gpus 2", false),
        ("worker b capable", "require a", false),
        ("worker b", "exclude b", false),
        ("worker b", "label worker=a", false),
        ("worker b label taint=x", "", false),
        ("worker b label taint=x", "label taint=y", false),
        ("worker b capable", "features fast", false),
        ("worker b; queue q on a", "queue q", false),
        ("worker b", "artifacts", false),
        ("worker b", "docker", false),
        ("worker b gpus 1xA100:16G; worker c gpus 1xA100:16G", "gpus 2 anywhere", true),
    ] {
        let workers = "worker a capable docker gpus 2xA100:16G label kind=fast";
        // The other workers are drained while the job starts.
        let names = others.split("; ").filter_map(|it| it.strip_prefix("worker ")?.get(..1));
        let all = |verb: &str| String::from_iter(names.clone().map(|it| format!("{verb} {it}; ")));
        let mut cluster =
            Cluster::new(&format!("{workers}; {others}; {}job j {job}", all("drain")));
        cluster.run(&all("resume"));
        let lease = run_lease(&cluster.world.state, "1.0.1".parse().unwrap(), A);
        assert_eq!(lease.is_some(), can_move, "{others}; {job}");
        assert_eq!(cluster.time_to_move(u64::MAX).is_some(), can_move, "{others}; {job}");
    }
}

#[test]
fn a_gang_moves_only_if_the_other_workers_can_run_all_of_it() {
    for (others, job, can_move) in [
        ("worker c capable", "", true),
        ("", "", false),
        ("worker c label network=far", "", false),
        ("worker c capable", "require a", false),
        ("worker c capable", "require b", true),
    ] {
        let script = format!("worker a capable; worker b capable; {others}; job j nodes 2 {job}");
        assert_eq!(Cluster::new(&script).time_to_move(u64::MAX).is_some(), can_move, "{script}");
    }
}

#[test]
fn an_attempt_is_kept_while_it_has_no_destination() {
    for (obstacle, remedy) in [
        ("drain b", "resume b"),
        ("book r b for eve", "unbook r"),
        ("queue default on a", "queue default unlimited"),
        ("worker b label taint=x", "worker b"),
    ] {
        let mut cluster = Cluster::new(TWO_WORKERS);
        cluster.run(obstacle);
        assert_eq!(cluster.time_to_move(u64::MAX), None, "{obstacle}");
        assert!(cluster.explain().contains("No other worker can run it now"), "{obstacle}");
        cluster.run(remedy);
        assert_eq!(cluster.time_to_move(u64::MAX), Some(1), "{remedy}");
    }
    let mut cluster = Cluster::new(TWO_WORKERS);
    cluster.leases.readings.record_health(WorkerId(2), Some(String::from("disk full")));
    assert_eq!(cluster.time_to_move(u64::MAX), None);
}

/// A leader that regains its quorum has marked no worker unreachable in the meantime.
#[test]
fn the_first_worker_back_from_an_outage_takes_no_task_for_a_lease() {
    let mut cluster = Cluster::new(TWO_WORKERS);
    cluster.run("+10m");
    assert_eq!(cluster.time_to_move(u64::MAX), Some(22));
}

/// With a lease above the failover timeout, an attempt can move as soon as its worker times out.
#[test]
fn the_last_worker_to_time_out_in_an_outage_takes_no_task() {
    let lease = Lease { length: Millis::from_secs(80) };
    // `b` reports for `lag` seconds longer than `a`. With 60 s, `b` has a recent report when `a` times out, and gets the task.
    for (lag, moves) in [(1, false), (10, false), (20, false), (60, true)] {
        let mut cluster = Cluster::new(TWO_WORKERS);
        (cluster.leases, cluster.is_dead) = (Leases::new(lease, cluster.world.now), false);
        cluster.leases.failover.set_voters(&[1, 2, 3].into());
        (0..100).for_each(|_| cluster.tick());
        cluster.is_dead = true;
        (0..lag).for_each(|_| cluster.tick());
        cluster.is_cut_off = true;
        assert_eq!(cluster.time_to_move(u64::MAX).is_some(), moves, "after {lag} s");
    }
}

/// etcd's leases never expired while elections were frequent (etcd-io/etcd#9888, kubernetes/kubernetes#65497).
#[test]
fn changes_of_leader_do_not_restart_the_countdown() {
    // The run lease and its margins take 52 s. The first change can lose one lease, and adds the old leader's 5 s.
    for (term, seconds) in [(u64::MAX, 52), (40, 57), (15, 72), (8, 65), (2, 59)] {
        assert_eq!(Cluster::new(TWO_WORKERS).time_to_move(term), Some(seconds), "every {term} s");
    }
    let mut cluster = Cluster::new("worker a capable; job j lost 2m");
    assert_eq!(cluster.time_to_move(15), Some(15 + 149));
}

#[test]
fn a_fence_outlasts_its_leader_and_its_controller() {
    let mut cluster = Cluster::new(TWO_WORKERS);
    (0..25).for_each(|_| cluster.tick());
    cluster.answering.clear();
    cluster.change_leader();
    assert_eq!(cluster.time_to_move(u64::MAX), Some(57 - 25));
}

#[test]
fn a_registration_deletes_the_countdown_and_rejects_late_records() {
    let mut cluster = Cluster::new(TWO_WORKERS);
    cluster.change_leader();
    (0..10).for_each(|_| cluster.tick());
    let connection = |it: &Cluster| it.world.state.workers.get(&A).unwrap().connection.clone();
    let before = connection(&cluster);
    assert_eq!(before.silence.length, Millis::from_secs(10));
    cluster.run("worker a capable");
    let late =
        Command::RecordSilence { worker: A, connection: before.number, silence: before.silence };
    assert!(cluster.world.apply(late).is_err());
    cluster.tick();
    assert_eq!(
        connection(&cluster).silence,
        Silence::default(),
        "this leader may answer the worker"
    );
}

#[test]
fn explain_names_what_the_failover_waits_for() {
    let mut cluster = Cluster::new(TWO_WORKERS);
    cluster.answering = vec![1, 2];
    (0..30).for_each(|_| cluster.tick());
    assert!(cluster.explain().contains("The leader still waits for: 3."), "{}", cluster.explain());
    cluster.leases.failover.set_voters(&[1, 2, 4].into());
    assert!(cluster.explain().contains("were removed and may still renew its run lease: 3."));
    cluster.answering.push(3);
    cluster.tick();
    assert!(cluster.explain().contains("expects to move the task in 19s"), "{}", cluster.explain());
}
