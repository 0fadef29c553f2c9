//! Decides what the use of memory means for the jobs. No I/O.
//!
//! The kernel decides when to kill, so caches and swap are used up first. The jobs' OOM scores decide whom.

use std::collections::BTreeMap;

use super::ledger::{Blame, Ledger, Sample};
use super::verdict::Verdict;
use crate::system::{cgroup::reserved_memory, clock::BootTime, space::Resource};
use drigs_core::model::{AttemptId, Bytes, Collect as _, Room};
use drigs_core::scheduler::MeasuredMemory;

#[derive(Default)]
pub struct Memory {
    pub total: u64,
    /// What the scheduler may allocate, if the cluster has protection.
    pub offer: Option<u64>,
    /// The [limit](super::limit) of all jobs, while it is below their budget.
    pub lowered: Option<u64>,
    /// What attempts hold of unified memory through CUDA, and how much they have declared. Cgroups count none of it.
    pub cuda: BTreeMap<AttemptId, (u64, u64)>,
    /// Names the account that holds the most outside DRIGS, as the end of a sentence.
    pub outsider: String,
    jobs: BTreeMap<AttemptId, Use>,
    ledger: Ledger,
    /// The verdicts from the moment at which jobs lost a process.
    verdicts: BTreeMap<AttemptId, (BootTime, Verdict)>,
    /// When little memory was last free.
    short_at: Option<BootTime>,
    stopped: Option<AttemptId>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Use {
    pub held: u64,
    pub request: u64,
    /// The number of the job's processes that the OOM killer has killed.
    pub kills: u64,
}

/// The kernel adds a process's `oom_score_adj` to its share of the memory in thousandths, and kills the one with the highest sum.
const MAX_SCORE: u64 = 1000;
/// The sum for a job that is not the cause. It is above that of a person's process, and leaves room to grow between two samples.
const EQUAL_SCORE: u64 = 940;
/// How many milliseconds a job can take to exit after losing a process.
const EXIT_TIME: u64 = 10_000;

impl Memory {
    /// Returns what all jobs together may use.
    pub fn budget(&self) -> u64 {
        let unreserved = self.total - reserved_memory(Bytes(self.total)).0;
        self.offer.map_or(self.total, |it| it.clamp(unreserved, self.total)).max(1)
    }

    pub fn record(&mut self, at: BootTime, available: u64, jobs: BTreeMap<AttemptId, Use>) {
        let (mut all, mut held) = (0, BTreeMap::new());
        for (attempt, job) in &jobs {
            let (used, declared) = self.cuda.get(attempt).copied().unwrap_or_default();
            held.insert(*attempt, (job.held + used).saturating_sub(job.request + declared));
            all += job.held + used;
        }
        let free = available.min(self.budget().saturating_sub(all));
        let outside = self.total.saturating_sub(available + all);
        let negligible = self.total / 128;
        self.ledger.record(Sample {
            at,
            free,
            outside,
            held,
            negligible,
            small: outside,
            is_low_disk: false,
        });
        self.short_at = (free < self.total / 8).then_some(at).or(self.short_at);
        for (attempt, job) in &jobs {
            if job.kills > self.jobs.get(attempt).map_or(0, |it| it.kills) {
                self.verdicts.insert(*attempt, (at, self.judge(*attempt)));
            }
        }
        self.verdicts.retain(|attempt, _| self.ledger.knows(*attempt));
        self.jobs = jobs;
    }

    pub fn last(&self) -> Option<&Sample> {
        self.ledger.last()
    }

    /// Returns the `oom_score_adj` of a job whose largest process holds `largest`. Any process of the cause goes first. The other jobs
    /// are equal, except that one which suddenly grows, or holds more beyond its request, goes earlier.
    pub fn score(&self, attempt: AttemptId, largest: u64) -> u64 {
        let cause = self.cause();
        if cause == Some(attempt) {
            return MAX_SCORE;
        }
        // The kernel's shares are of the limit that is reached, which for a growing job is the lowered one.
        let limit = cause.and(self.lowered).unwrap_or(self.budget()).max(1);
        let share = |amount| amount * MAX_SCORE / limit;
        let sum = EQUAL_SCORE + share(self.excess(attempt)).min(MAX_SCORE) / 20;
        sum.saturating_sub(share(largest)).max(1)
    }

    /// A job that has just lost a process has not stopped growing by itself, so it goes before a smaller job that grows.
    fn cause(&self) -> Option<AttemptId> {
        let Sample { at: now, negligible, .. } = self.last()?;
        let killed = self.verdicts.iter().filter(|(attempt, (at, _))| {
            now.since(*at).0 < EXIT_TIME && self.excess(**attempt) > *negligible
        });
        killed.map(|it| *it.0).chain(self.ledger.cause()).max_by_key(|it| self.excess(*it))
    }

    fn excess(&self, attempt: AttemptId) -> u64 {
        self.jobs.get(&attempt).map_or(0, |it| it.held.saturating_sub(it.request))
    }

    /// Returns the job to stop before unified memory runs out, which would freeze the machine instead of killing a process.
    pub fn take_victim(&mut self) -> Option<(AttemptId, Verdict)> {
        let last = self.last().filter(|_| self.offer.is_some())?;
        if last.free >= last.negligible
            || self.cuda.values().all(|(used, _)| *used == 0)
            || self.stopped.is_some_and(|it| self.jobs.contains_key(&it))
        {
            return None;
        }
        let largest = last.held.iter().filter(|it| *it.1 > last.negligible).max_by_key(|it| it.1);
        self.stopped = self.ledger.cause().or(largest.map(|(attempt, _)| *attempt));
        self.stopped.map(|it| (it, self.judge(it)))
    }

    /// Returns the scheduler's input. It is rounded, so that small changes cause no reports.
    pub fn measured(&self) -> MeasuredMemory {
        // A worker that offers more than it has is overcommitted on purpose.
        let offer = self.offer.filter(|it| *it <= self.total);
        let Some((offer, last)) = offer.zip(self.last()) else { return MeasuredMemory::default() };
        let step = last.negligible.next_power_of_two();
        let outside = (offer + last.outside).saturating_sub(self.total).next_multiple_of(step);
        // Jobs without a request first use what a low `--memory` does not offer.
        let mut spare = self.budget().min(self.total - last.outside).saturating_sub(offer);
        let excess = last.held.iter().map(|(attempt, held)| {
            let excess = held.saturating_sub(spare) / step * step;
            spare = spare.saturating_sub(*held);
            (*attempt, Bytes(excess))
        });
        MeasuredMemory {
            outside: Bytes(outside),
            excess: excess.filter(|it| it.1.0 > 0).into_map(),
        }
    }

    /// Judges a job that has ended after losing a process. Its largest process has exceeded its request by `excess`.
    pub fn on_kill(&mut self, attempt: AttemptId, excess: u64) -> Verdict {
        let size = self.ledger.size(attempt);
        self.ledger.raise(attempt, excess);
        let earlier = self.verdicts.remove(&attempt).filter(|_| self.ledger.size(attempt) == size);
        earlier.map_or_else(|| self.judge(attempt), |it| it.1)
    }

    pub fn was_short(&self, now: BootTime) -> bool {
        self.short_at.is_some_and(|at| now.since(at).0 < EXIT_TIME)
    }

    fn judge(&self, attempt: AttemptId) -> Verdict {
        let (blame, show) = (self.ledger.blame(attempt), |amount| Resource::Bytes.show(amount));
        let of_job = |job: AttemptId, size| format!("job {} held {}", job.task.job, show(size));
        let outside = self.ledger.outside(attempt);
        let others = self.jobs.iter().filter(|(id, it)| **id != attempt && it.held > outside);
        let of_outside = format!("processes outside DRIGS held {}{}", show(outside), self.outsider);
        let verdict = |text| {
            Verdict::new(blame, text, |amount| Room { memory: Bytes(amount), ..Room::default() })
        };
        let holder = match (blame, others.max_by_key(|(_, it)| it.held)) {
            (Blame::Own(size), _) => {
                let size = show(size);
                let text = format!(
                    "the machine's memory ran out when this job held {size} that it had not requested; use less, or request what it needs with --mem"
                );
                return verdict(text);
            }
            // Any job that starts on a full machine grows.
            (Blame::Job(other, size), _) if size < outside => {
                format!("{} and {of_outside}", of_job(other, size))
            }
            (Blame::Job(other, size), _) => of_job(other, size),
            (Blame::Crowded | Blame::Cause(_), Some((other, job))) => of_job(*other, job.held),
            (Blame::Crowded | Blame::Cause(_), None) | (Blame::Outside, _) => of_outside,
        };
        verdict(match blame {
            Blame::Cause(size) => format!(
                "the machine's memory ran out when this job had grown to {} that it had not requested, while {holder}",
                show(size)
            ),
            Blame::Own(_) | Blame::Job(..) | Blame::Outside | Blame::Crowded => {
                format!("the machine's memory ran out while {holder}; this uses no retry")
            }
        })
    }
}
