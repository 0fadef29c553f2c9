//! Who was heard of, and when: what only the present leader knows, by its own clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use uuid::Uuid;

use crate::model::{Bytes, Confinement, GpuUsage, GpuUuid, LostAfter, Millis, Timestamp, WorkerId};
use crate::scheduler::MeasuredVram;

/// One setting, and the parts of it that each side may use. The order `quorum + worker < controller` is what keeps two
/// copies of a job from running at one time: whoever must stop, stops before whoever may start, starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    pub length: Millis,
}

/// The leases that one leader gives out. Lives as long as its leadership.
#[derive(Clone, Debug)]
pub struct Leases {
    lease: Lease,
    leading_since: Timestamp,
    quorum_heard: Timestamp,
    heard: BTreeMap<WorkerId, Timestamp>,
    /// Whose connection is over, until they are heard again.
    gone: BTreeSet<WorkerId>,
    /// Who is being registered: the state knows them as connected a moment before they are heard.
    joining: BTreeSet<Uuid>,
    /// What keeps workers from starting anything, in their own words.
    unwell: BTreeMap<WorkerId, String>,
    /// What their drivers say of their GPUs, and why there are not more.
    usage: BTreeMap<WorkerId, Arc<[GpuUsage]>>,
    gpu_trouble: BTreeMap<WorkerId, String>,
    confinement: BTreeMap<WorkerId, Confinement>,
    /// The same for the planner, which only hears of what makes a difference.
    vram: Arc<BTreeMap<GpuUuid, MeasuredVram>>,
}

/// Less VRAM than this makes no difference.
const VRAM_GRAIN: u64 = 64 << 20;
/// Two clocks may differ by one part in this many: far more than any machine's do, and it costs little.
const CLOCK_TOLERANCE: u64 = 32;

impl Lease {
    /// For how long a leader acts after a quorum last acknowledged it.
    pub fn quorum_part(self) -> Millis {
        Millis(self.length.0 / 4)
    }

    /// For how long a worker may run jobs without hearing from a leader, at the least.
    pub fn worker_part(self) -> Millis {
        Millis(self.length.0 / 2)
    }

    /// How long an attempt really runs on in silence: never less than the worker's part of the lease, or a short
    /// hiccup would end it.
    pub fn effective(self, lost_after: LostAfter) -> LostAfter {
        match lost_after {
            LostAfter::After(length) => LostAfter::After(length.max(self.worker_part())),
            LostAfter::Keep => LostAfter::Keep,
        }
    }
}

/// What is not certainly somebody else's counts as ours: that makes a difference only where it is more than was given out.
fn measured(usage: &GpuUsage) -> MeasuredVram {
    let grains = |bytes: Bytes| Bytes(bytes.0 / VRAM_GRAIN * VRAM_GRAIN);
    MeasuredVram {
        ours: grains(usage.used - usage.foreign),
        others: grains(usage.foreign),
        desktop: grains(usage.desktop.min(usage.foreign)),
        reserved: Bytes::from_mib(usage.reserved.0 >> 20),
    }
}

impl Leases {
    /// A new leader gives every worker one full lease to find it.
    pub fn new(lease: Lease, now: Timestamp) -> Self {
        Leases {
            lease,
            leading_since: now,
            quorum_heard: now,
            heard: BTreeMap::new(),
            gone: BTreeSet::new(),
            joining: BTreeSet::new(),
            unwell: BTreeMap::new(),
            usage: BTreeMap::new(),
            gpu_trouble: BTreeMap::new(),
            confinement: BTreeMap::new(),
            vram: Arc::default(),
        }
    }

    pub fn lease(&self) -> Lease {
        self.lease
    }

    pub fn leading_since(&self) -> Timestamp {
        self.leading_since
    }

    pub fn renew(&mut self, worker: WorkerId, now: Timestamp) {
        self.heard.insert(worker, now);
        self.gone.remove(&worker);
    }

    pub fn begin_to_join(&mut self, worker: Uuid) {
        self.joining.insert(worker);
    }

    pub fn end_to_join(&mut self, worker: Uuid) {
        self.joining.remove(&worker);
    }

    pub fn is_joining(&self, worker: Uuid) -> bool {
        self.joining.contains(&worker)
    }

    /// The connection of `worker` is over. What it runs has its lease still.
    pub fn note_gone(&mut self, worker: WorkerId) {
        self.gone.insert(worker);
    }

    /// Whether what is placed on `worker` now reaches it at once.
    pub fn is_reached(&self, worker: WorkerId, now: Timestamp) -> bool {
        self.is_in_touch(worker, now) && !self.gone.contains(&worker)
    }

    /// What `worker` says of itself with each report; `None` when it is well.
    pub fn note_health(&mut self, worker: WorkerId, unwell: Option<String>) {
        match unwell {
            Some(why) => self.unwell.insert(worker, why),
            None => self.unwell.remove(&worker),
        };
    }

    pub fn unwell(&self) -> &BTreeMap<WorkerId, String> {
        &self.unwell
    }

    /// How `worker` holds its jobs to what they asked for.
    pub fn note_confinement(&mut self, worker: WorkerId, confinement: Option<&Confinement>) {
        if self.confinement.get(&worker) != confinement {
            self.confinement.extend(confinement.map(|it| (worker, it.clone())));
        }
    }

    pub fn confinement(&self, worker: WorkerId) -> Option<&Confinement> {
        self.confinement.get(&worker)
    }

    /// How the GPUs of `worker` are used just now, and why there may be more of them.
    pub fn note_gpus(&mut self, worker: WorkerId, usage: &[GpuUsage], trouble: Option<&String>) {
        match trouble {
            Some(why) => self.gpu_trouble.insert(worker, why.clone()),
            None => self.gpu_trouble.remove(&worker),
        };
        let before = match usage.is_empty() {
            true => self.usage.remove(&worker),
            false => self.usage.insert(worker, usage.into()),
        };
        let silent = before.iter().flat_map(|before| before.iter());
        let silent = silent.filter(|old| usage.iter().all(|new| new.gpu != old.gpu));
        let silent = silent.map(|old| (&old.gpu, MeasuredVram::default()));
        for (gpu, vram) in usage.iter().map(|usage| (&usage.gpu, measured(usage))).chain(silent) {
            if self.vram.get(gpu).copied().unwrap_or_default() == vram {
                continue;
            }
            let all = Arc::make_mut(&mut self.vram);
            match vram == MeasuredVram::default() {
                true => all.remove(gpu),
                false => all.insert(gpu.clone(), vram),
            };
        }
    }

    pub fn usage(&self, worker: WorkerId) -> &[GpuUsage] {
        self.usage.get(&worker).map_or(&[], |usage| usage)
    }

    pub fn gpu_trouble(&self, worker: WorkerId) -> Option<&str> {
        self.gpu_trouble.get(&worker).map(String::as_str)
    }

    pub fn vram(&self) -> &Arc<BTreeMap<GpuUuid, MeasuredVram>> {
        &self.vram
    }

    pub fn quorum_acknowledged(&mut self, at: Timestamp) {
        self.quorum_heard = self.quorum_heard.max(at);
    }

    /// Whether this leader may still give orders, renew leases and propose.
    pub fn may_act(&self, now: Timestamp) -> bool {
        now.since(self.quorum_heard) <= self.lease.quorum_part()
    }

    /// Whether `worker` reported to this leader within a lease.
    pub fn is_in_touch(&self, worker: WorkerId, now: Timestamp) -> bool {
        self.heard.get(&worker).is_some_and(|heard| now.since(*heard) <= self.lease.length)
    }

    /// Whether `worker` had a full lease to report, and did not.
    pub fn is_expired(&self, worker: WorkerId, now: Timestamp) -> bool {
        now.since(self.silent_since(worker)) > self.lease.length
    }

    /// How much is left of the lease of `worker`, should it not be heard any more.
    pub fn left(&self, worker: WorkerId, now: Timestamp) -> Millis {
        (self.silent_since(worker) + self.lease.length).since(now)
    }

    /// Since when nothing can have reached `worker` but what this leader knows of.
    pub fn silent_since(&self, worker: WorkerId) -> Timestamp {
        self.heard.get(&worker).copied().unwrap_or_default().max(self.leading_since)
    }

    /// When an attempt on the silent `worker` is over for certain: its own time to run on, by a clock that may be slower
    /// than ours, the time that its stop may take, and a lease for the orders of a leader before this one. All of it by the
    /// longest lease that was `granted` there: an earlier leader's may have been longer than ours.
    pub fn given_up_at(
        &self,
        worker: WorkerId,
        lost_after: LostAfter,
        granted: Millis,
    ) -> Option<Timestamp> {
        let lease = Lease { length: self.lease.length.max(granted) };
        match lease.effective(lost_after) {
            LostAfter::After(length) => {
                let by_a_slow_clock = length + Millis(length.0 / CLOCK_TOLERANCE);
                let stopped = by_a_slow_clock + LostAfter::GRACE;
                Some(self.silent_since(worker) + stopped + lease.length)
            }
            LostAfter::Keep => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_planner_hears_of_vram_only_what_makes_a_difference() {
        let mut leases = Leases::new(Lease { length: Millis::from_secs(20) }, Timestamp(0));
        let gpu = GpuUuid::from("GPU-1");
        let mut tell = |used: Option<Bytes>| {
            let usage = used.map(|used| GpuUsage {
                gpu: gpu.clone(),
                used,
                foreign: Bytes::from_gib(2),
                desktop: Bytes::from_gib(1),
                reserved: Bytes::from_mib(450),
                utilization: None,
                temperature: None,
                power: None,
                guard: None,
            });
            leases.note_gpus(WorkerId(1), usage.as_slice(), None);
            leases.vram().clone()
        };
        let first = tell(Some(Bytes::from_gib(5)));
        let measured = MeasuredVram {
            ours: Bytes::from_gib(3),
            others: Bytes::from_gib(2),
            desktop: Bytes::from_gib(1),
            reserved: Bytes::from_mib(450),
        };
        assert_eq!(first.get(&gpu), Some(&measured));
        let second = tell(Some(Bytes::from_gib(5) + Bytes::from_mib(1)));
        assert!(Arc::ptr_eq(&first, &second));
        assert!(tell(None).is_empty(), "its driver has fallen silent");
    }
}
