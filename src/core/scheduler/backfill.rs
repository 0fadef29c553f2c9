//! Backfill scheduling, which keeps the first job that does not fit from starving.
//!
//! The first queued job that must wait for resources reserves the workers on which it will fit soonest. These are found from the
//! time limits of running attempts or, without limits, by the fewest attempts that must end.
//!
//! A later job may start on reserved workers only if it leaves enough for the waiting job, or reaches its deadline before that
//! job can start. One reservation at a time is enough: its job eventually starts, and the next job then gets the reservation.
//! [Lending](super::lending) has the exceptions.

use std::collections::BTreeMap;

use super::{
    Reserved,
    capacity::{Capacity, Resources},
    class::NodeRequest,
    context::{Candidate, Context},
    fleet::Slot,
    gang::{Requests, network, part_requests},
    lending::MAX_DELAY,
};
use crate::model::{Bytes, Collect as _, GpuSet, Job, JobId, Timestamp};

/// Future capacity that the scheduler reserves for one waiting job.
#[derive(Debug)]
pub(super) struct Reservation {
    pub job: JobId,
    /// Time by which the waiting job will fit. `None` if it needs the resources of a running attempt with no known end time.
    pub at: Option<Timestamp>,
    estimates: BTreeMap<Slot, StartEstimate>,
}

/// An estimate of when a worker will have enough free resources for a waiting job, and of its free capacity at that time.
#[derive(Clone, Debug)]
struct StartEstimate {
    slot: Slot,
    at: Option<Timestamp>,
    /// Number of attempts that must end. If `at` is unknown, only those without a time limit count.
    ends_awaited: usize,
    future: Capacity,
    request: NodeRequest,
    eligible: GpuSet,
    /// The most memory that a running attempt holds beyond its request.
    largest_excess: Bytes,
}

impl Reservation {
    /// Reserves the workers on which a waiting job can start soonest. The workers of a multi-node job must share a network.
    ///
    /// Under the `fair-share` order, it first tries to do so without resources that the same user's running attempts hold, if those
    /// attempts are at least as large as the job. Reserving such resources would only swap one of the user's jobs for another, so
    /// the user's share of the cluster could never grow.
    pub fn backfill<'a>(cx: &mut Context<'a>, candidate: &Candidate<'a>) -> Option<Self> {
        let is_shared = cx.recent_usage.is_some();
        let from_others = is_shared.then(|| Self::soonest(cx, candidate, Some(candidate.job)));
        from_others.flatten().or_else(|| Self::soonest(cx, candidate, None))
    }

    /// Reserves the workers on which a waiting job can start soonest.
    ///
    /// `kept` is either `None` or the waiting job itself. In the second case, the search does not count on resources freed by
    /// running attempts that have the job's user and queue and are at least as large as the job.
    fn soonest<'a>(
        cx: &mut Context<'a>,
        candidate: &Candidate<'a>,
        kept: Option<&Job>,
    ) -> Option<Self> {
        let (state, now) = (cx.state, cx.view.now);
        let (avoid, window) = (cx.avoided(candidate), cx.window(candidate));
        let (hosts, fleet) = cx.refresh_hosts(candidate.subqueue.class);
        let (request, nodes) = (&hosts.class.request, hosts.class.nodes());
        let mut parts: Requests = hosts.feasible(fleet).map(|it| (it, request.clone())).collect();
        let is_spread = parts.is_empty();
        if is_spread {
            let spread = hosts.spread(state, fleet, &|it| Some(it.without_jobs()))?;
            parts = part_requests(request, spread);
        }
        parts.retain(|(slot, _)| !avoid.contains(&fleet.capacity(*slot).id));
        let needed = parts.len();
        let mut estimates =
            estimate_parts(cx, candidate, parts, |slot| cx.held_on(slot, kept, Some(candidate)));
        if is_spread && kept.is_some() && estimates.len() < needed {
            return None;
        }
        estimates.retain(|it| window.may_start(it.future.id, it.at.unwrap_or(now)));
        if is_spread {
            return (!estimates.is_empty()).then(|| Self::new(candidate.id, estimates));
        }
        sort(&mut estimates);
        let class = cx.classes.class(candidate.subqueue.class);
        class.required_first(state, &mut estimates, |it| it.future.id)?;
        let mut networks: BTreeMap<&str, Vec<StartEstimate>> = BTreeMap::new();
        for estimate in estimates {
            let worker = state.workers.get(&estimate.future.id)?;
            // The network is irrelevant for a single-node job.
            let network = if nodes == 1 { Some("") } else { network(worker) };
            let Some(network) = network else { continue };
            let group = networks.entry(network).or_default();
            group.push(estimate);
            let id = |it: &StartEstimate| it.future.id;
            if group.len() == nodes && class.required_first(state, group, id).is_some() {
                return Some(Self::new(candidate.id, std::mem::take(group)));
            }
        }
        None
    }

    /// Reserves future capacity for a waiting job on workers that the caller has already chosen.
    pub fn on_workers(cx: &Context, candidate: &Candidate, parts: Requests) -> Self {
        Self::new(
            candidate.id,
            estimate_parts(cx, candidate, parts, |slot| cx.held_on(slot, None, None)),
        )
    }

    fn new(job: JobId, chosen: Vec<StartEstimate>) -> Self {
        let at = chosen.iter().map(|it| it.at).collect::<Option<Vec<_>>>();
        let at = at.and_then(|times| times.into_iter().max());
        Reservation { job, at, estimates: chosen.into_iter().map(|it| (it.slot, it)).into_map() }
    }

    pub fn slots(&self) -> Vec<Slot> {
        self.estimates.keys().copied().collect()
    }

    pub fn summary(&self) -> Reserved {
        let workers = self.estimates.values().map(|it| it.future.id).collect();
        Reserved { job: self.job, workers, at: self.at }
    }

    /// Returns the resources reserved for the waiting job on a worker, and which of the worker's GPUs suit that job.
    pub fn request_on(&self, slot: Slot) -> Option<(&NodeRequest, GpuSet)> {
        self.estimates.get(&slot).map(|estimate| (&estimate.request, estimate.eligible))
    }

    /// Whether a task with the given end time finishes before the waiting job's reserved start time. False if either time is
    /// unknown.
    fn starts_after(&self, until: Option<Timestamp>) -> bool {
        matches!((self.at, until), (Some(at), Some(until)) if until <= at)
    }

    /// Whether another task may start on a worker that is reserved for a waiting job. It may if it ends (`until`) before the
    /// waiting job is due to start, or if it leaves enough resources for that job.
    pub fn permits(&self, slot: Slot, resources: &Resources, until: Option<Timestamp>) -> bool {
        self.estimates.get(&slot).filter(|_| !self.starts_after(until)).is_none_or(|estimate| {
            let mut future = estimate.future.clone();
            future.allocate(&estimate.expected(resources));
            future.fits(&estimate.request, estimate.eligible)
        })
    }

    /// Updates the reservation after another task was placed on one of the reserved workers. Unless that task is sure to end before
    /// the waiting job starts, its resources no longer count as free at that start time.
    pub fn allocate(&mut self, slot: Slot, resources: &Resources, until: Option<Timestamp>) {
        if !self.starts_after(until) {
            self.estimates.entry(slot).and_modify(|it| it.future.allocate(&it.expected(resources)));
        }
    }
}

impl StartEstimate {
    /// Assumes that a task without a memory request will be like the running ones. Otherwise a series of such tasks could keep the
    /// memory from the waiting job for ever.
    fn expected(&self, resources: &Resources) -> Resources {
        let excess_memory = if resources.memory.0 == 0 { self.largest_excess } else { Bytes(0) };
        Resources { excess_memory, ..*resources }
    }
}

const NEVER: Timestamp = Timestamp(u64::MAX);

/// Sorts workers by when the waiting job is expected to fit on them, earliest first. Unknown times come last.
fn sort(estimates: &mut [StartEstimate]) {
    estimates.sort_unstable_by_key(|it| (it.at.unwrap_or(NEVER), it.ends_awaited, it.slot));
}

fn estimate_parts(
    cx: &Context,
    candidate: &Candidate,
    parts: Requests,
    held_on: impl Fn(Slot) -> Vec<(Option<Timestamp>, Resources)>,
) -> Vec<StartEstimate> {
    let hosts = cx.classes.hosts(candidate.subqueue.class);
    let estimate = |(slot, request)| {
        let (gpus, capacity) = (hosts.eligible(slot).unwrap_or_default(), cx.fleet.capacity(slot));
        estimate_start(request, gpus, slot, capacity, held_on(slot), cx.view.now)
    };
    parts.into_iter().filter_map(estimate).collect()
}

/// Estimates when enough of a worker's running attempts will have ended for a request to fit. Returns `None` if it never fits.
fn estimate_start(
    request: NodeRequest,
    eligible: GpuSet,
    slot: Slot,
    capacity: &Capacity,
    mut held: Vec<(Option<Timestamp>, Resources)>,
    now: Timestamp,
) -> Option<StartEstimate> {
    if !capacity.fits_idle(&request, eligible) {
        return None;
    }
    held.sort_by_key(|(until, _)| until.unwrap_or(NEVER));
    let (mut future, mut at, mut ends_awaited) = (capacity.clone(), Some(now), 0);
    while !future.fits(&request, eligible) {
        let (until, resources) = held.get(ends_awaited)?;
        future.release(resources);
        at = *until;
        ends_awaited += 1;
    }
    if at.is_none() {
        let limited = held.iter().filter_map(|(until, resources)| Some(((*until)?, resources)));
        // Otherwise the jobs that borrow a worker's GPUs would move the reservation to another worker.
        ends_awaited -= limited.clone().count();
        // The start may come at any moment, so it counts on a distant end only if it must.
        for (_, resources) in limited.rev().filter(|(until, _)| *until > now + MAX_DELAY) {
            future.allocate(resources);
            if !future.fits(&request, eligible) {
                future.release(resources);
            }
        }
    }
    let largest_excess = held.iter().map(|(_, it)| it.excess_memory).max().unwrap_or_default();
    Some(StartEstimate { slot, at, ends_awaited, future, request, eligible, largest_excess })
}
