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
        fleet::Slot,
        room::{Piece, Room},
    },
};

/// Future capacity that the scheduler reserves for one waiting job.
#[derive(Debug)]
pub(super) struct Reservation {
    pub job: JobId,
    /// Time at which the job will fit, if all attempts that it waits for have a time limit.
    at: Option<Timestamp>,
    futures: BTreeMap<Slot, Prospect>,
}

/// The time at which one node of a job will fit on a worker, and the worker's free capacity at that time.
#[derive(Clone, Debug)]
pub(super) struct Prospect {
    pub slot: Slot,
    pub at: Option<Timestamp>,
    pub ends_awaited: usize,
    future: Room,
    request: Request,
    suiting: GpuSet,
}

impl Reservation {
    pub fn new(job: JobId, chosen: Vec<Prospect>) -> Self {
        let at = chosen.iter().map(|it| it.at).collect::<Option<Vec<_>>>();
        let at = at.and_then(|times| times.into_iter().max());
        Reservation { job, at, futures: chosen.into_iter().map(|it| (it.slot, it)).collect() }
    }

    pub fn summary(&self) -> Reserved {
        let workers = self.futures.values().map(|it| it.future.id).collect();
        Reserved { job: self.job, workers, at: self.at }
    }

    /// Returns the reserved request on a worker, and the worker's GPUs that match it.
    pub fn claim(&self, slot: Slot) -> Option<(&Request, GpuSet)> {
        self.futures.get(&slot).map(|prospect| (&prospect.request, prospect.suiting))
    }

    /// Whether a task that ends at `until` finishes before the reserved job can start.
    pub fn outlasts(&self, until: Option<Timestamp>) -> bool {
        matches!((self.at, until), (Some(at), Some(until)) if until <= at)
    }

    /// Whether the reserved job still fits if `resources` are also allocated on the worker.
    pub fn permits(&self, slot: Slot, piece: &Piece) -> bool {
        let Some(Prospect { future, request, suiting, .. }) = self.futures.get(&slot) else {
            return true;
        };
        let mut future = future.clone();
        future.take(piece);
        future.fits(request, *suiting)
    }

    /// Records that `resources` will still be allocated when the reserved job starts.
    pub fn take(&mut self, slot: Slot, piece: &Piece) {
        if let Some(prospect) = self.futures.get_mut(&slot) {
            prospect.future.take(piece);
        }
    }
}

const NEVER: Timestamp = Timestamp(u64::MAX);

/// Sorts start estimates, earliest first.
pub(super) fn sort(prospects: &mut [Prospect]) {
    prospects.sort_by_key(|it| (it.at.unwrap_or(NEVER), it.ends_awaited, it.slot));
}

/// Estimates when the request fits on a worker as the allocations in `held` end. Returns `None` if it never fits.
pub(super) fn prospect(
    request: &Request,
    suiting: GpuSet,
    slot: Slot,
    room: &Room,
    mut held: Vec<(Option<Timestamp>, Piece)>,
    now: Timestamp,
) -> Option<Prospect> {
    if !room.fits_emptied(request, suiting) {
        return None;
    }
    held.sort_by_key(|(until, _)| until.unwrap_or(NEVER));
    let found = |future, at, ends_awaited| Prospect {
        slot,
        at,
        ends_awaited,
        future,
        request: request.clone(),
        suiting,
    };
    let mut future = room.clone();
    let mut at = Some(now);
    for (ended, (until, piece)) in held.iter().enumerate() {
        if future.fits(request, suiting) {
            return Some(found(future, at, ended));
        }
        future.give_back(piece);
        at = *until;
    }
    future.fits(request, suiting).then(|| found(future, at, held.len()))
}
