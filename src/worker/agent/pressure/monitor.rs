//! The threads that watch the file systems and make room on them.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    time::{Duration, Instant},
};

use rustix::fs::{FallocateFlags, fallocate};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{info, warn};

use super::{causes::Shortage, ledger::Blame, places::Place, verdict::Verdict, watch::Watch};
use crate::agent::{config::Config, staging};
use crate::data::{attempt_dir::DataDir, room};
use crate::system::space::{Resource, Space};
use drigs_core::model::{AttemptId, Collect as _, JobSpec, Problem, ProblemKind, UserName};

pub enum Request {
    Enable(bool),
    /// Surveys the low file systems. There is no reply unless the attempt has failed, and has used a full one.
    Judge(End),
}

/// An attempt that has ended, and is not archived yet.
pub struct End {
    pub attempt: AttemptId,
    pub has_failed: bool,
    pub reply: oneshot::Sender<Verdict>,
}

#[derive(Clone, Default, PartialEq)]
pub struct Status {
    /// Set if a file system that all jobs need is low.
    pub problem: Option<Problem>,
    pub warning: Option<Problem>,
    /// Describes each [optional](Place::is_optional) file system that is low, by device.
    pub low_homes: BTreeMap<u64, String>,
    /// The users who can start no job, each with the reason.
    pub full_for: BTreeMap<UserName, String>,
    /// Whether a job has recently used a full file system.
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
    stop: mpsc::Sender<(AttemptId, Verdict)>,
}

/// [Makes room](room) while the disk of the data directory is nearly full.
///
/// A handle to the eviction thread, which ends when this is dropped. A request has the shortages that can cost output files. An urgent
/// one also has a channel, which the thread closes when it has finished.
struct Evictor(Sender<(Vec<Shortage>, Option<Sender<()>>)>);

const INTERVAL: Duration = Duration::from_millis(250);
/// A failure is judged in this many checks, because an eviction can hide for a moment that a job is filling the disk.
const JUDGE_CHECKS: u32 = 12;

/// The pause after an eviction is this time, plus [`PAUSE_FACTOR`] times its duration.
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(30);
const PAUSE_FACTOR: u32 = 20;
const MAX_EVICTION_WAIT: Duration = Duration::from_secs(5);
const RESERVE_FILES: usize = 24;
const MAX_RESERVE_FILE_BYTES: u64 = 512 << 10;

impl Monitor {
    pub fn new(
        config: Arc<Config>,
        dir: DataDir,
        places: &[Place],
        status: watch::Sender<Status>,
        stop: mpsc::Sender<(AttemptId, Verdict)>,
    ) -> io::Result<Monitor> {
        let watches = places.iter().flat_map(|place| {
            [Resource::Bytes, Resource::Inodes].map(|it| Watch::new(place.clone(), it))
        });
        let (watches, evictor) = (watches.collect(), Evictor::start(dir.clone())?);
        Ok(Monitor { config, dir, evictor, watches, reserve: Vec::new(), status, stop })
    }

    pub fn run(mut self, requests: &Receiver<Request>) {
        let (mut is_enabled, mut ends) = (false, Vec::new());
        loop {
            match requests.recv_timeout(INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => return,
                Ok(Request::Enable(wanted)) => is_enabled = wanted,
                Ok(Request::Judge(end)) => ends.push((end, JUDGE_CHECKS)),
                Err(RecvTimeoutError::Timeout) => {}
            }
            match is_enabled {
                true => self.check(ends.iter().any(|(_, checks)| *checks == JUDGE_CHECKS)),
                false => self.publish(Status::default()),
            }
            for (end, checks) in std::mem::take(&mut ends).into_iter().filter(|it| it.0.has_failed)
            {
                match self.verdict_on(end.attempt) {
                    Some(verdict) => _ = end.reply.send(verdict),
                    None if checks > 1 => ends.push((end, checks - 1)),
                    None => {}
                }
            }
        }
    }

    fn check(&mut self, has_ended: bool) {
        self.watches.iter_mut().for_each(Watch::measure);
        self.publish(self.current());
        // The survey goes first, because the eviction may delete what shows who has filled the disk.
        let victims =
            Vec::from_iter(self.watches.iter_mut().map(|it| it.survey(&self.dir, has_ended)));
        self.publish(self.current());
        let has_victim = victims.iter().any(Option::is_some);
        let Ok(space) = Space::of(self.dir.root()) else { return };
        let shortages = self.watches.iter().filter(|_| !has_victim).filter_map(Watch::shortage);
        let shortages = Vec::from_iter(shortages);
        if !space.shortfall().is_zero() || !shortages.is_empty() {
            self.evictor.request(shortages, has_victim);
        }
        for (watch, victim) in self.watches.iter_mut().zip(victims) {
            let Some(victim) = victim else { continue };
            watch.measure();
            if !watch.has_recovered() {
                watch.stop(victim.0);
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
        let problem = |kind, watch: &Watch| {
            let remedy = format!(
                "delete your files there with `drigs run -l {}={} -- rm -r PATH`, or a finished job's with `drigs storage delete JOB`; the worker then recovers by itself",
                JobSpec::CLEANUP_LABEL,
                self.config.name
            );
            Problem::new(kind, watch.describe(), remedy)
        };
        let filling = self.watches.iter().filter(|it| it.is_filling());
        let (for_all, others): (Vec<_>, Vec<_>) =
            filling.partition(|it| it.is_low() && !it.place.is_optional);
        let low = others.iter().filter(|it| it.is_low());
        Status {
            problem: for_all.first().map(|it| problem(ProblemKind::Disk, it)),
            warning: low.clone().chain(&others).next().map(|it| problem(ProblemKind::Space, it)),
            low_homes: low.map(|it| (it.place.device, it.describe())).into_map(),
            full_for: self.watches.iter().flat_map(|it| it.full_for(&self.dir)).into_map(),
            was_full: self.watches.iter().any(Watch::was_full),
        }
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

    /// A job that has filled one disk is not excused by another.
    fn verdict_on(&self, attempt: AttemptId) -> Option<Verdict> {
        let all = self.watches.iter().filter_map(|it| it.verdict_on(attempt));
        all.max_by_key(|it| (it.is_own(), matches!(it.blame, Blame::Cause(_)))).cloned()
    }
}

impl Evictor {
    fn start(dir: DataDir) -> io::Result<Self> {
        let ((requests, inbox), mut next) =
            (channel::<(Vec<Shortage>, Option<_>)>(), Instant::now());
        std::thread::Builder::new().name(String::from("disk-eviction")).spawn(move || {
            while let Ok(mut request) = inbox.recv() {
                // Requests that have waited for a slow eviction are outdated.
                while let Ok((shortages, urgent)) = inbox.try_recv() {
                    request = (shortages, urgent.or(request.1));
                }
                let (shortages, urgent) = request;
                let began = Instant::now();
                if urgent.is_some() || began >= next {
                    staging::sweep_checkpoints(&dir);
                    room::for_low_disk(&dir);
                    shortages.iter().for_each(|it| it.relieve(&dir));
                    next =
                        Instant::now() + MAX_PAUSE.min(MIN_PAUSE + PAUSE_FACTOR * began.elapsed());
                }
            }
        })?;
        Ok(Evictor(requests))
    }

    /// An urgent request skips the pause between evictions, and waits for at most [`MAX_EVICTION_WAIT`].
    fn request(&self, shortages: Vec<Shortage>, is_urgent: bool) {
        let (sender, finished) = channel();
        let _ = self.0.send((shortages, is_urgent.then_some(sender)));
        let _ = finished.recv_timeout(MAX_EVICTION_WAIT);
    }
}
