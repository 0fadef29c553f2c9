//! The free capacity and the allocations of one worker.

use crate::{
    model::{
        AttemptId, Bytes, Deadline, Epoch, Gpu, GpuGrant, GpuSet, JobId, MilliCpus, Millis,
        QueueName, Request, Slice, UserName, Worker, WorkerId,
    },
    scheduler::{
        MeasuredVram, View,
        class::{JobClass, NodeRequest, unified_memory},
    },
    state::State,
};

/// The free and total resources of a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Capacity {
    pub id: WorkerId,
    pub epoch: Epoch,
    pub cpus: MilliCpus,
    /// The memory that is not allocated. See also [`Capacity::free_memory`].
    pub memory: Bytes,
    /// The two parts of [`MeasuredMemory`](super::MeasuredMemory).
    pub outside_memory: Bytes,
    pub excess_memory: Bytes,
    /// The capacity of each GPU, in the order in which the worker lists them. A quarantined GPU has zero free and zero total
    /// VRAM. A waiting GPU without a job has its total, but nothing free.
    pub gpus: Vec<GpuCapacity>,
    pub total_cpus: MilliCpus,
    pub total_memory: Bytes,
    /// See [`unified_memory`].
    pub unified_memory: Bytes,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct GpuCapacity {
    /// VRAM that can still be allocated.
    pub free: Bytes,
    pub total: Bytes,
    /// VRAM allocated to attempts.
    pub allocated: Bytes,
    /// VRAM used by processes outside DRIGS. Ending an attempt does not free it.
    pub others: Bytes,
    /// VRAM used by a desktop session. Also counted in the VRAM of processes outside DRIGS.
    pub desktop: Bytes,
    /// VRAM reserved by the driver.
    pub reserved: Bytes,
}

/// The resources that one task uses on one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Resources {
    pub cpus: MilliCpus,
    pub memory: Bytes,
    /// What a running task holds beyond `memory`.
    pub excess_memory: Bytes,
    pub gpus: GpuSet,
    /// The task's VRAM share on each of its GPUs, or `None` if it uses whole GPUs.
    pub share: Option<Bytes>,
    /// See [`Request::declared_vram`].
    pub declared_vram: Bytes,
}

/// The resources that an attempt holds on a worker, and the time by which it will free them.
#[derive(Clone, Debug)]
pub(super) struct Allocation {
    pub attempt: AttemptId,
    /// Number of workers that the attempt was placed on.
    pub nodes: usize,
    pub queue: QueueName,
    pub user: UserName,
    pub resources: Resources,
    pub deadline: Deadline,
    /// Maximum time from preempting the attempt until it has ended.
    pub grace: Millis,
    /// Set if the attempt is a [loan](super::lending).
    pub lender: Option<JobId>,
    /// The waiting job whose reserved resources the attempt holds, until the attempt begins its command.
    pub early_lender: Option<JobId>,
}

impl Capacity {
    pub fn new(state: &State, view: &View, id: WorkerId) -> Option<Capacity> {
        let worker = state.workers.get(&id)?;
        let free = state.free(id)?;
        let gpus = worker.gpus.iter().map(|gpu| {
            let Some(&left) = free.gpus.get(&gpu.uuid) else {
                let is_due = gpu.is_waiting() && state.holders_of(id, &gpu.uuid).is_empty();
                let total = if is_due { gpu.memory } else { Bytes(0) };
                return GpuCapacity { total, ..GpuCapacity::default() };
            };
            let allocated = gpu.memory - left;
            let measured = view.vram.get(&gpu.uuid).copied().unwrap_or_default();
            let left = measured.left(gpu.memory, allocated);
            let MeasuredVram { others, desktop, reserved, .. } = measured;
            GpuCapacity { free: left, total: gpu.memory, allocated, others, desktop, reserved }
        });
        let (mut memory, unified_memory) = (free.memory, unified_memory(worker));
        let (measured, mut excess_memory) = (view.memory.get(&id), Bytes(0));
        if unified_memory > Bytes(0) || measured.is_some_and(|it| !it.excess.is_empty()) {
            // The state counts only the memory of slices.
            for Allocation { resources, .. } in allocations(state, view, id) {
                memory = memory - resources.declared_vram.min(unified_memory);
                excess_memory += resources.excess_memory;
            }
        }
        Some(Capacity {
            id,
            epoch: worker.epoch,
            cpus: free.cpus,
            memory,
            outside_memory: measured.map_or(Bytes(0), |it| it.outside),
            excess_memory,
            gpus: gpus.collect(),
            total_cpus: worker.cpus,
            total_memory: worker.memory,
            unified_memory,
        })
    }

    /// Returns a worker's full capacity, including quarantined GPUs.
    pub fn full(id: WorkerId, worker: &Worker) -> Capacity {
        let gpu = |gpu: &Gpu| GpuCapacity::idle(gpu.memory);
        let (cpus, memory) = (worker.cpus, worker.memory);
        let (epoch, gpus) = (worker.epoch, worker.gpus.iter().map(gpu).collect());
        Capacity {
            id,
            epoch,
            cpus,
            memory,
            outside_memory: Bytes(0),
            excess_memory: Bytes(0),
            gpus,
            total_cpus: cpus,
            total_memory: memory,
            unified_memory: unified_memory(worker),
        }
    }

    /// Returns the capacity that the worker would have if nothing at all ran on it. Quarantined GPUs stay excluded.
    pub fn idle(&self) -> Capacity {
        let gpus = self.gpus.iter().map(|it| GpuCapacity::idle(it.total)).collect();
        let (cpus, memory) = (self.total_cpus, self.total_memory);
        Capacity { cpus, memory, outside_memory: Bytes(0), excess_memory: Bytes(0), gpus, ..*self }
    }

    /// Returns the worker's capacity once all jobs have ended. What processes outside DRIGS hold stays in use.
    pub fn without_jobs(&self) -> Capacity {
        let mut capacity = Capacity { outside_memory: self.outside_memory, ..self.idle() };
        for (gpu, now) in capacity.gpus.iter_mut().zip(&self.gpus) {
            let free = now.total - now.reserved - now.others;
            *gpu = GpuCapacity { free, allocated: Bytes(0), ..*now };
        }
        capacity
    }

    /// Counts the GPUs without a job as free of ended jobs' memory, which their driver is about to release.
    pub fn await_driver(&mut self) {
        for gpu in self.gpus.iter_mut().filter(|it| !it.is_allocated()) {
            gpu.free = gpu.total - gpu.reserved - gpu.others;
        }
    }

    /// Narrows a set of GPUs that suit a request to those that are free enough to be allocated now.
    pub fn usable(&self, request: &Request, eligible: GpuSet) -> GpuSet {
        eligible.iter().filter(|index| self.gpus[*index].can_allocate(request)).collect()
    }

    /// Returns the memory that is neither allocated nor in use.
    pub fn free_memory(&self) -> Bytes {
        self.memory - self.outside_memory - self.excess_memory
    }

    /// Returns [`Request::memory_on`] for this worker.
    pub fn memory_for(&self, request: &Request) -> Bytes {
        request.memory + request.declared_vram().min(self.unified_memory)
    }

    fn memory_of(&self, resources: &Resources) -> Bytes {
        resources.memory + resources.declared_vram.min(self.unified_memory)
    }

    /// Whether a job's per-node resource request fits on this worker now.
    pub fn fits(&self, request: &NodeRequest, eligible: GpuSet) -> bool {
        self.first_fit(request, eligible).is_some()
    }

    /// Returns the first usable GPUs, as many as the request needs, or `None` if the request does not fit on this worker now.
    pub fn first_fit(&self, request: &NodeRequest, eligible: GpuSet) -> Option<GpuSet> {
        let fits_host = request.cpus <= self.cpus
            && self.memory_for(request) <= self.free_memory()
            && (!request.exclusive || self.cpus == self.total_cpus)
            && (!request.all_memory || self.memory == self.total_memory);
        if !fits_host {
            return None;
        }
        let wanted = request.gpus.count as usize;
        let usable = eligible.iter().filter(|index| self.gpus[*index].can_allocate(request));
        Some(usable.take(wanted).collect()).filter(|gpus: &GpuSet| gpus.len() == wanted)
    }

    pub fn fits_idle(&self, request: &Request, eligible: GpuSet) -> bool {
        let healthy = eligible.iter().filter(|index| self.gpus[*index].total > Bytes(0)).count();
        request.cpus <= self.total_cpus
            && self.memory_for(request) <= self.total_memory
            && healthy >= request.gpus.count as usize
    }

    /// Resets the free resources to those of another copy of the same worker's capacity.
    pub fn copy_free_from(&mut self, other: &Capacity) {
        (self.cpus, self.memory) = (other.cpus, other.memory);
        (self.outside_memory, self.excess_memory) = (other.outside_memory, other.excess_memory);
        self.gpus.copy_from_slice(&other.gpus);
    }

    pub fn allocate(&mut self, resources: &Resources) {
        self.cpus = self.cpus - resources.cpus;
        self.memory = self.memory - self.memory_of(resources);
        self.excess_memory += resources.excess_memory;
        for index in resources.gpus.iter() {
            let gpu = &mut self.gpus[index];
            gpu.free = resources.share.map_or(Bytes(0), |share| gpu.free - share);
            gpu.allocated = resources.share.map_or(gpu.total, |share| gpu.allocated + share);
        }
    }

    /// Adds `resources` back to the free capacity.
    pub fn release(&mut self, resources: &Resources) {
        self.cpus = (self.cpus + resources.cpus).min(self.total_cpus);
        self.memory = (self.memory + self.memory_of(resources)).min(self.total_memory);
        self.excess_memory = self.excess_memory - resources.excess_memory;
        for index in resources.gpus.iter() {
            let gpu = &mut self.gpus[index];
            let share = resources.share.unwrap_or(gpu.total);
            gpu.allocated = gpu.allocated - share;
            let max = gpu.total - gpu.reserved - gpu.others - gpu.allocated;
            // When the last attempt on a GPU ends, VRAM used beyond the shares is freed too.
            gpu.free = if gpu.is_allocated() { (gpu.free + share).min(max) } else { max };
        }
    }
}

impl GpuCapacity {
    /// Tolerance for whole-GPU requests: an idle GPU still qualifies if its free VRAM is at most this many percent below the
    /// requested amount.
    const SHORTFALL_PERCENT: u64 = 7;

    fn idle(total: Bytes) -> Self {
        GpuCapacity { free: total, total, ..Self::default() }
    }

    /// Whether the GPU, or a share of it, is allocated to an attempt.
    pub fn is_allocated(&self) -> bool {
        self.allocated > Bytes(0)
    }

    /// Returns the GPU's capacity as if only the driver and the jobs' allocations used VRAM. Ignores VRAM used by processes outside
    /// DRIGS, and by jobs that exceed their allocation.
    pub fn as_allocated(&self) -> GpuCapacity {
        let free = self.total - self.reserved - self.allocated;
        GpuCapacity { free, others: Bytes(0), desktop: Bytes(0), ..*self }
    }

    /// Whether no job holds the GPU, and almost nothing but the driver and a desktop session uses it.
    pub fn is_idle(&self) -> bool {
        let in_use = self.total - self.free - self.reserved - self.desktop;
        !self.is_allocated() && self.free.0 > 0 && in_use <= Gpu::idle_allowance(self.total)
    }

    /// Whether this GPU, or a share of it, can be allocated to the request now. The caller checks that the GPU model matches.
    #[inline]
    pub fn can_allocate(&self, request: &Request) -> bool {
        // On a busy cluster, this is the common case.
        if self.free == Bytes(0) {
            return false;
        }
        // The driver's reservation is ignored for a job that is alone on the GPU. A request for the card's full size would
        // otherwise wait forever.
        let alone = self.free + self.reserved;
        match (request.gpu_share(), request.gpus.memory) {
            (Some(share), _) => share <= self.free || self.is_idle() && share <= alone,
            (None, Some(declared)) if self.is_idle() => {
                let needed = declared.min(self.total);
                (needed - alone).0 <= needed.0 / 100 * Self::SHORTFALL_PERCENT
            }
            (None, Some(declared)) => !self.is_allocated() && declared <= self.free,
            (None, None) => self.is_idle(),
        }
    }
}

impl Resources {
    pub fn new(request: &Request, gpus: GpuSet) -> Resources {
        Resources {
            cpus: request.cpus,
            memory: request.memory,
            excess_memory: Bytes(0),
            gpus,
            share: request.gpu_share(),
            declared_vram: request.declared_vram(),
        }
    }

    /// Returns the resources that a job takes on one worker: the given GPUs, and the requested CPUs and memory. A job that asks for
    /// all of the worker's CPUs or memory gets the worker's totals.
    pub fn on_worker(capacity: &Capacity, request: &NodeRequest, gpus: GpuSet) -> Resources {
        Resources {
            cpus: if request.exclusive { capacity.total_cpus } else { request.cpus },
            memory: if request.all_memory { capacity.total_memory } else { request.memory },
            ..Resources::new(request, gpus)
        }
    }

    pub fn without_gpus(request: &Request) -> Resources {
        Resources {
            share: None,
            declared_vram: Bytes(0),
            ..Resources::new(request, GpuSet::default())
        }
    }

    /// Converts these resources to a [`Slice`], the form in which the Raft log stores an attempt's allocation on one worker.
    pub fn slice(&self, id: WorkerId, worker: &Worker) -> Slice {
        let grant =
            |index: usize| GpuGrant { gpu: worker.gpus[index].uuid.clone(), share: self.share };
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

    fn from_slice(slice: &Slice, worker: &Worker, request: &Request) -> Resources {
        let share = slice.gpus.first().and_then(|grant| grant.share);
        let index = |grant: &GpuGrant| worker.gpus.iter().position(|gpu| gpu.uuid == grant.gpu);
        Resources {
            cpus: slice.cpus,
            memory: slice.memory,
            excess_memory: Bytes(0),
            gpus: slice.gpus.iter().filter_map(index).collect(),
            share,
            declared_vram: share.unwrap_or(request.declared_vram()),
        }
    }
}

/// Returns the resources that each attempt holds on a worker. Attempts that are only queued there hold none and are omitted.
pub(super) fn allocations(state: &State, view: &View, id: WorkerId) -> Vec<Allocation> {
    let Some(worker) = state.workers.get(&id) else { return Vec::new() };
    let allocation = |attempt_id: AttemptId| {
        let attempt = state.live_attempt(attempt_id).filter(|attempt| !attempt.prefetched)?;
        let part = attempt.part_on(id).filter(|part| part.is_allocated())?;
        let job = state.jobs.get(&attempt_id.task.job)?;
        let excess = view.memory.get(&id).and_then(|it| it.excess.get(&attempt_id));
        Some(Allocation {
            attempt: attempt_id,
            nodes: attempt.parts.len(),
            queue: job.spec.queue.clone(),
            user: job.user.clone(),
            resources: Resources {
                excess_memory: excess.map_or(Bytes(0), |it| worker.memory.min(*it)),
                ..Resources::from_slice(&part.slice, worker, &job.spec.request)
            },
            deadline: attempt.deadline(&job.spec),
            grace: job.spec.max_stop_time(),
            lender: attempt.lender.filter(|_| job.spec.preemptible),
            early_lender: attempt.lender.filter(|_| attempt.is_before_command()),
        })
    };
    state.attempts_on(id).filter_map(allocation).collect()
}

/// Returns the worker's GPUs that suit a job's requirements, or `None` if the worker's backends, labels or taint rule the job
/// out.
pub(super) fn eligible_gpus(class: &JobClass, worker: &Worker) -> Option<GpuSet> {
    let suits = |index: &usize| class.suits(worker, &worker.gpus[*index]);
    class.admits(worker).then(|| (0..worker.gpus.len()).filter(suits).collect())
}
