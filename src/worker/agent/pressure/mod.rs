//! Keeps jobs from taking the last memory, space or inodes of the machine, and finds the [cause](ledger) when they run short.
//!
//! As a file system fills up, the worker warns, evicts caches, holds back the jobs that need it, and then stops the cause. Measuring
//! and deleting files can take minutes, so each has a thread, and memory has a third.

mod causes;
mod job;
mod ledger;
mod limit;
mod memory;
mod monitor;
mod owners;
mod places;
mod sampler;
mod survey;
mod verdict;
mod watch;

use std::{
    collections::BTreeMap,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    sync::{self, oneshot},
    time::timeout,
};

use self::monitor::{End, Monitor, Request, Status};
use self::{ledger::Blame, memory::Memory, places::Place, sampler::Sampler, verdict::Verdict};
use super::{attempts::Attempts, config::Config};
use crate::data::attempt_dir::{DataDir, Exit, OOM_BY_OTHERS, outcome_now};
use crate::data::room;
use crate::system::space::Resource;
use crate::system::{account::Account, clock::BootTime, gpu::GpuSnapshot, machine, space::Space};
use drigs_core::model::{
    Assignment, AttemptId, Bytes, Collect as _, EndReason, Ending, Gpu, HostPaths, JobSpec,
    Problem, Room, UserName,
};
use drigs_core::scheduler::MeasuredMemory;

/// The agent's handle to the [`Monitor`] and the [`Sampler`]. Dropping it ends their threads.
pub struct Pressure {
    /// The memory on offer, if the cluster has protection.
    offer: Option<Bytes>,
    dir: DataDir,
    watched: Vec<Place>,
    requests: mpsc::Sender<Request>,
    status: sync::watch::Receiver<Status>,
    memory: Arc<Mutex<Memory>>,
    measured: sync::watch::Receiver<MeasuredMemory>,
    disk_stops: sync::mpsc::Receiver<(AttemptId, Verdict)>,
    memory_stops: sync::mpsc::Receiver<(AttemptId, Verdict)>,
    /// The verdicts on attempts that were stopped or killed, each with the end to which it applies.
    verdicts: BTreeMap<AttemptId, (EndReason, Verdict)>,
    judged: FuturesUnordered<BoxFuture<'static, Event>>,
}

pub enum Event {
    /// Something that the worker reports has changed.
    Changed,
    /// The attempt must be stopped, with this explanation.
    Stop(AttemptId, EndReason, String),
    /// The outcome that [`Pressure::judge`] held back.
    Judged(AttemptId, Ending),
}

/// After this time without an answer, a failure counts as the job's own.
const JUDGE_TIMEOUT: Duration = Duration::from_secs(120);
/// A directory that takes longer to find is not on a local disk.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

impl Pressure {
    pub fn start(config: Arc<Config>, dir: DataDir) -> anyhow::Result<Pressure> {
        let watched = places::watched(&dir, &config.run_as);
        let ((requests, inbox), (publish, status)) =
            (mpsc::channel(), sync::watch::channel(Status::default()));
        let (stop, disk_stops) = sync::mpsc::channel(1);
        let monitor = Monitor::new(config.clone(), dir.clone(), &watched, publish, stop)?;
        thread::Builder::new().name("disk-pressure".into()).spawn(move || monitor.run(&inbox))?;

        let memory = Arc::new(Mutex::new(Memory::default()));
        memory.lock().total = machine::memory()?.0;
        let (publish, measured) = sync::watch::channel(MeasuredMemory::default());
        let (stop, memory_stops) = sync::mpsc::channel(1);
        let sampler = Sampler {
            dir: dir.clone(),
            has_limits: config.limits,
            memory: memory.clone(),
            measured: publish,
            stop,
        };
        thread::Builder::new().name("memory-pressure".into()).spawn(move || sampler.run())?;
        let (offer, verdicts, judged) = Default::default();
        Ok(Pressure {
            offer,
            dir,
            watched,
            requests,
            status,
            memory,
            measured,
            disk_stops,
            memory_stops,
            verdicts,
            judged,
        })
    }

    pub fn enable(&mut self, offer: Option<Bytes>) {
        (self.offer, self.memory.lock().offer) = (offer, offer.map(|it| it.0));
        let _ = self.requests.send(Request::Enable(offer.is_some()));
    }

    pub fn problems(&self) -> impl Iterator<Item = Problem> + use<> {
        let Status { problem, warning, .. } = self.status.borrow().clone();
        problem.into_iter().chain(warning)
    }

    pub fn measured(&self) -> MeasuredMemory {
        self.memory.lock().measured()
    }

    /// Returns the value of [`Report::full_for`](drigs_client::rpc::session::Report::full_for).
    pub fn full_for(&self) -> Vec<(UserName, String)> {
        self.status.borrow().full_for.clone().into_iter().collect()
    }

    /// Says why a job cannot start, if a file system that all jobs need is low, or is full for the job's user.
    pub fn low_disk(&self, Assignment { spec, user, .. }: &Assignment) -> Option<String> {
        let status = self.status.borrow();
        let for_all = status.problem.as_ref().map(|it| &it.cause);
        for_all
            .or_else(|| status.full_for.get(user.as_ref()?))
            .filter(|_| !is_cleanup(spec))
            .cloned()
    }

    /// Says why a task cannot start, if the worker lacks the [room](Ending::needed_room) that it needs. If deleting caches can help,
    /// starts that for the task's next try.
    pub fn missing_room(&self, assignment: &Assignment) -> Option<(Box<Room>, String)> {
        let room = assignment.needed_room.clone()?;
        let (needed, resource) = (verdict::amount(&room), verdict::resource(&room));
        let free = if room.is_memory() {
            let free = self.memory.lock().last().map_or(0, |it| it.free);
            free.saturating_sub(assignment.slice.memory.0)
        } else {
            let place = self.watched.iter().find(|it| it.path == std::path::Path::new(&room.path));
            let space = Space::of(place.map_or(self.dir.root(), |it| &it.path)).ok()?;
            let (free, dir) = (resource.of(space.free), self.dir.clone());
            if free < needed && resource == Resource::Bytes && place.is_none_or(|it| it.has_data) {
                drigs_client::spawn_blocking(move || room::for_attempt(&dir, needed - free, 0));
            }
            free
        };
        let why = format!(
            "after the shortage that it caused, the job needs a worker with {}, and this one has {}",
            verdict::describe(&room),
            resource.show(free)
        );
        (free < needed).then_some((room, why))
    }

    /// Says why a job cannot start, if the leader placed it before it knew of the memory in use outside DRIGS.
    pub fn low_memory(&self, spec: &JobSpec) -> Option<String> {
        let outside = self.measured.borrow().outside;
        (outside.0 > 0 && spec.request.memory > self.offer? - outside)
            .then(|| format!("{outside} of the worker's memory is in use outside DRIGS"))
    }

    pub fn has_low_home(&self) -> bool {
        !self.status.borrow().low_homes.is_empty()
    }

    /// Refuses a job whose home or working directory is on a low file system.
    pub async fn check_home(
        &mut self,
        spec: &JobSpec,
        account: Option<Account>,
    ) -> Result<(), Ending> {
        let dirs =
            [account.map(|it| it.home), spec.working_dir.clone(), HostPaths::of(spec).directory];
        let lookup = drigs_client::spawn_blocking(move || places::devices(dirs.iter().flatten()));
        let Ok(Ok(devices)) = timeout(LOOKUP_TIMEOUT, lookup).await else { return Ok(()) };
        let status = self.status.borrow();
        match devices.iter().find_map(|it| status.low_homes.get(it)).filter(|_| !is_cleanup(spec)) {
            Some(why) => Err(Ending { lacks_room: true, ..outcome_now(EndReason::NodeLost, why) }),
            None => Ok(()),
        }
    }

    pub fn on_gpu_poll(&self, attempts: &Attempts, snapshot: &GpuSnapshot) {
        if matches!(&snapshot.gpus[..], [gpu] if Gpu::is_unified_model(&gpu.model)) {
            let uses = attempts.assigned().filter_map(|it| {
                let used = attempts.tenant(it)?.peak_vram(&snapshot.readings)?;
                Some((it.attempt, (used.0, it.spec.request.gpus.memory.unwrap_or_default().0)))
            });
            self.memory.lock().cuda = uses.into_map();
        }
    }

    /// Judges a job that the OOM killer has ended, unless its own limit was the cause. Returns the explanation.
    pub fn on_exit(&mut self, assignment: &Assignment, exit: &Exit) -> Option<String> {
        let (attempt, request, mut memory) =
            (assignment.attempt, assignment.slice.memory.0, self.memory.lock());
        // Docker does not tell which limit was reached.
        let is_unknown = assignment.spec.uses_container() && memory.was_short(BootTime::now());
        if !exit.oom_killed
            || exit.to_ending().reason != EndReason::OutOfMemoryHost
            || !(request == 0 || exit.oom_by_others || is_unknown)
        {
            return None;
        }
        let mut verdict = memory.on_kill(attempt, exit.max_rss_bytes.saturating_sub(request));
        if exit.oom_by_others && verdict.blame == Blame::Crowded {
            verdict.blame = Blame::Outside;
        }
        let text = verdict.text.clone();
        self.verdicts.insert(attempt, (EndReason::OutOfMemoryHost, verdict));
        Some(text)
    }

    /// If a shortage ended the attempt, records its cause in `outcome`. Returns `None` if a low disk must be measured first, because
    /// the attempt may have filled that disk, or failed because of it. The outcome then arrives as an `Event::Judged`.
    pub fn judge(
        &mut self,
        attempt: AttemptId,
        assignment: Option<&Assignment>,
        mut outcome: Ending,
    ) -> Option<Ending> {
        let promised = assignment.and_then(|it| it.needed_room.clone());
        if let Some((_, verdict)) =
            self.verdicts.remove(&attempt).filter(|it| it.0 == outcome.reason)
        {
            match &mut outcome.message {
                Some(message) if message.contains(&verdict.text) => {}
                Some(message) if message.contains(OOM_BY_OTHERS) => {
                    *message = message.replace(OOM_BY_OTHERS, &verdict.text)
                }
                Some(_) | None => outcome.append_message(&verdict.text),
            }
            verdict.apply(&mut outcome, promised.as_deref());
        }
        let has_failed =
            matches!(outcome.reason, EndReason::Exit | EndReason::Signal | EndReason::StartFailed);
        let is_low = |place: &Place| {
            (has_failed || place.has_data) && Space::of(&place.path).is_ok_and(Space::is_low)
        };
        if self.offer.is_none()
            || assignment.is_some_and(|it| is_cleanup(&it.spec))
            || !(has_failed && self.status.borrow().was_full || self.watched.iter().any(is_low))
        {
            return Some(outcome);
        }
        let (reply, verdict) = oneshot::channel();
        let _ = self.requests.send(Request::Judge(End { attempt, has_failed, reply }));
        let judged = async move {
            if let Ok(Ok(verdict)) = timeout(JUDGE_TIMEOUT, verdict).await {
                outcome.append_message(&verdict.text);
                verdict.apply(&mut outcome, promised.as_deref());
                if outcome.blameless {
                    outcome.reason = EndReason::DiskFull;
                }
            }
            Event::Judged(attempt, outcome)
        };
        self.judged.push(judged.boxed());
        None
    }

    /// Cancel safe.
    pub async fn next(&mut self) -> Event {
        let (reason, (attempt, verdict)) = tokio::select! {
            Ok(()) = self.status.changed() => return Event::Changed,
            Ok(()) = self.measured.changed() => return Event::Changed,
            Some(stop) = self.disk_stops.recv() => (EndReason::DiskFull, stop),
            Some(stop) = self.memory_stops.recv() => (EndReason::OutOfMemoryHost, stop),
            Some(event) = self.judged.next() => return event,
            else => std::future::pending().await,
        };
        let (reason, verdict) = self.verdicts.entry(attempt).or_insert((reason, verdict));
        Event::Stop(attempt, *reason, verdict.text.clone())
    }
}

fn is_cleanup(spec: &JobSpec) -> bool {
    spec.labels.contains_key(JobSpec::CLEANUP_LABEL)
}

#[cfg(test)]
mod tests;
