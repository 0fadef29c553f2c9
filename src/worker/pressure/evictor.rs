//! The thread that deletes caches and finished attempts when the data directory needs space.

use std::{
    io,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use crate::attempt_dir::{self, DataDir};
use crate::{config::Config, project, staging, system::space::Space};

/// A handle to the eviction thread, which ends when this is dropped. A request has the time for which the disk has been low.
/// An urgent one also has a channel, which the thread closes when it has finished.
pub struct Evictor(mpsc::Sender<(Duration, Option<mpsc::Sender<()>>)>);

/// The pause after an eviction or a survey is this time, plus [`PAUSE_FACTOR`] times its duration.
pub const MIN_PAUSE: Duration = Duration::from_secs(2);
const PAUSE_FACTOR: u32 = 20;
const MAX_WAIT: Duration = Duration::from_secs(5);
/// How long a busy worker's data directory stays low before results that were not uploaded are evicted.
const KEEP_RESULTS_FOR: Duration = Duration::from_secs(600);

impl Evictor {
    pub fn start(
        config: Arc<Config>,
        dir: DataDir,
        chunks: Arc<staging::Cache>,
    ) -> io::Result<Self> {
        let ((requests, inbox), mut next) = (mpsc::channel::<(_, Option<_>)>(), Instant::now());
        std::thread::Builder::new().name(String::from("disk-eviction")).spawn(move || {
            for (low_for, urgent) in inbox {
                let began = Instant::now();
                let is_short = || Space::of(dir.root()).is_ok_and(|it| !it.shortfall().is_zero());
                if (urgent.is_some() || began >= next) && is_short() {
                    chunks.clear();
                    evict(&config, &dir, low_for);
                    next = after_pause(began);
                }
            }
        })?;
        Ok(Evictor(requests))
    }

    /// An urgent request skips the pause between evictions, and waits for at most [`MAX_WAIT`].
    pub fn request(&self, low_for: Duration, is_urgent: bool) {
        let (sender, finished) = mpsc::channel();
        let _ = self.0.send((low_for, is_urgent.then_some(sender)));
        let _ = finished.recv_timeout(MAX_WAIT);
    }
}

fn evict(config: &Config, dir: &DataDir, low_for: Duration) {
    staging::sweep_checkpoints(dir);
    if let Err(error) = attempt_dir::prune(dir, &config.retention) {
        tracing::warn!(%error, "cannot remove old job output");
    }
    project::cache::trim(dir, config.cache_limits);
    // Results that could not be uploaded give way to new work, but not to a job that is filling the disk.
    let needed = Space::of(dir.root()).map_or(0, |it| it.minimum.less(it.free).bytes);
    let is_idle = || dir.attempts().read_dir().is_ok_and(|mut it| it.next().is_none());
    if needed > 0 && (is_idle() || low_for > KEEP_RESULTS_FOR) {
        attempt_dir::free_space(dir, needed, 0);
    }
}

pub fn after_pause(began: Instant) -> Instant {
    Instant::now() + MIN_PAUSE + PAUSE_FACTOR * began.elapsed()
}
