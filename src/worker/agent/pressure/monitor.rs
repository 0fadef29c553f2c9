//! The threads that watch the file systems and make room on them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    path::PathBuf,
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    time::{Duration, Instant, SystemTime},
};

use rustix::fs::{FallocateFlags, fallocate};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{info, warn};

use super::{
    gauge::Gauge,
    survey::{Survey, Writer, account_name, uid_of},
};
use crate::agent::{config::Config, staging};
use crate::data::{attempt_dir::DataDir, room};
use crate::system::clock::CLOCK_TICK;
use crate::system::space::{Resource, Space};
use drigs_core::model::{AttemptId, Collect as _, JobSpec, Problem, ProblemKind};

pub enum Request {
    Enable(bool),
    /// Asks for the reason why a failure is not the attempt's own. There is no reply if it is.
    Judge(Failure),
}

pub struct Failure {
    pub attempt: AttemptId,
    pub failed_at: Instant,
    pub ran_for: Duration,
    pub reply: oneshot::Sender<String>,
}

#[derive(Clone, Default, PartialEq)]
pub struct Status {
    pub problem: Option<Problem>,
    /// Whether a file system was full within [`EXCUSED_FOR`].
    pub was_full: bool,
}

pub struct Monitor {
    config: Arc<Config>,
    dir: DataDir,
    evictor: Evictor,
    watches: Vec<Watch>,
    /// Files whose space and inodes let a cleanup job start on a full disk.
    reserve: Vec<File>,
    status: watch::Sender<Status>,
    stop: mpsc::Sender<(AttemptId, String)>,
}

/// [Makes room](room) while the disk of the data directory is nearly full.
///
/// A handle to the eviction thread, which ends when this is dropped. A request says whether no job is filling the disk. An urgent one
/// also has a channel, which the thread closes when it has finished.
struct Evictor(Sender<(bool, Option<Sender<()>>)>);

/// One resource of one file system.
struct Watch {
    path: PathBuf,
    resource: Resource,
    gauge: Gauge,
    /// The Unix time at which the gauge's period began.
    since: Duration,
    /// Each attempt's [`Writer::wrote`] at that time.
    wrote: BTreeMap<AttemptId, u64>,
    next_survey: Instant,
    holders: String,
    /// When less than half of the minimum was last free, and who took the rest.
    full_at: Option<Instant>,
    suspects: BTreeSet<u32>,
}

const INTERVAL: Duration = Duration::from_millis(250);
/// How long a job can take to exit after a failed write.
const EXCUSED_FOR: Duration = Duration::from_secs(60);
/// A failure is judged in this many checks, because an eviction can hide for a moment that a job is filling the disk.
const JUDGE_CHECKS: u32 = 12;

/// The longest period of a file system that is not low.
const MAX_PERIOD: Duration = Duration::from_secs(10);
/// The pause after an eviction or a survey is this time, plus [`PAUSE_FACTOR`] times its duration.
const MIN_PAUSE: Duration = Duration::from_secs(2);
const PAUSE_FACTOR: u32 = 20;
const MAX_EVICTION_WAIT: Duration = Duration::from_secs(5);
const RESERVE_FILES: usize = 24;
const MAX_RESERVE_FILE_BYTES: u64 = 512 << 10;

impl Monitor {
    pub fn new(
        config: Arc<Config>,
        dir: DataDir,
        paths: &[PathBuf],
        status: watch::Sender<Status>,
        stop: mpsc::Sender<(AttemptId, String)>,
    ) -> io::Result<Monitor> {
        let watches = paths.iter().flat_map(|path| {
            [Resource::Bytes, Resource::Inodes].map(|it| Watch::new(path.clone(), it))
        });
        let (watches, evictor) = (watches.collect(), Evictor::start(dir.clone())?);
        Ok(Monitor { config, dir, evictor, watches, reserve: Vec::new(), status, stop })
    }

    pub fn run(mut self, requests: &Receiver<Request>) {
        let (mut is_enabled, mut failures) = (false, Vec::new());
        loop {
            match requests.recv_timeout(INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => return,
                Ok(Request::Enable(wanted)) => is_enabled = wanted,
                Ok(Request::Judge(failure)) => failures.push((failure, JUDGE_CHECKS)),
                Err(RecvTimeoutError::Timeout) => {}
            }
            match is_enabled {
                true => self.check(),
                false => self.publish(Status::default()),
            }
            for (failure, checks) in std::mem::take(&mut failures) {
                match self.excuse(&failure) {
                    Some(excuse) => _ = failure.reply.send(excuse),
                    None if checks > 1 => failures.push((failure, checks - 1)),
                    None => {}
                }
            }
        }
    }

    fn check(&mut self) {
        self.watches.iter_mut().for_each(|it| it.measure(&self.dir));
        self.publish(self.current());
        // The survey goes first, because the eviction may delete what shows who has filled the disk.
        let victims = Vec::from_iter(self.watches.iter_mut().map(|it| it.survey(&self.dir)));
        let has_victim = victims.iter().any(Option::is_some);
        let Ok(space) = Space::of(self.dir.root()) else { return };
        if !space.shortfall().is_zero() {
            let is_settled = self.watches.iter().all(Watch::is_settled);
            self.evictor.request(is_settled && !has_victim, has_victim);
        }
        for (watch, victim) in self.watches.iter_mut().zip(victims) {
            let Some(victim) = victim else { continue };
            watch.measure(&self.dir);
            if watch.gauge.is_low() {
                let _ = self.stop.blocking_send(victim);
            }
        }
        match Space::of(self.dir.root()) {
            Ok(space) if space.shortfall().is_zero() => self.fill_reserve(space),
            // A job that is still writing would take the space.
            Ok(space) if space.is_low() && self.watches.iter().all(Watch::is_settled) => {
                self.reserve.clear()
            }
            Ok(_) | Err(_) => {}
        }
    }

    fn fill_reserve(&mut self, space: Space) {
        // Together they stay below the margin between the shortfall and the minimum.
        let size = MAX_RESERVE_FILE_BYTES.min(space.minimum.bytes / 8 / RESERVE_FILES as u64);
        while self.reserve.len() < RESERVE_FILES
            && let Ok(file) = tempfile::tempfile_in(self.dir.root())
        {
            // Without preallocation, the file still holds an inode.
            let _ = fallocate(&file, FallocateFlags::empty(), 0, size);
            self.reserve.push(file);
        }
    }

    fn current(&self) -> Status {
        let problem = self.watches.iter().find(|it| it.gauge.is_low()).map(|it| {
            let [free, minimum] = [it.gauge.free, it.gauge.minimum].map(|amount| it.resource.show(amount));
            let cause = format!("the disk of {} has {free} free, and jobs need {minimum}{}", it.path.display(), it.holders);
            let remedy = format!(
                "delete your files there with `drigs run -l {}={} -- rm -r PATH`, or a finished job's with `drigs storage delete JOB`; the worker then recovers by itself",
                JobSpec::CLEANUP_LABEL, self.config.name
            );
            Problem::new(ProblemKind::Disk, cause, remedy)
        });
        Status { problem, was_full: self.watches.iter().any(|it| it.was_full_within(EXCUSED_FOR)) }
    }

    fn publish(&self, status: Status) {
        if *self.status.borrow() == status {
            return;
        }
        match (self.status.send_replace(status.clone()).problem, status.problem) {
            (None, Some(it)) => warn!(cause = it.cause, "taking only cleanup jobs"),
            (Some(_), None) => info!("taking all jobs again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }

    /// Excuses a failure only if another account is known to have filled the disk. Otherwise a job that fills one disk after another
    /// would be retried for free.
    fn excuse(&self, failure: &Failure) -> Option<String> {
        let period = failure.failed_at.elapsed() + failure.ran_for.min(EXCUSED_FOR) + INTERVAL;
        let uid = uid_of(&self.dir.attempt(failure.attempt).prepared().ok()?.launch);
        let mut full = self.watches.iter().filter(|it| it.was_full_within(period));
        let (path, other) =
            full.clone().find_map(|it| Some((it.path.display(), *it.suspects.first()?)))?;
        full.all(|it| !it.suspects.contains(&uid)).then(|| {
            format!("{} had filled the disk of {path}; this uses no retry", account_name(other))
        })
    }
}

impl Watch {
    fn new(path: PathBuf, resource: Resource) -> Watch {
        Watch {
            path,
            resource,
            gauge: Gauge::default(),
            since: unix_time(),
            wrote: BTreeMap::new(),
            next_survey: Instant::now(),
            holders: String::new(),
            full_at: None,
            suspects: BTreeSet::new(),
        }
    }

    fn measure(&mut self, data: &DataDir) {
        let (now, space, was_low) =
            (unix_time(), Space::of(&self.path).unwrap_or_default(), self.gauge.is_low());
        let [free, minimum] = [space.free, space.minimum].map(|it| self.resource.of(it));
        self.gauge = Gauge { minimum, free, ..self.gauge };
        if self.gauge.is_low() && !was_low {
            (self.next_survey, self.holders) = (Instant::now(), String::new());
            if !self.was_full_within(EXCUSED_FOR) {
                self.suspects.clear();
            }
        }
        if free < minimum / 2 {
            self.full_at = Some(Instant::now());
        }

        // Reading the counters is not worth it for a small change.
        let has_moved = free.abs_diff(self.gauge.before) > minimum / 16;
        let is_due = match self.gauge.is_low() {
            true => has_moved && free > self.gauge.before,
            false => has_moved || now.abs_diff(self.since) > MAX_PERIOD,
        };
        if is_due {
            self.begin_period(now, counters(&Writer::all(data)));
        }
    }

    fn begin_period(&mut self, now: Duration, wrote: BTreeMap<AttemptId, u64>) {
        (self.gauge.before, self.since, self.wrote) = (self.gauge.free, now, wrote);
    }

    /// Measures a low file system if that is due. Returns the attempt to stop, and the reason.
    fn survey(&mut self, data: &DataDir) -> Option<(AttemptId, String)> {
        let (gauge, began, now) = (self.gauge, Instant::now(), unix_time());
        let has_fallen = gauge.has_halved() && gauge.lost() > 0;
        if !gauge.is_low() || !(has_fallen || began >= self.next_survey) {
            return None;
        }
        let writers = Writer::all(data);
        let wrote = counters(&writers);
        let mut survey = Survey::take(data, &self.path, self.resource, self.since, &writers);
        (self.holders, self.next_survey) =
            (survey.holders(self.resource, gauge.minimum / 16), after_pause(began));
        if !gauge.has_halved() {
            return None;
        }
        survey.limit_changes(gauge.lost());
        self.suspects.extend(gauge.suspects(&survey.accounts));
        let taken = |Writer { launch, .. }: &Writer| {
            let id = launch.attempt;
            let wrote = wrote[&id].saturating_sub(self.wrote.get(&id).copied().unwrap_or(0));
            let shared = survey.shared.get(&uid_of(launch)).copied().unwrap_or_default();
            (id, survey.own.get(&id).copied().unwrap_or_default().taken(shared, wrote))
        };
        let victim = gauge.victim(&writers.iter().map(taken).into_map());
        if has_fallen || victim.is_some() {
            self.begin_period(now, wrote);
        }
        victim.map(|(attempt, amount)| {
            let [free, amount] = [gauge.free, amount].map(|it| self.resource.show(it));
            let path = self.path.display();
            (attempt, format!("the disk of {path} had only {free} free, and this job was its largest writer, with the last {amount}; write less, or to another disk"))
        })
    }

    fn was_full_within(&self, period: Duration) -> bool {
        self.full_at.is_some_and(|at| at.elapsed() <= period)
    }

    /// Whether the file system has not changed much for longer than a stopped job takes to end.
    fn is_settled(&self) -> bool {
        !self.gauge.is_low() || unix_time().abs_diff(self.since) > 3 * MIN_PAUSE
    }
}

impl Evictor {
    fn start(dir: DataDir) -> io::Result<Self> {
        let ((requests, inbox), mut next) = (channel::<(_, Option<_>)>(), Instant::now());
        std::thread::Builder::new().name(String::from("disk-eviction")).spawn(move || {
            for (is_settled, urgent) in inbox {
                let began = Instant::now();
                if urgent.is_some() || began >= next {
                    staging::sweep_checkpoints(&dir);
                    room::for_low_disk(&dir, room::limit_of(&dir, is_settled));
                    next = after_pause(began);
                }
            }
        })?;
        Ok(Evictor(requests))
    }

    /// An urgent request skips the pause between evictions, and waits for at most [`MAX_EVICTION_WAIT`].
    fn request(&self, is_settled: bool, is_urgent: bool) {
        let (sender, finished) = channel();
        let _ = self.0.send((is_settled, is_urgent.then_some(sender)));
        let _ = finished.recv_timeout(MAX_EVICTION_WAIT);
    }
}

fn after_pause(began: Instant) -> Instant {
    Instant::now() + MIN_PAUSE + PAUSE_FACTOR * began.elapsed()
}

fn counters(writers: &[Writer]) -> BTreeMap<AttemptId, u64> {
    writers.iter().map(|it| (it.launch.attempt, it.wrote())).into_map()
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(CLOCK_TICK)
}
