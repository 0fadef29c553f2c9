//! What one worker can still give.

use crate::{
    model::{
        AttemptId, Bytes, Epoch, Gpu, GpuGrant, GpuSet, JobSpec, MilliCpus, Millis, QueueName,
        Request, Slice, StopReason, Timestamp, UserName, Worker, WorkerId,
    },
    scheduler::{MeasuredVram, View, class::Class},
    state::State,
};

/// A worker and what nobody holds on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Room {
    pub id: WorkerId,
    pub epoch: Epoch,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    /// In the worker's own order. Sick ones have nothing, not even in all.
    pub gpus: Vec<GpuRoom>,
    pub all_cpus: MilliCpus,
    pub all_memory: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GpuRoom {
    /// VRAM that may still be given out.
    pub left: Bytes,
    pub all: Bytes,
    /// What attempts were given of it.
    pub given: Bytes,
    /// What others use: it does not come free with any attempt.
    pub others: Bytes,
    /// The part of `others` that a desktop session uses.
    pub desktop: Bytes,
    /// Kept by the driver.
    pub reserved: Bytes,
}

/// What one task takes of one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: GpuSet,
    /// Of each GPU; `None` takes them whole.
    pub share: Option<Bytes>,
}

/// A piece that somebody has, and until when at the latest.
#[derive(Clone, Debug)]
pub(super) struct Holding {
    pub attempt: AttemptId,
    pub queue: QueueName,
    pub user: UserName,
    pub piece: Piece,
    pub end: End,
    /// What passes at most between its order to stop and its end.
    pub grace: Millis,
}

/// When an attempt is over at the latest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Unknown,
    At(Timestamp),
    /// So long from now on: its time limit when it has not begun, its grace once it was told to stop.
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

    /// All of a worker, its sick GPUs too.
    pub fn whole(id: WorkerId, worker: &Worker) -> Room {
        let gpu = |gpu: &Gpu| GpuRoom { left: gpu.memory, all: gpu.memory, ..GpuRoom::NONE };
        let (cpus, memory) = (worker.cpus, worker.memory);
        let (epoch, gpus) = (worker.epoch, worker.gpus.iter().map(gpu).collect());
        Room { id, epoch, cpus, memory, gpus, all_cpus: cpus, all_memory: memory }
    }

    /// The same worker with nothing running on it, by anybody; its sick GPUs stay out.
    pub fn emptied(&self) -> Room {
        let gpus =
            self.gpus.iter().map(|it| GpuRoom { left: it.all, all: it.all, ..GpuRoom::NONE });
        let (cpus, memory) = (self.all_cpus, self.all_memory);
        Room { cpus, memory, gpus: gpus.collect(), ..*self }
    }

    /// The same worker once no job runs on it: what others use of its GPUs stays in use.
    pub fn vacated(&self) -> Room {
        let mut room = self.emptied();
        for (gpu, now) in room.gpus.iter_mut().zip(&self.gpus) {
            *gpu = GpuRoom { left: now.all - now.reserved - now.others, given: Bytes(0), ..*now };
        }
        room
    }

    /// The GPUs among `suiting` that could be given now.
    pub fn usable(&self, request: &Request, suiting: GpuSet) -> GpuSet {
        suiting.iter().filter(|place| self.gpus[*place].can_give(request)).collect()
    }

    /// Whether one node that asks for this would fit here now.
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

    /// What `piece` holds has come free.
    pub fn give_back(&mut self, piece: &Piece) {
        self.cpus = (self.cpus + piece.cpus).min(self.all_cpus);
        self.memory = (self.memory + piece.memory).min(self.all_memory);
        for place in piece.gpus.iter() {
            let gpu = &mut self.gpus[place];
            let share = piece.share.unwrap_or(gpu.all);
            gpu.given = gpu.given - share;
            let most = gpu.all - gpu.reserved - gpu.others - gpu.given;
            // The last one leaves what it used beyond its word as well.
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

    /// Whether some attempt has it, or a part of it.
    pub fn is_held(&self) -> bool {
        self.given > Bytes(0)
    }

    /// What it would be if only so much of it were in use as was given.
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

    /// As the log has it.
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
            (Some(StopReason::Preempted), _, _) => End::In(spec.time_to_leave()),
            (Some(_), _, _) => End::In(spec.stop.grace),
            (None, None, _) => End::Unknown,
            (None, Some(limit), None) => End::In(limit),
            (None, Some(limit), Some(started)) => End::At(started + limit),
        }
    }
}

/// What the attempts on a worker hold.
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
            grace: job.spec.time_to_leave(),
        })
    };
    state.attempts_on(id).filter_map(holding).collect()
}

/// The GPUs of `worker` that a class may have; `None` where the worker is not of its kind at all.
pub(super) fn suiting(class: &Class, worker: &Worker) -> Option<GpuSet> {
    let suits = |place: &usize| class.request.gpus.suits(&worker.gpus[*place]);
    class.admits(worker).then(|| (0..worker.gpus.len()).filter(suits).collect())
}
