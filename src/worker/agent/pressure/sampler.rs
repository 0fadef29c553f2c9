//! The thread that measures the jobs' memory, and sets their OOM scores and their common limit.

use std::{collections::BTreeMap, fs, path::PathBuf, sync::Arc, thread, time::Duration};

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::{
    job::{Job, account_name},
    limit::{Limit, Machine},
    memory::{Memory, Use},
    places,
    verdict::Verdict,
};
use crate::data::attempt_dir::DataDir;
use crate::system::clock::{BootTime, thread_cpu_time};
use crate::system::{memory, usage::container_root};
use drigs_core::model::{AttemptId, Collect as _, Millis};
use drigs_core::scheduler::MeasuredMemory;

pub struct Sampler {
    pub dir: DataDir,
    pub has_limits: bool,
    pub memory: Arc<Mutex<Memory>>,
    /// The thread ends when the receiver is dropped.
    pub measured: watch::Sender<MeasuredMemory>,
    pub stop: mpsc::Sender<(AttemptId, Verdict)>,
}

struct Entry {
    job: Job,
    /// The score by the job's total, when its processes last got theirs.
    score: u64,
    /// When Docker was last asked for the job's container.
    asked_at: BootTime,
}

/// The pause between samples is the time in which the free memory could be used up at this many bytes a millisecond.
const FASTEST_GROWTH: u64 = 16 << 20;
const PAUSE_MILLIS: (u64, u64) = (100, 1000);
/// Limits the thread to 2% of one CPU.
const PAUSE_FACTOR: u32 = 50;
const DOCKER_INTERVAL: Millis = Millis::from_secs(2);
/// A smaller change of a score is not written.
const SCORE_STEP: u64 = 5;

impl Sampler {
    pub fn run(self) {
        let (mut jobs, mut named_at, total) = (BTreeMap::new(), 0, self.memory.lock().total);
        let mut limit = Limit::default();
        while !self.measured.is_closed() {
            let began = thread_cpu_time();
            let attempts = places::attempts(self.dir.attempts());
            let entry = |(_, id)| Some((id, self.refresh(id, jobs.remove(&id))?));
            jobs = attempts.filter_map(entry).into_map();
            let running = jobs.iter().filter(|(_, it)| it.job.ended_at.is_none());
            let uses = running.clone().map(|(id, it)| (*id, measure(&it.job))).into_map();
            let available = memory::available(total).unwrap_or(total);
            let cost = thread_cpu_time().saturating_sub(began);

            let mut state = self.memory.lock();
            state.record(BootTime::now(), available, uses.clone());
            let (measured, victim) = (state.measured(), state.take_victim());
            let (free, outside) = state.last().map_or((0, 0), |it| (it.free, it.outside));
            let budget =
                state.offer.filter(|it| self.has_limits && *it <= total).map(|_| state.budget());
            drop(state);
            let requested = uses.values().map(|it| it.request).sum();
            let machine = Machine { total, budget, requested };
            limit.update(machine, running.flat_map(|(_, it)| &it.job.launch.groups));
            self.memory.lock().lowered = limit.lowered();
            for (id, entry) in &mut jobs {
                uses.get(id).inspect(|it| self.set_score(entry, it.held));
            }
            if *self.measured.borrow() != measured {
                self.measured.send_replace(measured);
            }
            victim.into_iter().for_each(|it| _ = self.stop.blocking_send(it));
            if outside.abs_diff(named_at) > total / 8 {
                let own = Vec::from_iter(jobs.values().flat_map(|it| it.job.processes()));
                let name = memory::largest_user(&own).map(account_name);
                let text = name.map(|it| format!(", and those of {it} held the most"));
                (self.memory.lock().outsider, named_at) = (text.unwrap_or_default(), outside);
            }
            let pause = (free / FASTEST_GROWTH).clamp(PAUSE_MILLIS.0, PAUSE_MILLIS.1);
            thread::sleep(Duration::from_millis(pause).max(PAUSE_FACTOR * cost));
        }
    }

    fn refresh(&self, attempt: AttemptId, entry: Option<Entry>) -> Option<Entry> {
        let now = BootTime::now();
        let is_current =
            |it: &Entry| it.job.ended_at.is_some() || self.dir.attempt(attempt).exit().is_none();
        let new = || Some(Entry { job: Job::read(&self.dir, attempt)?, score: 0, asked_at: now });
        let mut entry = entry.filter(is_current).or_else(new)?;
        if let Job { launch, container: root @ None, ended_at: None, .. } = &mut entry.job
            && let Some(container) = &launch.container
            && now.since(entry.asked_at) >= DOCKER_INTERVAL
        {
            (*root, entry.score, entry.asked_at) = (container_root(container), 0, now);
        }
        Some(entry)
    }

    /// New processes inherit the score. One that is setuid, or has ended, refuses it.
    fn set_score(&self, entry: &mut Entry, held: u64) {
        let score_for = |largest| self.memory.lock().score(entry.job.launch.attempt, largest);
        let by_total = score_for(held);
        if entry.score.abs_diff(by_total) < SCORE_STEP {
            return;
        }
        let processes = entry.job.processes();
        let largest = processes.iter().map(|it| memory::of_processes(&[*it])).max();
        let score = score_for(largest.unwrap_or(0)).to_string();
        for process in processes {
            entry.score = by_total;
            let _ = fs::write(process.proc_dir().join("oom_score_adj"), &score);
        }
    }
}

fn measure(job: &Job) -> Use {
    let request = job.launch.held.memory.0;
    let of_cgroup = |dir: PathBuf| {
        let held = memory::of_cgroup(&dir)?;
        Some(Use { held, request, kills: memory::kills(&dir).unwrap_or(0) })
    };
    let groups = job.launch.groups.iter().map(|it| it.path.clone());
    let measured = groups.chain(job.container.and_then(memory::cgroup_of)).find_map(of_cgroup);
    measured.unwrap_or_else(|| Use {
        held: memory::of_processes(&job.processes()),
        request,
        kills: 0,
    })
}
