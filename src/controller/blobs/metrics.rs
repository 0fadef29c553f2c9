//! Prometheus metrics of blob storage on this controller.

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

/// The counters and gauges of blob storage. Clones share their values.
#[derive(Clone, Debug, Default)]
pub struct StorageMetrics {
    pub(super) used_bytes: Gauge,
    pub(super) missing_chunks: Gauge,
    pub(super) written_bytes: Counter,
    pub(super) read_bytes: Counter,
    pub(super) collected_chunks: Counter,
    pub(super) repaired_chunks: Counter,
    pub(super) damaged_chunks: Counter,
    pub(super) refused_writes: Counter,
}

impl StorageMetrics {
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("storage");
        registry.register("used_bytes", "Size of the stored job data", self.used_bytes.clone());
        registry.register(
            "missing_chunks",
            "Missing chunks of job data that could not be restored from another copy",
            self.missing_chunks.clone(),
        );
        let counters = [
            ("written_bytes", "Job data written", &self.written_bytes),
            ("read_bytes", "Job data read", &self.read_bytes),
            ("collected_chunks", "Chunks deleted by garbage collection", &self.collected_chunks),
            ("repaired_chunks", "Chunks restored from another copy", &self.repaired_chunks),
            (
                "damaged_chunks",
                "Stored chunks of job data that were found corrupt or missing",
                &self.damaged_chunks,
            ),
            (
                "refused_writes",
                "Writes of job data refused for lack of space or quota",
                &self.refused_writes,
            ),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
    }
}
