//! The attempts whose artifacts wait for room in the store.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;

use drigs_core::model::AttemptId;

#[derive(Default)]
pub struct RoomWaits {
    is_enabled: AtomicBool,
    reasons: Mutex<BTreeMap<AttemptId, Weak<str>>>,
}

impl RoomWaits {
    pub fn enable(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::Relaxed);
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Lists the attempt until the returned value is dropped.
    pub fn begin(&self, attempt: AttemptId, reason: &str) -> Arc<str> {
        let reason = Arc::from(reason);
        self.reasons.lock().insert(attempt, Arc::downgrade(&reason));
        reason
    }

    pub fn current(&self) -> Vec<(AttemptId, Arc<str>)> {
        let mut reasons = self.reasons.lock();
        reasons.retain(|_, it| it.strong_count() > 0);
        reasons.iter().filter_map(|(attempt, it)| Some((*attempt, it.upgrade()?))).collect()
    }
}
