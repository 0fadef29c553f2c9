//! The thread that [makes room](crate::data::room) while the disk of the data directory is nearly full.

use std::{
    io,
    sync::mpsc,
    time::{Duration, Instant},
};

use crate::agent::staging;
use crate::data::{attempt_dir::DataDir, room};

/// A handle to the eviction thread, which ends when this is dropped. A request says whether no job is filling the disk. An urgent one
/// also has a channel, which the thread closes when it has finished.
pub struct Evictor(mpsc::Sender<(bool, Option<mpsc::Sender<()>>)>);

/// The pause after an eviction or a survey is this time, plus [`PAUSE_FACTOR`] times its duration.
pub const MIN_PAUSE: Duration = Duration::from_secs(2);
const PAUSE_FACTOR: u32 = 20;
const MAX_WAIT: Duration = Duration::from_secs(5);

impl Evictor {
    pub fn start(dir: DataDir) -> io::Result<Self> {
        let ((requests, inbox), mut next) = (mpsc::channel::<(_, Option<_>)>(), Instant::now());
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

    /// An urgent request skips the pause between evictions, and waits for at most [`MAX_WAIT`].
    pub fn request(&self, is_settled: bool, is_urgent: bool) {
        let (sender, finished) = mpsc::channel();
        let _ = self.0.send((is_settled, is_urgent.then_some(sender)));
        let _ = finished.recv_timeout(MAX_WAIT);
    }
}

pub fn after_pause(began: Instant) -> Instant {
    Instant::now() + MIN_PAUSE + PAUSE_FACTOR * began.elapsed()
}
