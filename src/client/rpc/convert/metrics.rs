//! Protobuf conversions for job metrics, per-job resource usage, and the rule that warns or stops jobs whose GPUs are idle.

use super::checks::{Checked, is_set, within};
use super::wire::{Malformed, Wire};
use crate::api::{
    Consistency, MAX_PAGE_SIZE,
    metrics::{JobUsageFilter, JobUsageReport, MAX_ATTEMPTS, MetricsFilter, MetricsReport},
};
use crate::rpc::proto;
use drigs_core::model::{
    AttemptId, AttemptUsage, IdleGpuRule, JobUsage, Metrics, MetricsSummary, Millis, PhaseTimes,
    Sample, Series, UsageTotal, is_default,
};

// Measurements out of range are clamped, because rejecting them would also reject the outcome that they come with.
message!(Metrics <=> Metrics in "metrics." { summary, series, setup: setup_ms, upload: upload_ms });
message!(MetricsSummary <=> MetricsSummary {
    cpu_time: cpu_time_ms,
    peak_memory: peak_memory_bytes,
    peak_vram: peak_vram_bytes,
    gpu_utilization: gpu_utilization_percent where clamped_percent,
});
message!(Series <=> Series { step: step_ms, samples where truncated });
message!(Sample <=> Sample { milli_cpus, memory_mib, vram_mib, gpu_percent where clamped_percent });
message!((Metrics, AttemptId) <=> AttemptMetrics { metrics, attempt });

message!(MetricsFilter + Consistency <=> MetricsRequest {
    job where is_set,
    index, attempt, series,
    limit where within(1..=MAX_ATTEMPTS, "not within 1 to 1000"),
} + stale);
message!(MetricsReport <=> MetricsReport { attempts, total, more });
message!(AttemptUsage <=> AttemptUsage {
    attempt, node, worker, summary, series, phases,
    started_at: started_at_ms,
    ended_at: ended_at_ms,
    gpu_hours_asked: gpu_ms_asked,
    cpu_hours: cpu_ms,
});
message!(UsageTotal <=> UsageTotal {
    attempts, summary, phases,
    gpu_hours_asked: gpu_ms_asked,
    gpu_hours_measured: gpu_ms_measured,
    gpu_hours_used: gpu_ms_used,
    cpu_hours: cpu_ms,
});
message!(JobUsageFilter + Consistency <=> JobUsageRequest {
    user,
    since: since_ms,
    until: until_ms,
    limit where within(1..=MAX_PAGE_SIZE, "not within 1 to 10,000"),
} + stale);
message!(JobUsageReport <=> JobUsageReport {
    rows, total, more,
    since_at: since_ms,
    until_at: until_ms,
});
message!(JobUsage <=> JobUsage { job_id, name, user, queue, total });

convert!(
    PhaseTimes,
    Vec<u64>,
    |times| if is_default(times) { Vec::new() } else { times.0.map(|it| it.0).into() },
    |times, _| Ok(PhaseTimes(std::array::from_fn(|at| Millis(*times.get(at).unwrap_or(&0)))))
);

// An absent message means no rule, because older versions send none.
convert!(
    IdleGpuRule,
    Option<proto::IdleGpuRule>,
    |rule| (!is_default(rule)).then(|| proto::IdleGpuRule {
        warning_ms: rule.warning.to_proto(),
        timeout_ms: rule.timeout.to_proto(),
    }),
    |rule, _| {
        let proto::IdleGpuRule { warning_ms, timeout_ms } = rule.unwrap_or_default();
        Ok(IdleGpuRule { warning: warning_ms.map(Millis), timeout: timeout_ms.map(Millis) })
    }
);

fn clamped_percent(percent: Option<u32>, _: &'static str) -> Checked<Option<u32>> {
    Ok(percent.map(|percent| percent.min(100)))
}

fn truncated(mut samples: Vec<Sample>, _: &'static str) -> Checked<Vec<Sample>> {
    samples.truncate(Series::MAX_SAMPLES);
    Ok(samples)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use drigs_core::model::{Bytes, Queue};

    #[test]
    fn metrics_take_little_space_in_the_log_and_are_clamped() {
        let (cpu_time, peak_memory) = (Some(Millis(3)), Some(Bytes::from_mib(5)));
        let summary = MetricsSummary { cpu_time, peak_memory, ..MetricsSummary::default() };
        let short: proto::Metrics = Metrics { summary, ..Metrics::default() }.to_proto();
        assert_eq!(short.encoded_len(), 9);

        let large = Some(1 << 20);
        let sample =
            Sample { milli_cpus: large, memory_mib: large, vram_mib: large, gpu_percent: large };
        let series = Some(Series { step: Millis(2000), samples: vec![sample; 1000] });
        let sent: proto::Metrics = Metrics { summary, series, ..Metrics::default() }.to_proto();
        let received = Metrics::from_proto(sent, "metrics").unwrap();
        let samples = &received.series.as_ref().unwrap().samples;
        assert_eq!(*samples, [Sample { gpu_percent: Some(100), ..sample }; Series::MAX_SAMPLES]);
        assert!(Wire::<proto::Metrics>::to_proto(&received).encoded_len() < 2048);
    }

    #[test]
    fn a_queue_keeps_its_idle_rule() {
        let idle_gpus = IdleGpuRule { warning: None, timeout: Some(Millis(5000)) };
        for queue in [Queue::default(), Queue { idle_gpus, ..Queue::default() }] {
            let change = (String::from("night"), queue);
            let sent: proto::PutQueueRequest = change.to_proto();
            assert_eq!(<(String, Queue)>::from_proto(sent, "change").unwrap(), change);
        }
    }
}
