//! Pure functions that compute the leader's next commands. They depend only on the current state, so a new leader needs no
//! recovery step.

mod assignments;
mod reports;

use std::collections::BTreeMap;

use self::assignments::{lost_after, run_lease};
pub use self::assignments::{orders, orders_at, renewal_grant};
pub use self::reports::{
    commands_for, progress_commands, release_commands, settle_command, stage_commands,
    vacate_command,
};
pub(crate) use self::reports::{room_commands, unpausable_commands, warning_commands};
use super::autoscaler;
use crate::workers::lease::Leases;
use drigs_core::model::{
    AttemptId, BlobChange, Collect as _, RunLease, Timestamp, Worker, WorkerId,
};
use drigs_core::scheduler::{Destinations, Planner, View};
use drigs_core::state::{Command, State};

/// Approximate maximum number of expired uploads (logs, artifacts and so on) that the leader deletes in one round of its reconcile
/// loop. The limit is checked between jobs, so a round can exceed it.
const EXPIRED_PER_ROUND: usize = 512;

/// Limits on the work per reconcile round and on the history kept in memory.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of tasks to place on workers in one scheduling round. With 0, the planner does not run.
    pub placements: usize,
    /// Finished jobs kept in memory, to within 1 %; older ones are read from the store.
    pub finished_jobs: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { placements: 512, finished_jobs: 10_000 }
    }
}

/// Returns the commands that the leader should propose next.
pub fn reconcile(
    planner: &mut Planner,
    state: &State,
    leases: &Leases,
    now: Timestamp,
    limits: Limits,
) -> Vec<Command> {
    if !leases.may_act(now) {
        return Vec::new();
    }
    let (mut commands, mut moves) = (Vec::new(), Moves::new(state, leases, now));
    for (id, worker) in state.workers.iter() {
        if leases.is_joining(worker.uuid) {
            continue;
        }
        if worker.is_connected() && leases.is_expired(*id, now) {
            commands.push(Command::SilenceWorker { worker: *id, epoch: worker.epoch });
        } else if !worker.is_connected() && leases.is_in_touch(*id, now) {
            commands.push(Command::ReconnectWorker { worker: *id, epoch: worker.epoch });
        } else if !worker.is_connected() && !worker.estranged {
            give_up_attempts(&mut moves, *id, worker, &mut commands);
            if state.attempts_on(*id).next().is_some() {
                commands.extend(leases.silence_command(*id, worker, now));
            }
        } else if worker.is_connected() {
            commands.extend(leases.failover.renewers_command(*id, worker));
            commands.extend(leases.silence_command(*id, worker, now));
        }
    }
    retire_jobs(state, limits.finished_jobs, &mut commands);
    expire_blobs(state, now, &mut commands);
    let waited = state.expired_data_waits(now).take(EXPIRED_PER_ROUND);
    commands.extend(waited.map(|job| Command::EndDataWait { job }));
    if limits.placements == 0 {
        return commands;
    }
    commands.extend(autoscaler::commands(state, &leases.traffic, now));
    let plan = planner.plan(state, &view(state, leases, now), limits.placements);
    commands.extend(autoscaler::early_sleeps(state, plan.sleeps));
    commands.extend(plan.recalls.into_iter().map(|attempt| Command::RecallAttempt { attempt }));
    let preempted = plan.preemptions.into_iter();
    commands.extend(preempted.map(|attempt| Command::PreemptAttempt { attempt }));
    commands.extend(plan.placements.into_iter().map(Command::PlaceTask));
    commands
}

/// Builds the scheduler's view of the workers. Only workers connected to this leader are eligible for placement.
pub fn view(state: &State, leases: &Leases, now: Timestamp) -> View {
    let in_touch = |id: &WorkerId| leases.is_reached(*id, now);
    let is_awaited = |(id, worker): &(&WorkerId, &Worker)| {
        !worker.is_connected() && state.attempts_on(**id).next().is_some()
    };
    let awaited = state.workers.iter().filter(is_awaited);
    View {
        now,
        in_touch: state.workers.keys().copied().filter(in_touch).into_set(),
        unwell: leases.readings.unhealthy().clone(),
        low_disk: leases.readings.low_disk().map(|(id, cause)| (id, cause.clone())).into_map(),
        full_for: leases.readings.full_for.clone(),
        leading_since: leases.leading_since(),
        lease: leases.lease().length,
        vram: leases.readings.vram().clone(),
        memory: leases.readings.memory.clone(),
        foreign_programs: Default::default(),
        countdowns: awaited.map(|(id, worker)| (*id, leases.countdown(*id, worker))).into_map(),
        idle: autoscaler::idle(state, &leases.traffic, now),
    }
}

fn give_up_attempts(moves: &mut Moves, id: WorkerId, worker: &Worker, commands: &mut Vec<Command>) {
    let Moves { state, leases, now, .. } = *moves;
    let has_passed = |end: Option<Timestamp>| end.is_some_and(|end| end < now);
    for attempt in state.attempts_on(id) {
        let Some(job) = state.jobs.get(&attempt.task.job) else { continue };
        let stopped = leases.given_up_at(id, lost_after(job.spec.lost_after, worker), worker.lease);
        let frozen = run_lease(state, attempt, id).and_then(|it| leases.frozen_at(id, worker, it));
        if has_passed(stopped) || has_passed(frozen) && moves.has_destination(attempt) {
            commands.push(Command::GiveUpAttempt { attempt, worker: id });
        }
    }
}

/// Decides which attempts of unreachable workers could restart elsewhere now.
struct Moves<'a> {
    state: &'a State,
    leases: &'a Leases,
    now: Timestamp,
    /// Built on first use, because most rounds have no attempt to move.
    destinations: Option<Destinations<'a>>,
}

impl<'a> Moves<'a> {
    fn new(state: &'a State, leases: &'a Leases, now: Timestamp) -> Self {
        Moves { state, leases, now, destinations: None }
    }

    /// Whether the scheduler could run the attempt's task on [stable](Leases::is_stable) workers. In a network outage, workers
    /// time out and reconnect within seconds of each other. The last to time out and the first to return must not take any tasks.
    fn has_destination(&mut self, attempt: AttemptId) -> bool {
        let Moves { state, leases, now, .. } = *self;
        let destinations = self.destinations.get_or_insert_with(|| {
            let mut view = view(state, leases, now);
            let is_stable =
                |id| state.workers.get(&id).is_some_and(|it| leases.is_stable(id, it, now));
            view.in_touch.retain(|id| is_stable(*id));
            Destinations::new(state, view)
        });
        destinations.can_run(attempt.task.job)
    }
}

/// Returns the requests that the leader must send before it can restart the tasks of unreachable workers elsewhere. For each
/// controller ID, lists the workers whose [run lease](drigs_core::model::RunLease) that controller must be told to stop renewing.
pub fn pending_fences(
    state: &State,
    leases: &Leases,
    now: Timestamp,
) -> BTreeMap<u64, Vec<(WorkerId, RunLease)>> {
    let mut pending: BTreeMap<u64, Vec<_>> = BTreeMap::new();
    let mut moves = Moves::new(state, leases, now);
    for (id, worker) in state.workers.iter().filter(|(_, it)| !it.is_connected() && !it.estranged) {
        let can_move = |it| run_lease(state, it, *id).is_some() && moves.has_destination(it);
        if !state.attempts_on(*id).any(can_move) {
            continue;
        }
        let lease = RunLease { worker: worker.uuid, version: worker.renewers.version };
        for controller in worker.renewers.all() {
            if leases.failover.fenced_at(*id, controller, lease.version).is_none() {
                pending.entry(controller).or_default().push((*id, lease));
            }
        }
    }
    pending
}

/// Proposes to move the finished jobs beyond `keep` out of memory. Waits until they exceed 1 % of `keep`, so that one command
/// covers many jobs.
fn retire_jobs(state: &State, keep: usize, commands: &mut Vec<Command>) {
    let excess = state.finished_count().saturating_sub(keep);
    if excess > keep / 100 {
        let jobs = state.finished().take(excess).map(|(_, job)| job).into_set();
        commands.push(Command::RetireJobs { jobs });
    }
}

/// Proposes to delete the stored data of jobs that are past their retention period, a limited amount per round.
fn expire_blobs(state: &State, now: Timestamp, commands: &mut Vec<Command>) {
    let mut budget = EXPIRED_PER_ROUND;
    for job in state.expiry_checks(now) {
        commands.push(Command::ChangeBlobs(BlobChange::Expire { job }));
        budget -= state.blobs_of(job, None).take(budget).count();
        if budget == 0 {
            return;
        }
    }
}

#[cfg(test)]
mod failover_tests;
#[cfg(test)]
mod gpu_tests;
#[cfg(test)]
mod late_result_tests;
#[cfg(test)]
mod refusal_tests;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::workers::lease::Lease;
    use drigs_core::model::{AttemptReport, EndReason, LostAfter, Millis, Phase};
    use drigs_core::state::testing::World;

    const LONG: Lease = Lease { length: Millis::from_secs(90) };
    const SHORT: Lease = Lease { length: Millis::from_secs(4) };

    fn run(world: &mut World, lines: &[&str]) {
        for line in lines {
            let output = world.run(line);
            assert!(!output.contains("NO"), "{output}");
        }
    }

    /// Returns how long a new leader with the given lease length waits for an unreachable worker before it declares the attempt
    /// lost.
    fn give_up_delay(world: &World, lease: Lease) -> Millis {
        let leases = Leases::new(lease, world.now);
        let gives_up = |after: &Millis| {
            let now = world.now + *after;
            let mut leases = leases.clone();
            leases.quorum_acknowledged(now);
            let commands =
                reconcile(&mut Planner::default(), &world.state, &leases, now, Limits::default());
            commands.iter().any(|command| matches!(command, Command::GiveUpAttempt { .. }))
        };
        (0..600).map(Millis::from_secs).find(gives_up).expect("given up within 10 minutes")
    }

    #[test]
    fn a_hold_for_room_ends_even_if_it_follows_the_upload() {
        let mut world = World::default();
        run(
            &mut world,
            &["level 18", "worker a capable", "job j artifacts array 0-9", "place 1.0 on a"],
        );
        let attempt = "1.0.1".parse().unwrap();
        let hold = room_commands(&world.state, WorkerId(1), &[attempt], &[]).remove(0);
        run(&mut world, &["blob artifacts 1.0.1 x 1M"]);
        world.apply(hold).unwrap();
        for (reason, releases) in [(EndReason::Exit, false), (EndReason::Success, true)] {
            let phase = Phase::Ended(drigs_core::model::Ending::new(reason, world.now));
            let report = AttemptReport { attempt, epoch: drigs_core::model::Epoch(1), phase };
            let expected =
                Vec::from_iter(releases.then_some(Command::ReleaseJob { job: attempt.task.job }));
            assert_eq!(room_commands(&world.state, WorkerId(1), &[], &[report]), expected);
        }
    }

    #[test]
    fn finished_jobs_leave_memory_in_batches() {
        let mut world = World::default();
        let mut retired = Vec::new();
        for job in 1..=102 {
            run(&mut world, &["job one", &format!("cancel {job}")]);
            retire_jobs(&world.state, 100, &mut retired);
        }
        let jobs = [1, 2].map(drigs_core::model::JobId).into_iter().collect();
        assert_eq!(retired, [Command::RetireJobs { jobs }]);
    }

    #[test]
    fn registering_worker_is_not_marked_unreachable() {
        let mut world = World::default();
        let mut leases = Leases::new(SHORT, world.now);
        run(&mut world, &["+1h", "worker a"]);
        leases.quorum_acknowledged(world.now);
        let commands = |leases: &Leases| {
            reconcile(&mut Planner::default(), &world.state, leases, world.now, Limits::default())
        };
        assert!(matches!(commands(&leases)[..], [Command::SilenceWorker { .. }]));
        let uuid = world.state.workers.get(&WorkerId(1)).unwrap().uuid;
        leases.begin_to_join(uuid);
        assert_eq!(commands(&leases), []);
        leases.end_to_join(uuid);
        leases.renew(WorkerId(1), world.now);
        assert_eq!(commands(&leases), []);
    }

    /// Two training jobs on one machine must not use the same port (pytorch/pytorch#126510, meta-pytorch/torchtune#392).
    #[test]
    fn report_46_concurrent_gangs_get_distinct_ports() {
        let mut world = World::default();
        run(&mut world, &["worker a cpus 99", "worker b cpus 99"]);
        for job in 1..=50 {
            run(&mut world, &["job gang nodes 2", &format!("place {job}.0 on a on b")]);
        }
        let ports = |worker| -> Vec<u16> {
            let orders = orders(&world.state, WorkerId(worker), LONG).unwrap();
            orders
                .into_iter()
                .map(|order| order.master.expect("a gang has a master").port)
                .collect()
        };
        assert_eq!(ports(1), ports(2), "all workers of a gang get the same port");
        assert_eq!(BTreeSet::from_iter(ports(1)).len(), 50);
    }

    #[test]
    fn longer_lease_of_an_earlier_leader_is_respected() {
        let mut world = World::default();
        run(&mut world, &["worker a lease 90s", "job one lost 1s", "place 1.0 on a"]);
        let order = &orders(&world.state, WorkerId(1), LONG).unwrap()[0];
        assert_eq!(order.lost_after, LostAfter::After(LONG.worker_part()));
        // The previous leader may have replied until its quorum lease expired, and stopping the attempt takes time.
        let until = LONG.quorum_part() + LONG.worker_part() + LostAfter::GRACE;
        run(&mut world, &["silence a"]);
        assert!(give_up_delay(&world, SHORT) > until);

        // The worker registers with the new leader while the attempt still runs.
        run(&mut world, &["worker a lease 4s", "silence a"]);
        assert!(give_up_delay(&world, SHORT) > until);

        run(&mut world, &["worker a lease 4s", "end 1.0.1 exit 1", "worker a lease 4s"]);
        run(&mut world, &["job two lost 1s", "place 2.0 on a", "silence a"]);
        assert!(give_up_delay(&world, SHORT) < until, "no attempt from the longer lease remains");
    }
}
