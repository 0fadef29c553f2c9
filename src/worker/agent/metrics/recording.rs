//! Accumulates the measurements of one attempt in bounded space. Pure: the caller supplies each measurement and its time.

use serde::{Deserialize, Serialize};

use crate::system::clock::BootTime;
use crate::system::usage::ProcessUsage;
use drigs_core::model::{Bytes, Metrics, MetricsSummary, Millis, Sample, Series};

/// A time series of an attempt's resource usage, in intervals of equal length. When there are too many intervals, neighbours are
/// merged and the length doubles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recording {
    start: BootTime,
    step: Millis,
    intervals: Vec<Interval>,
    /// When CPU and memory usage were last sampled, as the time since the attempt's start.
    measured_until: Millis,
    cpu_time: Option<Millis>,
    peak_memory: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Interval {
    milli_cpus: Mean,
    gpu_percent: Mean,
    memory: Option<Bytes>,
    vram: Option<Bytes>,
}

/// A weighted mean, as the weighted sum and the sum of the weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Mean(u64, u64);

/// The initial resolution of an attempt's usage time series, and the usual time between two samples of CPU and memory.
pub const FIRST_STEP: Millis = Millis::from_secs(2);
/// Minimum number of samples for an attempt's metrics to include a time series. Shorter attempts add only a summary to the Raft
/// log.
const MIN_SAMPLES: usize = 3;

impl Recording {
    pub fn new(start: BootTime) -> Recording {
        Recording {
            start,
            step: FIRST_STEP,
            intervals: Vec::new(),
            measured_until: Millis(0),
            cpu_time: None,
            peak_memory: None,
        }
    }

    /// Adds a sample of the attempt's CPU and memory usage. The sample covers the whole time since the previous one.
    pub fn add_processes(&mut self, now: BootTime, usage: ProcessUsage) {
        let (from, to) = (self.measured_until.0, now.since(self.start).0);
        let used = usage.cpu_time.0.saturating_sub(self.cpu_time.unwrap_or_default().0);
        self.raise_totals(usage.cpu_time, usage.memory.max(usage.largest_peak));
        if to <= from {
            return;
        }
        let last = self.interval_at(Millis(to - 1));
        let (step, milli_cpus) = (self.step.0, used * 1000 / (to - from));
        for index in from / step..=last as u64 {
            let overlap = to.min((index + 1) * step) - from.max(index * step);
            let interval = &mut self.intervals[index as usize];
            interval.milli_cpus.add(milli_cpus, overlap);
            interval.memory = interval.memory.max(Some(usage.memory));
        }
        self.measured_until = Millis(to);
    }

    /// Adds a sample of the attempt's GPU usage: the VRAM in use on its fullest GPU, and the mean utilization of its GPUs.
    pub fn add_gpus(&mut self, now: BootTime, vram: Option<Bytes>, percent: Option<u32>) {
        let index = self.interval_at(now.since(self.start));
        let interval = &mut self.intervals[index];
        interval.vram = interval.vram.max(vram);
        if let Some(percent) = percent {
            interval.gpu_percent.add(percent.into(), 1);
        }
    }

    /// Raises the attempt's recorded CPU time and peak memory to at least the given values.
    pub fn raise_totals(&mut self, cpu_time: Millis, peak_memory: Bytes) {
        self.cpu_time = self.cpu_time.max(Some(cpu_time));
        self.peak_memory = self.peak_memory.max(Some(peak_memory));
    }

    pub fn sample_count(&self) -> usize {
        self.intervals.len()
    }

    pub fn to_metrics(&self) -> Metrics {
        let whole = Interval::merge(&self.intervals);
        let summary = MetricsSummary {
            cpu_time: self.cpu_time,
            peak_memory: self.peak_memory,
            peak_vram: whole.vram,
            gpu_utilization: whole.gpu_percent.value(),
        };
        let samples = self.intervals.iter().copied().map(Interval::to_sample);
        let series = (self.intervals.len() >= MIN_SAMPLES)
            .then(|| Series { step: self.step, samples: samples.collect() });
        Metrics { summary, series, ..Metrics::default() }
    }

    /// Returns the index of the time series interval that covers `elapsed` since the attempt's start. Adds and merges intervals as
    /// needed.
    fn interval_at(&mut self, elapsed: Millis) -> usize {
        while elapsed.0 / self.step.0 >= Series::MAX_SAMPLES as u64 {
            self.intervals = self.intervals.chunks(2).map(Interval::merge).collect();
            self.step.0 *= 2;
        }
        let index = (elapsed.0 / self.step.0) as usize;
        self.intervals.resize(self.intervals.len().max(index + 1), Interval::default());
        index
    }
}

impl Interval {
    fn merge(intervals: &[Interval]) -> Interval {
        intervals.iter().fold(Interval::default(), |all, it| Interval {
            milli_cpus: all.milli_cpus.merge(it.milli_cpus),
            gpu_percent: all.gpu_percent.merge(it.gpu_percent),
            memory: all.memory.max(it.memory),
            vram: all.vram.max(it.vram),
        })
    }

    fn to_sample(self) -> Sample {
        let mebibytes = |size: Bytes| size.0.div_ceil(1 << 20).try_into().unwrap_or(u32::MAX);
        Sample {
            milli_cpus: self.milli_cpus.value(),
            memory_mib: self.memory.map(mebibytes),
            vram_mib: self.vram.map(mebibytes),
            gpu_percent: self.gpu_percent.value(),
        }
    }
}

impl Mean {
    fn add(&mut self, value: u64, weight: u64) {
        *self = self.merge(Mean(value.saturating_mul(weight), weight));
    }

    fn merge(self, other: Mean) -> Mean {
        Mean(self.0.saturating_add(other.0), self.1.saturating_add(other.1))
    }

    fn value(self) -> Option<u32> {
        self.0.saturating_add(self.1 / 2).checked_div(self.1)?.try_into().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(cpu_ms: u64, mebibytes: u64) -> ProcessUsage {
        let memory = Bytes::from_mib(mebibytes);
        ProcessUsage { cpu_time: Millis(cpu_ms), memory, largest_peak: memory }
    }

    #[test]
    fn a_day_fits_in_the_bound_and_keeps_its_peaks_and_means() {
        let mut recording = Recording::new(BootTime(0));
        for second in (2..=86_400).step_by(2) {
            let (now, is_spike) = (BootTime(second * 1000), second == 5000);
            recording.add_processes(now, usage(second * 1500, if is_spike { 900 } else { 100 }));
            let vram = Bytes::from_gib(if is_spike { 9 } else { 1 });
            recording.add_gpus(now, Some(vram), Some(if second <= 21_600 { 100 } else { 0 }));
        }
        let Metrics { summary, series, .. } = recording.to_metrics();
        let expected = MetricsSummary {
            cpu_time: Some(Millis::from_hours(36)),
            peak_memory: Some(Bytes::from_mib(900)),
            peak_vram: Some(Bytes::from_gib(9)),
            gpu_utilization: Some(25),
        };
        assert_eq!(summary, expected);
        let Series { step, samples } = series.unwrap();
        assert_eq!((step, samples.len()), (Millis::from_secs(1024), 85));
        assert!(samples.iter().all(|sample| sample.milli_cpus == Some(1500)));
        assert_eq!((samples[4].memory_mib, samples[5].memory_mib), (Some(900), Some(100)));
        assert_eq!((samples[0].gpu_percent, samples[84].gpu_percent), (Some(100), Some(0)));
    }

    #[test]
    fn cpu_time_is_spread_over_a_gap_and_never_decreases() {
        let mut recording = Recording::new(BootTime(1000));
        recording.add_processes(BootTime(7000), usage(3000, 10));
        recording.add_processes(BootTime(9000), usage(2500, 10));
        let Metrics { summary, series, .. } = recording.to_metrics();
        let cpus: Vec<_> = series.unwrap().samples.iter().map(|it| it.milli_cpus).collect();
        assert_eq!(cpus, [500, 500, 500, 0].map(Some));
        assert_eq!((summary.cpu_time, summary.gpu_utilization), (Some(Millis(3000)), None));
    }

    #[test]
    fn a_short_attempt_has_no_series() {
        let mut recording = Recording::new(BootTime(0));
        recording.add_processes(BootTime(3000), usage(10, 10));
        assert_eq!(recording.to_metrics().series, None);
    }
}
