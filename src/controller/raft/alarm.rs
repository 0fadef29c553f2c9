//! Reports a replica's fatal errors.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use crate::raft::Fatal;
use drigs_client::api::machines::EXIT_DAMAGED;

/// Reports the first fatal error. Later errors, and errors during shutdown, are ignored.
#[derive(Clone)]
pub struct Alarm {
    silent: Arc<AtomicBool>,
    on_fatal: Arc<dyn Fn(Fatal) + Send + Sync>,
    /// Whether to use [`EXIT_DAMAGED`]. The units of other controllers do not know that code.
    pub is_managed: bool,
}

impl Alarm {
    pub fn new(on_fatal: Arc<dyn Fn(Fatal) + Send + Sync>) -> Self {
        Alarm { silent: Arc::default(), on_fatal, is_managed: false }
    }

    /// Reports that the controller can never run again with its data.
    pub fn raise_damage(&self, message: String) {
        let exit_code = if self.is_managed { EXIT_DAMAGED } else { Fatal::IDENTITY };
        self.raise(Fatal { exit_code, message });
    }

    pub fn raise(&self, mut fatal: Fatal) {
        if fatal.exit_code == EXIT_DAMAGED && !self.is_managed {
            fatal.exit_code = Fatal::STORAGE;
        }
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
