//! Backfill scheduling, which keeps the first job that does not fit from starving.
//!
//! The first queued job that is feasible but does not fit reserves specific workers: those where it fits soonest, by the time
//! limits of running attempts or, without limits, by the fewest attempts that must end. A later job may start on these workers
//! only if the waiting job still fits once those attempts have ended, or if its own time limit expires first. One reservation at
//! a time is enough: its job eventually starts, and the next job then gets the reservation.

use std::collections::BTreeMap;

use crate::{
    model::{GpuSet, JobId, Request, Timestamp},
    scheduler::{
        Reserved,
        capacity::{Capacity, Resources},
        fleet::Slot,
    },
};

/// Future capacity that the scheduler reserves for one waiting job.
#[derive(Debug)]
pub(super) struct Reservation {
    pub job: JobId,
    /// Time at which the job will fit, if all attempts that it waits for have a time limit.
    at: Option<Timestamp>,
    estimates: BTreeMap<Slot, StartEstimate>,
}

/// The time at which one node of a job will fit on a worker, and the worker's free capacity at that time.
#[derive(Clone, Debug)]
pub(super) struct StartEstimate {
    pub slot: Slot,
    pub at: Option<Timestamp>,
    pub ends_awaited: usize,
    future: Capacity,
    request: Request,
    eligible: GpuSet,
}

impl Reservation {
    pub fn new(job: JobId, chosen: Vec<StartEstimate>) -> Self {
        let at = chosen.iter().map(|it| it.at).collect::<Option<Vec<_>>>();
        let at = at.and_then(|times| times.into_iter().max());
        Reservation { job, at, estimates: chosen.into_iter().map(|it| (it.slot, it)).collect() }
    }

    pub fn summary(&self) -> Reserved {
        let workers = self.estimates.values().map(|it| it.future.id).collect();
        Reserved { job: self.job, workers, at: self.at }
    }

    /// Returns the reserved request on a worker, and the worker's GPUs that match it.
    pub fn request_on(&self, slot: Slot) -> Option<(&Request, GpuSet)> {
        self.estimates.get(&slot).map(|estimate| (&estimate.request, estimate.eligible))
    }

    /// Whether a task that ends at `until` finishes before the reserved job can start.
    pub fn starts_after(&self, until: Option<Timestamp>) -> bool {
        matches!((self.at, until), (Some(at), Some(until)) if until <= at)
    }

    /// Whether the reserved job still fits if `resources` are also allocated on the worker.
    pub fn permits(&self, slot: Slot, resources: &Resources) -> bool {
        let Some(StartEstimate { future, request, eligible, .. }) = self.estimates.get(&slot)
        else {
            return true;
        };
        let mut future = future.clone();
        future.allocate(resources);
        future.fits(request, *eligible)
    }

    /// Records that `resources` will still be allocated when the reserved job starts.
    pub fn allocate(&mut self, slot: Slot, resources: &Resources) {
        if let Some(estimate) = self.estimates.get_mut(&slot) {
            estimate.future.allocate(resources);
        }
    }
}

const NEVER: Timestamp = Timestamp(u64::MAX);

/// Sorts start estimates, earliest first.
pub(super) fn sort(estimates: &mut [StartEstimate]) {
    estimates.sort_by_key(|it| (it.at.unwrap_or(NEVER), it.ends_awaited, it.slot));
}

/// Estimates when the request fits on a worker as the allocations in `held` end. Returns `None` if it never fits.
pub(super) fn estimate_start(
    request: &Request,
    eligible: GpuSet,
    slot: Slot,
    capacity: &Capacity,
    mut held: Vec<(Option<Timestamp>, Resources)>,
    now: Timestamp,
) -> Option<StartEstimate> {
    if !capacity.fits_idle(request, eligible) {
        return None;
    }
    held.sort_by_key(|(until, _)| until.unwrap_or(NEVER));
    let found = |future, at, ends_awaited| StartEstimate {
        slot,
        at,
        ends_awaited,
        future,
        request: request.clone(),
        eligible,
    };
    let mut future = capacity.clone();
    let mut at = Some(now);
    for (ended, (until, resources)) in held.iter().enumerate() {
        if future.fits(request, eligible) {
            return Some(found(future, at, ended));
        }
        future.release(resources);
        at = *until;
    }
    future.fits(request, eligible).then(|| found(future, at, held.len()))
}
