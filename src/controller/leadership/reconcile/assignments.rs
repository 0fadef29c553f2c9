//! Builds what the leader sends to a worker: its assignments, and the controllers that may renew its run lease.

use std::collections::BTreeMap;

use crate::workers::lease::Lease;
use drigs_core::model::{
    AllocatedNode, Assignment, Attempt, AttemptId, Backend, Collect as _, JobSpec, LostAfter,
    Master, Millis, Part, RenewalGrant, Timestamp, Worker, WorkerId, submit_context,
};
use drigs_core::state::State;

/// Up to this many nodes, each checks that it can connect to all others.
const MAX_CHECKED_NODES: usize = 64;

/// Returns the attempts that are assigned to a worker: first those to run now, then those that are queued on the worker until it
/// has free capacity.
///
/// Returns `None` while the worker is marked unreachable. The leader may already have proposed to declare one of its attempts lost.
/// If the worker were told to keep running that attempt, the task could run twice, here and as a retry elsewhere. The risk ends
/// when the worker's reconnection is committed: by then, the proposal has either been applied or can no longer be.
pub fn orders(state: &State, worker: WorkerId, lease: Lease) -> Option<Vec<Assignment>> {
    orders_at(state, worker, lease, state.counters.now)
}

/// Like [`orders`], at a time `now` after the last log entry.
pub fn orders_at(
    state: &State,
    worker: WorkerId,
    lease: Lease,
    now: Timestamp,
) -> Option<Vec<Assignment>> {
    state.workers.get(&worker).filter(|row| row.is_connected())?;
    let waiting = state.prefetched(worker).into_set();
    let immediate = state.attempts_on(worker).filter(|attempt| !waiting.contains(attempt));
    let all = immediate.chain(state.prefetched(worker));
    Some(all.filter_map(|attempt| order(state, worker, attempt, lease, now)).collect())
}

/// Returns the controllers that `worker` may ask to renew its [run lease](drigs_core::model::RunLease). `members` has the address
/// of each controller.
pub fn renewal_grant(worker: &Worker, members: &BTreeMap<u64, String>) -> RenewalGrant {
    let with_address = |id: &u64| Some((*id, members.get(id)?.clone()));
    let controllers = worker.renewers.controllers.iter().filter_map(with_address).into_map();
    RenewalGrant { version: worker.renewers.version, controllers }
}

pub(super) fn lost_after(requested: Option<LostAfter>, worker: &Worker) -> LostAfter {
    requested.unwrap_or_else(|| worker.default_lost_after())
}

pub(super) fn run_lease(state: &State, attempt: AttemptId, worker: WorkerId) -> Option<Millis> {
    state.live_attempt(attempt)?.part_on(worker)?.run_lease
}

fn order(
    state: &State,
    id: WorkerId,
    attempt_id: AttemptId,
    lease: Lease,
    now: Timestamp,
) -> Option<Assignment> {
    let worker = state.workers.get(&id)?;
    let attempt = state.live_attempt(attempt_id)?;
    let job = state.jobs.get(&attempt_id.task.job)?;
    let spec = job.spec.clone();
    let node = attempt.parts.iter().position(|part| part.slice.worker == id)?;
    let lost_after = lease.effective(lost_after(spec.lost_after, worker));
    Some(Assignment {
        attempt: attempt_id,
        slice: attempt.parts[node].slice.clone(),
        spec,
        lost_after,
        run_lease: attempt.parts[node].run_lease,
        stop: attempt.stop,
        prefetched: attempt.prefetched,
        node: node as u32,
        nodes: attempt.parts.len() as u32,
        world_size: attempt.parts.iter().map(|part| part.slice.ranks).sum(),
        begun: attempt.reinstated || state.predates_recovery(attempt_id),
        master: master(state, attempt_id, attempt),
        user: Some(job.user.clone()),
        idle_gpus: state.queues.get(&job.spec.queue).map(|it| it.idle_gpus).unwrap_or_default(),
        read_ahead: Vec::new(),
        is_coordinated: attempt.is_coordinated,
        common: attempt.common_progress(now),
        needed_room: state.tasks.get(&attempt_id.task)?.needed_room.clone(),
        node_list: match job.spec.batch().steps.is_some()
            || (2..=MAX_CHECKED_NODES).contains(&attempt.parts.len())
        {
            true => node_list(state, attempt),
            false => Vec::new(),
        },
    })
}

/// Describes each node of an attempt. A removed worker is listed by its id, so that the other nodes keep their positions.
fn node_list(state: &State, attempt: &Attempt) -> Vec<AllocatedNode> {
    let node = |Part { slice, .. }: &Part| {
        let worker = state.workers.get(&slice.worker);
        AllocatedNode {
            worker: slice.worker,
            name: worker
                .map_or_else(|| slice.worker.to_string().as_str().into(), |it| it.name.clone()),
            address: worker.map(|it| it.address.clone()).unwrap_or_default(),
            cpus: slice.cpus,
            memory: slice.memory,
            gpus: slice.gpus.len() as u32,
        }
    };
    attempt.parts.iter().map(node).collect()
}

/// Returns the rendezvous address of a distributed attempt. It derives from the attempt ID and the worker of rank 0, so every
/// leader computes the same address.
fn master(state: &State, id: AttemptId, attempt: &Attempt) -> Option<Master> {
    let spec = &state.jobs.get(&id.task.job)?.spec;
    if attempt.parts.len() == 1 && spec.backend != Backend::Distributed {
        return None;
    }
    let requested = spec.distribution.as_ref();
    let first = state.workers.get(&attempt.parts.first()?.slice.worker)?;
    // Releases accepted addresses of any length. One that is cut is still too long to resolve.
    let cut = |address: &String| address.chars().take(JobSpec::MAX_ADDRESS + 1).collect();
    let address = requested.and_then(|it| it.master_addr.as_ref()).map(cut);
    Some(Master {
        address: address.unwrap_or_else(|| first.address.clone()),
        port: requested
            .and_then(|it| it.master_port)
            .or_else(|| submit_context::master_port(spec))
            .unwrap_or_else(|| master_port(id, first)),
    })
}

/// Chooses a distributed job's port from [`Master::PORTS`]. Concurrent jobs rarely get the same port, even across clusters on one
/// machine. If they do, the retry uses another port.
fn master_port(AttemptId { task, number }: AttemptId, first: &Worker) -> u16 {
    const COUNT: u64 = (Master::PORTS.end - Master::PORTS.start) as u64;
    let steps = [
        first.uuid.as_u64_pair().0 % COUNT,
        task.job.0 % COUNT * 211,
        u64::from(task.index),
        u64::from(number) * 3_571,
    ];
    Master::PORTS.start + (steps.iter().sum::<u64>() % COUNT) as u16
}
