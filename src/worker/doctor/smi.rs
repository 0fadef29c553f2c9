//! Compares what DRIGS reads through NVML with what `nvidia-smi` prints.

use std::io;

use serde::{Deserialize, de::DeserializeOwned};

use super::{Check, tool_output};
use crate::system::gpu::nvml::snapshot::{Card, Part};
use drigs_core::model::Collect as _;

pub const NAME: &str = "nvidia-smi";
const REPORT_A_BUG: &str =
    "report a bug to DRIGS, with the output of `drigs doctor` and `nvidia-smi -q`";
/// Largest accepted difference between the used GPU memory that NVML and `nvidia-smi` report. They are queried at slightly
/// different times.
const MEMORY_TOLERANCE_MIB: f64 = 64.0;
const TEMPERATURE_TOLERANCE_CELSIUS: f64 = 5.0;
const POWER_TOLERANCE_WATTS: f64 = 50.0;

/// The parsed output of `nvidia-smi`.
pub struct Report {
    gpus: Vec<GpuRow>,
    processes: io::Result<Vec<ProcessRow>>,
}

/// One GPU in the output of `nvidia-smi`. Numbers stay text, because an unsupported one is `[N/A]` or `[Not Supported]`.
#[derive(Deserialize)]
struct GpuRow {
    uuid: String,
    name: String,
    total_mib: String,
    used_mib: String,
    celsius: String,
    watts: String,
}

#[derive(Deserialize)]
struct ProcessRow {
    gpu: String,
    pid: u32,
    used_mib: String,
}

impl Report {
    pub fn query() -> io::Result<Report> {
        Ok(Report {
            gpus: rows(
                "--query-gpu=uuid,name,memory.total,memory.used,temperature.gpu,power.draw",
            )?,
            processes: rows("--query-compute-apps=gpu_uuid,pid,used_memory"),
        })
    }

    /// Compares the output of `nvidia-smi` with NVML readings taken before and after it ran. Any value between the two readings
    /// matches, so a busy GPU causes no false alarm.
    pub fn compare(&self, readings: &[Card]) -> Vec<Check> {
        let nvml = readings.iter().map(|card| &card.uuid).into_set();
        let smi = self.gpus.iter().map(|row| &row.uuid).into_set();
        let mut checks = Vec::new();
        for uuid in nvml.symmetric_difference(&smi) {
            let source = if nvml.contains(uuid) { "DRIGS" } else { NAME };
            checks.push(Check::error(NAME, format!("only {source} can read {uuid}"), REPORT_A_BUG));
        }
        let retry = format!(
            "run `drigs doctor` again while the GPU is idle; if NVML and nvidia-smi still disagree, {REPORT_A_BUG}"
        );
        for row in self.gpus.iter().filter(|row| nvml.contains(&row.uuid)) {
            let cards: Vec<&Card> = readings.iter().filter(|card| card.uuid == row.uuid).collect();
            // Empty in MIG mode, where DRIGS reads the instances and `nvidia-smi` the whole card.
            let parts = cards.iter().flat_map(|card| &card.parts);
            let parts: Vec<&Part> = parts.filter(|part| part.uuid == row.uuid).collect();
            for text in row.inventory_differences(&parts) {
                checks.push(Check::error(NAME, format!("{}: {text}", row.uuid), REPORT_A_BUG));
            }
            let processes = self.processes.iter().flatten().filter(|it| it.gpu == row.uuid);
            let processes = processes.filter_map(|process| process.difference(&parts));
            for text in row.usage_differences(&cards, &parts).into_iter().chain(processes) {
                checks.push(Check::warning(NAME, format!("{}: {text}", row.uuid), &retry));
            }
        }
        if checks.is_empty() {
            checks.push(Check::ok(
                NAME,
                "nvidia-smi agrees with the GPU readings that DRIGS gets from NVML",
            ));
        }
        if let Err(error) = &self.processes {
            checks.push(Check::skipped(
                NAME,
                format!("cannot compare the GPU process lists of NVML and nvidia-smi: {error}"),
            ));
        }
        checks
    }
}

impl GpuRow {
    fn inventory_differences(&self, parts: &[&Part]) -> Vec<String> {
        let other_model = parts.iter().find(|part| part.model != self.name);
        let model = other_model.map(|part| mismatch("the model", &part.model, &self.name));
        let totals = parts.iter().map(|part| Some(mib(part.total)));
        // `nvidia-smi` may round up.
        model
            .into_iter()
            .chain(difference("total memory (MiB)", totals, &self.total_mib, 1.0))
            .collect()
    }

    fn usage_differences(&self, cards: &[&Card], parts: &[&Part]) -> Vec<String> {
        let used = parts.iter().map(|part| Some(mib(part.used)));
        let celsius = cards.iter().map(|card| card.temperature.map(f64::from));
        let watts = cards.iter().map(|card| card.power.map(|milli| f64::from(milli) / 1000.0));
        let differences = [
            difference("used memory (MiB)", used, &self.used_mib, MEMORY_TOLERANCE_MIB),
            difference("temperature (°C)", celsius, &self.celsius, TEMPERATURE_TOLERANCE_CELSIUS),
            difference("power (W)", watts, &self.watts, POWER_TOLERANCE_WATTS),
        ];
        differences.into_iter().flatten().collect()
    }
}

impl ProcessRow {
    fn difference(&self, parts: &[&Part]) -> Option<String> {
        let used = parts.iter().map(|part| {
            part.holders.as_ref()?.iter().find(|holder| holder.pid == self.pid)?.memory.map(mib)
        });
        let metric = format!("memory of pid {} (MiB)", self.pid);
        difference(&metric, used, &self.used_mib, MEMORY_TOLERANCE_MIB)
    }
}

/// Returns a mismatch message if a value from `nvidia-smi` is outside the range of the NVML readings by more than the tolerance.
fn difference(
    metric: &str,
    nvml: impl ExactSizeIterator<Item = Option<f64>>,
    smi: &str,
    tolerance: f64,
) -> Option<String> {
    let value: f64 = smi.parse().ok().filter(|_| nvml.len() > 0)?;
    let nvml: Vec<f64> = nvml.flatten().collect();
    let agrees = nvml.iter().any(|low| low - tolerance <= value)
        && nvml.iter().any(|high| value <= high + tolerance);
    (!agrees).then(|| mismatch(metric, &nvml.last().map_or("unknown".into(), f64::to_string), smi))
}

fn mismatch(metric: &str, nvml: &str, smi: &str) -> String {
    format!("{metric} is {nvml} in DRIGS, but {smi} in {NAME}")
}

fn mib(bytes: u64) -> f64 {
    (bytes >> 20) as f64
}

fn rows<T: DeserializeOwned>(query: &str) -> io::Result<Vec<T>> {
    let text = tool_output(NAME, &[query, "--format=csv,noheader,nounits"])?;
    let mut reader = csv::ReaderBuilder::new()
        .has_headers(false)
        .trim(csv::Trim::All)
        .from_reader(text.as_bytes());
    Ok(reader.deserialize().collect::<Result<_, _>>()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_between_two_readings_is_no_mismatch() {
        let differs =
            |nvml: &[Option<f64>], smi| difference("", nvml.iter().copied(), smi, 5.0).is_some();
        let falling = [Some(900.0), Some(100.0)];
        assert_eq!(
            ["94", "95", "500", "905", "906"].map(|it| differs(&falling, it)),
            [true, false, false, false, true]
        );
        assert!(!differs(&falling, "[N/A]") && !differs(&[], "1"));
        assert!(differs(&[None], "1"));
    }
}
