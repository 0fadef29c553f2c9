//! Reports a replica's fatal errors.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use crate::raft::Fatal;

/// Reports the first fatal error. Later errors, and errors during shutdown, are ignored.
#[derive(Clone)]
pub struct Alarm {
    silent: Arc<AtomicBool>,
    on_fatal: Arc<dyn Fn(Fatal) + Send + Sync>,
}

impl Alarm {
    pub fn new(on_fatal: Arc<dyn Fn(Fatal) + Send + Sync>) -> Self {
        Alarm { silent: Arc::default(), on_fatal }
    }

    pub fn raise(&self, fatal: Fatal) {
        if !self.silence() {
            (self.on_fatal)(fatal);
        }
    }

    /// Turns off the reporting of fatal errors, after the first such error or at shutdown. Returns whether it was already off.
    pub fn silence(&self) -> bool {
        self.silent.swap(true, Ordering::SeqCst)
    }

    pub fn is_silent(&self) -> bool {
        self.silent.load(Ordering::SeqCst)
    }
}
