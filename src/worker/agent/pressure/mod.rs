//! Keeps jobs from taking the last space or inodes of the file systems that they share.
//!
//! As a file system runs [low](crate::system::space::Space::minimum), the worker evicts caches, then takes only cleanup jobs, and then
//! stops the largest writer. Measuring and deleting can take minutes, so each has a thread.

mod gauge;
mod monitor;
mod places;
mod survey;

use std::{
    io,
    path::PathBuf,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::sync::{oneshot, watch};

use self::monitor::{Failure, Monitor, Request, Status};
use super::config::Config;
use crate::{data::attempt_dir::DataDir, system::space::Space};
use drigs_core::model::{AttemptId, EndReason, Ending, Problem};

/// The agent's handle to the [`Monitor`]. Dropping it ends the thread.
pub struct Pressure {
    is_enabled: bool,
    watched: Vec<PathBuf>,
    requests: mpsc::Sender<Request>,
    status: watch::Receiver<Status>,
    stops: tokio::sync::mpsc::Receiver<(AttemptId, String)>,
    judged: FuturesUnordered<BoxFuture<'static, Event>>,
}

pub enum Event {
    /// [`Pressure::problem`] has changed.
    Changed,
    /// The attempt must be stopped, for this reason.
    Stop(AttemptId, String),
    /// The outcome that [`Pressure::judge`] held back.
    Judged(AttemptId, Ending),
}

/// After this time without an answer, a failure counts as the job's own.
const JUDGE_TIMEOUT: Duration = Duration::from_secs(120);

impl Pressure {
    pub fn start(config: Arc<Config>, dir: DataDir) -> io::Result<Pressure> {
        let watched = places::watched(&dir, &config.run_as);
        let ((requests, inbox), (publish, status)) =
            (mpsc::channel(), watch::channel(Status::default()));
        let (stop, stops) = tokio::sync::mpsc::channel(1);
        let monitor = Monitor::new(config, dir, &watched, publish, stop)?;
        std::thread::Builder::new()
            .name(String::from("disk-pressure"))
            .spawn(move || monitor.run(&inbox))?;
        Ok(Pressure {
            is_enabled: false,
            watched,
            requests,
            status,
            stops,
            judged: FuturesUnordered::new(),
        })
    }

    pub fn enable(&mut self, is_enabled: bool) {
        self.is_enabled = is_enabled;
        let _ = self.requests.send(Request::Enable(is_enabled));
    }

    /// Returns the problem of a file system that is low.
    pub fn problem(&self) -> Option<Problem> {
        self.status.borrow().problem.clone()
    }

    /// Holds back a failure that another user may have caused by filling a disk. Returns any other outcome at once.
    pub fn judge(&mut self, attempt: AttemptId, mut outcome: Ending) -> Option<Ending> {
        let has_failed =
            matches!(outcome.reason, EndReason::Exit | EndReason::Signal | EndReason::StartFailed);
        let is_low = |path: &PathBuf| Space::of(path).is_ok_and(Space::is_low);
        if !self.is_enabled
            || !has_failed
            || !(*self.status.borrow() != Status::default() || self.watched.iter().any(is_low))
        {
            return Some(outcome);
        }
        let (reply, excuse) = oneshot::channel();
        let ran_for = outcome.ran_for.unwrap_or_default().to_duration();
        let failure = Failure { attempt, failed_at: Instant::now(), ran_for, reply };
        let _ = self.requests.send(Request::Judge(failure));
        let judged = async move {
            if let Ok(Ok(excuse)) = tokio::time::timeout(JUDGE_TIMEOUT, excuse).await {
                outcome.append_message(&excuse);
                outcome.reason = EndReason::NodeLost;
            }
            Event::Judged(attempt, outcome)
        };
        self.judged.push(judged.boxed());
        None
    }

    /// Cancel safe.
    pub async fn next(&mut self) -> Event {
        tokio::select! {
            Ok(()) = self.status.changed() => Event::Changed,
            Some((attempt, why)) = self.stops.recv() => Event::Stop(attempt, why),
            Some(event) = self.judged.next() => event,
            else => std::future::pending().await,
        }
    }
}
