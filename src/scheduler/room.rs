//! The free capacity and the allocations of one worker.

use crate::{
    model::{
        AttemptId, Bytes, Epoch, Gpu, GpuGrant, GpuSet, JobSpec, MilliCpus, Millis, QueueName,
        Request, Slice, StopReason, Timestamp, UserName, Worker, WorkerId,
    },
    scheduler::{MeasuredVram, View, class::Class},
    state::State,
};

/// The free and total resources of a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Room {
    pub id: WorkerId,
    pub epoch: Epoch,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    /// The GPUs in the worker's order. A quarantined GPU has zero free and zero total VRAM.
    pub gpus: Vec<GpuRoom>,
    pub all_cpus: MilliCpus,
    pub all_memory: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GpuRoom {
    /// VRAM that can still be allocated.
    pub left: Bytes,
    pub all: Bytes,
    /// VRAM allocated to attempts.
    pub given: Bytes,
    /// VRAM used by foreign processes. Ending an attempt does not free it.
    pub others: Bytes,
    /// The part of `others` that a desktop session uses.
    pub desktop: Bytes,
    /// VRAM reserved by the driver.
    pub reserved: Bytes,
}

/// The resources that one task uses on one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: GpuSet,
    /// VRAM on each GPU, or `None` for whole GPUs.
    pub share: Option<Bytes>,
}

/// The resources that an attempt holds on a worker, and their latest release time.
#[derive(Clone, Debug)]
pub(super) struct Holding {
    pub attempt: AttemptId,
    pub queue: QueueName,
    pub user: UserName,
    pub piece: Piece,
    pub end: End,
    /// Maximum time from preempting the attempt until it has ended.
    pub grace: Millis,
}

/// The latest time at which an attempt ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Unknown,
    At(Timestamp),
    /// A deadline relative to now: the time limit of an attempt that has not started, or the grace period of a stopping one.
    In(Millis),
}

impl Room {
    pub fn of(state: &State, view: &View, id: WorkerId) -> Option<Room> {
        let worker = state.workers.get(&id)?;
        let free = state.free(id)?;
        let gpus = worker.gpus.iter().map(|gpu| {
            let Some(left) = free.gpus.get(&gpu.uuid).copied() else { return GpuRoom::NONE };
            let given = gpu.memory - left;
            let measured = view.vram.get(&gpu.uuid).copied().unwrap_or_default();
            let left = measured.left(gpu.memory, given);
            let MeasuredVram { others, desktop, reserved, .. } = measured;
            GpuRoom { left, all: gpu.memory, given, others, desktop, reserved }
        });
        Some(Room {
            id,
            epoch: worker.epoch,
            cpus: free.cpus,
            memory: free.memory,
            gpus: gpus.collect(),
            all_cpus: worker.cpus,
            all_memory: worker.memory,
        })
    }

    /// Returns a worker's full capacity, including quarantined GPUs.
    pub fn whole(id: WorkerId, worker: &Worker) -> Room {
        let gpu = |gpu: &Gpu| GpuRoom { left: gpu.memory, all: gpu.memory, ..GpuRoom::NONE };
        let (cpus, memory) = (worker.cpus, worker.memory);
        let (epoch, gpus) = (worker.epoch, worker.gpus.iter().map(gpu).collect());
        Room { id, epoch, cpus, memory, gpus, all_cpus: cpus, all_memory: memory }
    }

    /// Returns the worker's capacity without any jobs or foreign processes. Quarantined GPUs stay excluded.
    pub fn emptied(&self) -> Room {
        let gpus =
            self.gpus.iter().map(|it| GpuRoom { left: it.all, all: it.all, ..GpuRoom::NONE });
        let (cpus, memory) = (self.all_cpus, self.all_memory);
        Room { cpus, memory, gpus: gpus.collect(), ..*self }
    }

    /// Returns the worker's capacity once all jobs have ended. VRAM of foreign processes stays in use.
    pub fn vacated(&self) -> Room {
        let mut room = self.emptied();
        for (gpu, now) in room.gpus.iter_mut().zip(&self.gpus) {
            *gpu = GpuRoom { left: now.all - now.reserved - now.others, given: Bytes(0), ..*now };
        }
        room
    }

    /// Returns the `eligible` GPUs that can be allocated to the request now.
    pub fn usable(&self, request: &Request, suiting: GpuSet) -> GpuSet {
        suiting.iter().filter(|place| self.gpus[*place].can_give(request)).collect()
    }

    /// Whether one node of the request fits on this worker now.
    pub fn fits(&self, request: &Request, suiting: GpuSet) -> bool {
        let wanted = request.gpus.count as usize;
        request.cpus <= self.cpus
            && request.memory <= self.memory
            && (wanted == 0 || self.usable(request, suiting).len() >= wanted)
    }

    pub fn fits_emptied(&self, request: &Request, suiting: GpuSet) -> bool {
        let has = suiting.iter().filter(|place| self.gpus[*place].all > Bytes(0)).count();
        request.cpus <= self.all_cpus
            && request.memory <= self.all_memory
            && has >= request.gpus.count as usize
    }

    pub fn take(&mut self, piece: &Piece) {
        self.cpus = self.cpus - piece.cpus;
        self.memory = self.memory - piece.memory;
        for place in piece.gpus.iter() {
            let gpu = &mut self.gpus[place];
            gpu.left = piece.share.map_or(Bytes(0), |share| gpu.left - share);
            gpu.given = piece.share.map_or(gpu.all, |share| gpu.given + share);
        }
    }

    /// Adds `resources` back to the free capacity.
    pub fn give_back(&mut self, piece: &Piece) {
        self.cpus = (self.cpus + piece.cpus).min(self.all_cpus);
        self.memory = (self.memory + piece.memory).min(self.all_memory);
        for place in piece.gpus.iter() {
            let gpu = &mut self.gpus[place];
            let share = piece.share.unwrap_or(gpu.all);
            gpu.given = gpu.given - share;
            let most = gpu.all - gpu.reserved - gpu.others - gpu.given;
            // When the last attempt on a GPU ends, VRAM used beyond the shares is freed too.
            gpu.left = if gpu.is_held() { (gpu.left + share).min(most) } else { most };
        }
    }
}

impl GpuRoom {
    const NONE: GpuRoom = GpuRoom {
        left: Bytes(0),
        all: Bytes(0),
        given: Bytes(0),
        others: Bytes(0),
        desktop: Bytes(0),
        reserved: Bytes(0),
    };
    /// How much of the VRAM that a job declared may be in use on a GPU that otherwise counts as whole.
    const SHORTFALL_PERCENT: u64 = 7;

    /// Whether the GPU, or a share of it, is allocated to an attempt.
    pub fn is_held(&self) -> bool {
        self.given > Bytes(0)
    }

    /// Returns the GPU's capacity if exactly the allocated VRAM were in use.
    pub fn undisturbed(&self) -> GpuRoom {
        GpuRoom {
            left: self.all - self.reserved - self.given,
            others: Bytes(0),
            desktop: Bytes(0),
            ..*self
        }
    }

    /// Whether no job holds the GPU, and almost nothing but the driver and a desktop session uses it.
    pub fn is_whole(&self) -> bool {
        let in_use = self.all - self.left - self.reserved - self.desktop;
        !self.is_held() && self.left.0 > 0 && in_use <= Gpu::idle_allowance(self.all)
    }

    /// Whether the request can have this GPU, or its share of it, now. The GPU must suit the request.
    pub fn can_give(&self, request: &Request) -> bool {
        // The driver's reservation is ignored for a job that is alone on the GPU. A request for the card's full size would
        // otherwise wait forever.
        let alone = self.left + self.reserved;
        match (request.gpu_share(), request.gpus.memory) {
            (Some(share), _) => share <= self.left || self.is_whole() && share <= alone,
            (None, Some(declared)) if self.is_whole() => {
                let needed = declared.min(self.all);
                (needed - alone).0 <= needed.0 / 100 * Self::SHORTFALL_PERCENT
            }
            (None, Some(declared)) => !self.is_held() && self.left.0 > 0 && declared <= self.left,
            (None, None) => self.is_whole(),
        }
    }
}

impl Piece {
    pub fn without_gpus(request: &Request) -> Piece {
        let (cpus, memory) = (request.cpus, request.memory);
        Piece { cpus, memory, gpus: GpuSet::default(), share: None }
    }

    /// Converts the resources to the [`Slice`] that a placement stores in the Raft log.
    pub fn slice(&self, id: WorkerId, worker: &Worker) -> Slice {
        let grant =
            |place: usize| GpuGrant { gpu: worker.gpus[place].uuid.clone(), share: self.share };
        Slice {
            worker: id,
            epoch: worker.epoch,
            cpus: self.cpus,
            memory: self.memory,
            gpus: self.gpus.iter().map(grant).collect(),
            first_rank: 0,
            ranks: 1,
        }
    }

    fn of(slice: &Slice, worker: &Worker) -> Piece {
        let place = |grant: &GpuGrant| worker.gpus.iter().position(|gpu| gpu.uuid == grant.gpu);
        Piece {
            cpus: slice.cpus,
            memory: slice.memory,
            gpus: slice.gpus.iter().filter_map(place).collect(),
            share: slice.gpus.first().and_then(|grant| grant.share),
        }
    }
}

impl End {
    pub fn until(self, now: Timestamp) -> Option<Timestamp> {
        match self {
            End::Unknown => None,
            End::At(at) => Some(at.max(now)),
            End::In(length) => Some(now + length),
        }
    }

    pub fn of(spec: &JobSpec, started: Option<Timestamp>, stop: Option<StopReason>) -> End {
        match (stop, spec.time_limit, started) {
            (Some(StopReason::Preempted), _, _) => End::In(spec.max_stop_time()),
            (Some(_), _, _) => End::In(spec.stop.grace),
            (None, None, _) => End::Unknown,
            (None, Some(limit), None) => End::In(limit),
            (None, Some(limit), Some(started)) => End::At(started + limit),
        }
    }
}

/// Returns the allocations of all attempts on a worker, except prefetched attempts.
pub(super) fn holdings(state: &State, id: WorkerId) -> Vec<Holding> {
    let Some(worker) = state.workers.get(&id) else { return Vec::new() };
    let holding = |attempt_id: AttemptId| {
        let attempt = state.live_attempt(attempt_id).filter(|attempt| !attempt.prefetched)?;
        let part = attempt.part_on(id).filter(|part| part.is_live())?;
        let job = state.jobs.get(&attempt_id.task.job)?;
        Some(Holding {
            attempt: attempt_id,
            queue: job.spec.queue.clone(),
            user: job.user.clone(),
            piece: Piece::of(&part.slice, worker),
            end: End::of(&job.spec, attempt.started_at, attempt.stop),
            grace: job.spec.max_stop_time(),
        })
    };
    state.attempts_on(id).filter_map(holding).collect()
}

/// Returns the worker's GPUs that match `class`, or `None` if the worker's backends, labels or taint exclude the class.
pub(super) fn suiting(class: &Class, worker: &Worker) -> Option<GpuSet> {
    let suits = |place: &usize| class.request.gpus.suits(&worker.gpus[*place]);
    class.admits(worker).then(|| (0..worker.gpus.len()).filter(suits).collect())
}
