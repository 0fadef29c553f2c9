//! The ordered trace of a run. Its hash shows whether two runs were identical.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

#[derive(Clone)]
pub struct Journal {
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    /// Microseconds since the simulation started.
    now: u64,
    lines: u64,
    hasher: blake3::Hasher,
    verbose: bool,
    /// The simulation's directory. It differs between processes, so it is removed from trace lines.
    root: String,
    event_counts: BTreeMap<&'static str, u64>,
    violation: Option<String>,
}

impl Journal {
    pub fn new(verbose: bool, root: &Path) -> Journal {
        let inner = Inner {
            now: 0,
            lines: 0,
            hasher: blake3::Hasher::new(),
            verbose,
            root: root.display().to_string(),
            event_counts: BTreeMap::new(),
            violation: None,
        };
        Journal { inner: Arc::new(Mutex::new(inner)) }
    }

    pub fn set_time(&self, now: u64) {
        self.lock().now = now;
    }

    /// Returns the microseconds since the simulation started.
    pub fn time(&self) -> u64 {
        self.lock().now
    }

    pub fn trace(&self, line: impl AsRef<str>) {
        let mut inner = self.lock();
        let line = line.as_ref().replace(&inner.root, "~");
        inner.lines += 1;
        let now = inner.now;
        inner.hasher.update(&now.to_le_bytes());
        inner.hasher.update(line.as_bytes());
        inner.hasher.update(b"\n");
        if inner.verbose {
            println!("{:>10.3} {line}", now as f64 / 1e6);
        }
    }

    /// Counts an event for the coverage statistics.
    pub fn count(&self, event: &'static str) {
        *self.lock().event_counts.entry(event).or_default() += 1;
    }

    pub fn event_counts(&self) -> BTreeMap<&'static str, u64> {
        self.lock().event_counts.clone()
    }

    /// Records an invariant violation. The first one becomes the run's result.
    pub fn report_violation(&self, message: String) {
        self.trace(format!("VIOLATION: {message}"));
        let mut inner = self.lock();
        let message = message.replace(&inner.root, "~");
        inner.violation.get_or_insert(message);
    }

    pub fn violation(&self) -> Option<String> {
        self.lock().violation.clone()
    }

    pub fn hash(&self) -> String {
        self.lock().hasher.finalize().to_hex()[..16].to_owned()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
