//! Prometheus metrics. Most are computed from the cluster state at scrape time.

use prometheus_client::{
    encoding::{EncodeLabelSet, text::encode},
    metrics::{
        counter::{ConstCounter, Counter},
        family::Family,
        gauge::{ConstGauge, Gauge},
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};

use crate::blobs::StorageMetrics;
use crate::raft::Raft;
use drigs_client::api::{GpuView, StatusView};
use drigs_core::model::ProblemKind;

/// Prometheus metrics that are recorded as things happen, because they cannot be computed from the cluster state at scrape time.
#[derive(Debug)]
pub struct Metrics {
    /// Duration of the leader's scheduling rounds, in seconds.
    pub scheduling_latency: Histogram,
    pub leader_changes: Counter,
    pub history_write_errors: Counter,
    pub storage: StorageMetrics,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct GpuLabels {
    worker_id: String,
    device_id: String,
}

impl Default for Metrics {
    fn default() -> Self {
        Metrics {
            scheduling_latency: Histogram::new(exponential_buckets(0.000_05, 2.0, 18)),
            leader_changes: Counter::default(),
            history_write_errors: Counter::default(),
            storage: StorageMetrics::default(),
        }
    }
}

/// Renders all metrics in the Prometheus text format.
pub fn render(metrics: &Metrics, status: &StatusView, gpus: &[GpuView], raft: &Raft) -> String {
    let mut registry = Registry::with_prefix("drigs");
    let tasks = &status.tasks;
    let gauges = [
        ("active_workers", "Workers that are ready", u64::from(status.workers_ready)),
        ("total_cpus", "CPU cores of connected workers", status.cpus.0 / 1000),
        ("total_gpus", "GPUs of connected workers", u64::from(status.gpus)),
        ("used_gpus", "GPUs allocated to tasks", u64::from(status.gpus_used)),
        ("queued_jobs", "Tasks waiting for resources", tasks.queued),
        ("pending_jobs", "Tasks that are held or blocked", tasks.pending),
        ("running_jobs", "Running tasks", tasks.running),
        ("recovering_jobs", "Tasks whose worker is unreachable", tasks.recovering),
    ];
    for (name, help, value) in gauges {
        registry.register(name, help, ConstGauge::new(value as i64));
    }
    let counters = [
        ("jobs_submitted", "Jobs submitted", status.jobs_submitted),
        ("completed_jobs", "Tasks that completed", tasks.completed),
        ("failed_jobs", "Tasks that failed", tasks.failed),
        ("cancelled_jobs", "Tasks that were cancelled", tasks.cancelled),
    ];
    for (name, help, value) in counters {
        registry.register(name, help, ConstCounter::new(value));
    }
    let problems = Family::<[(&str, &str); 1], Gauge>::default();
    for kind in ProblemKind::ALL {
        let count = status.problems.iter().filter(|it| it.is(kind)).count();
        problems.get_or_create(&[("kind", kind.as_str())]).set(count as i64);
    }
    registry.register("problems", "Problems that `drigs status` lists", problems);
    register_gpus(&mut registry, gpus);
    register_raft(&mut registry, raft);
    metrics.storage.register(&mut registry);
    let latency = metrics.scheduling_latency.clone();
    registry.register("scheduling_latency_seconds", "Duration of a scheduling round", latency);
    let changes = metrics.leader_changes.clone();
    registry.register("raft_leader_changes", "Leader changes seen by this controller", changes);
    let errors = metrics.history_write_errors.clone();
    registry.register("history_write_errors", "Failed writes to the history file", errors);
    let mut text = String::new();
    encode(&mut text, &registry).expect("writing to a string does not fail");
    text
}

/// Registers the per-GPU gauges. A GPU without a driver reading has no sample.
fn register_gpus(registry: &mut Registry, gpus: &[GpuView]) {
    let mut gauge = |name: &str, help: &str, value: fn(&GpuView) -> Option<u64>| {
        let family = Family::<GpuLabels, Gauge>::default();
        for (gpu, value) in gpus.iter().filter_map(|gpu| Some((gpu, value(gpu)?))) {
            let labels =
                GpuLabels { worker_id: gpu.worker.clone(), device_id: gpu.device_id.clone() };
            family.get_or_create(&labels).set(value as i64);
        }
        registry.register(format!("gpu_{name}"), help, family);
    };
    gauge("memory_total_bytes", "VRAM of each GPU", |gpu| Some(gpu.total_memory_bytes.0));
    gauge("memory_used_bytes", "VRAM allocated or in use on each GPU", |gpu| {
        Some(gpu.total_memory_bytes.0.saturating_sub(gpu.available_memory_bytes.0))
    });
    gauge("memory_measured_bytes", "VRAM use measured by the driver", |gpu| {
        Some(gpu.used_memory_bytes?.0)
    });
    gauge("memory_foreign_bytes", "VRAM used by processes outside DRIGS", |gpu| {
        Some(gpu.foreign_memory_bytes?.0)
    });
    gauge("utilization_percent", "GPU utilization", |gpu| gpu.utilization_percent.map(u64::from));
    gauge("temperature_celsius", "GPU temperature", |gpu| gpu.temperature_celsius.map(u64::from));
    gauge("power_watts", "GPU power draw", |gpu| gpu.power_watts.map(u64::from));
}

fn register_raft(registry: &mut Registry, raft: &Raft) {
    let status = raft.status();
    let leads = i64::from(raft.leadership().borrow().is_me);
    registry.register("raft_is_leader", "1 on the leader, otherwise 0", ConstGauge::new(leads));
    registry.register("raft_term", "Current Raft term", ConstGauge::new(status.term as i64));
    let applied = status.applied.unwrap_or(0) as i64;
    registry.register(
        "raft_applied_index",
        "Last applied Raft log index",
        ConstGauge::new(applied),
    );
    let log = status.log_bytes as i64;
    registry.register("raft_log_bytes", "Total size of Raft log entries", ConstGauge::new(log));
}
