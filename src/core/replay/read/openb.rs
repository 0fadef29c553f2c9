//! Parses Alibaba's GPU cluster trace, v2023 (`openb_node_list_*.csv`, `openb_pod_list_*.csv`).
//!
//! The trace's pods request thousandths of a GPU (`gpu_milli`). To model that with DRIGS's GPU sharing, each simulated GPU has 1000
//! units of VRAM, and a pod requests that many units.
//!
//! A pod can also list the GPU models that it allows (`gpu_spec`, separated by `|`). The pod then requires a machine label named
//! `gpu_spec:LIST`, and that label is given to every machine whose GPU model is in the list.

use std::collections::BTreeMap;

use crate::{
    model::{
        Bytes, Collect as _, GpuRequest, JobSpec, MilliCpus, Millis, Request, Timestamp, UserName,
    },
    replay::{
        read::{
            MAX_GPUS, MachineNames, ReadError,
            table::{Row, Table},
        },
        trace::{Job, Machine, Model, Trace},
    },
};

/// The VRAM size given to every simulated GPU: 1000 units. The trace requests thousandths of a GPU, so its numbers can then be used
/// directly as VRAM requests.
const WHOLE: u64 = 1000;
const LABEL_PREFIX: &str = "gpu_spec:";

pub(super) fn nodes(table: &Table<'_>) -> Result<Trace, ReadError> {
    let mut trace = Trace::default();
    let mut names = MachineNames::default();
    table.rows(|row| {
        let node = node(row)?;
        names.insert(&node.name).map_err(|message| row.error(message))?;
        trace.machines.push(node);
        Ok(())
    })?;
    Ok(trace)
}

pub(super) fn pods(table: &Table<'_>) -> Result<Trace, ReadError> {
    let mut trace = Trace::default();
    table.rows(|row| {
        trace.jobs.push(pod(row)?);
        Ok(())
    })?;
    Ok(trace)
}

fn node(row: &Row<'_>) -> Result<Machine, ReadError> {
    let (cpus, memory) = cpus_and_memory(row)?;
    let gpus: u64 = row.number("gpu", "a number of GPUs")?;
    if gpus > MAX_GPUS {
        return Err(row.error(format!("the machine has {gpus} GPUs; the limit is {MAX_GPUS}")));
    }
    let model = row.text("model").to_owned();
    let gpu = Model { name: model, memory: Bytes(WHOLE), compute_capability: None };
    let name = row.text("sn").to_owned();
    Ok(Machine { name, cpus, memory, gpus: vec![gpu; gpus as usize], labels: BTreeMap::new() })
}

fn pod(row: &Row<'_>) -> Result<Job, ReadError> {
    let (cpus, memory) = cpus_and_memory(row)?;
    let count: u32 = row.number("num_gpu", "a number of GPUs")?;
    let share = match count {
        0 => WHOLE,
        _ => row.number("gpu_milli", "a GPU share from 1 to 1000, where 1000 is a whole GPU")?,
    };
    if share == 0 || share > WHOLE {
        return Err(row.error(format!(
            "gpu_milli `{share}` must be from 1 to 1000; use num_gpu for several GPUs"
        )));
    }
    let sharing = share < WHOLE;
    let memory_of_gpu = sharing.then_some(Bytes(share));
    let gpus = GpuRequest { count, memory: memory_of_gpu, sharing, ..GpuRequest::default() };
    let models = row.text("gpu_spec");
    let label = (!models.is_empty()).then(|| (format!("{LABEL_PREFIX}{models}"), String::new()));
    let (submitted_at, run_time) = times(row)?;
    Ok(Job {
        submitted_at,
        // The trace has no users, so the QoS class is used as the user name.
        user: UserName::from(Some(row.text("qos")).filter(|it| !it.is_empty()).unwrap_or("pods")),
        run_times: run_time.into_iter().collect(),
        spec: JobSpec {
            name: row.text("name").to_owned(),
            request: Request { cpus, memory, gpus, ..Request::default() },
            labels: label.into_map(),
            ..JobSpec::default()
        },
        divides: false,
    })
}

fn cpus_and_memory(row: &Row<'_>) -> Result<(MilliCpus, Bytes), ReadError> {
    let cpus = row.number("cpu_milli", "a number of thousandths of a CPU")?;
    let memory = row.number("memory_mib", "a number of MiB")?;
    Ok((MilliCpus(cpus), Bytes::from_mib(memory)))
}

/// Returns a pod's submission time and run time. If the trace has no times for the pod, returns time 0 and `None`. Such a pod
/// cannot be replayed, but can be used in the GPU fragmentation benchmark, which needs no times.
fn times(row: &Row<'_>) -> Result<(Timestamp, Option<Millis>), ReadError> {
    if row.text("creation_time").is_empty() {
        return Ok((Timestamp(0), None));
    }
    let seconds = "a number of seconds";
    let created: u64 = row.number("creation_time", seconds)?;
    let deleted: u64 = row.number("deletion_time", seconds)?;
    let started = match row.text("scheduled_time") {
        "" => created,
        _ => row.number("scheduled_time", seconds)?,
    };
    if deleted < started {
        return Err(
            row.error(format!("deletion_time {deleted} is before the start time {started}"))
        );
    }
    Ok((Timestamp(created * 1000), Some(Millis::from_secs(deleted - started))))
}

impl Trace {
    /// Labels the machines so that pods run only on the GPU models that they allow. A pod requires a label named after its list
    /// of allowed models (`gpu_spec`). Each machine gets the label of every list that contains its model.
    pub(in crate::replay) fn label_models(&mut self) {
        let labels = self.jobs.iter().flat_map(|job| job.spec.labels.keys());
        let lists = labels.filter_map(|label| label.strip_prefix(LABEL_PREFIX)).into_set();
        for machine in &mut self.machines {
            let Some(model) = machine.gpus.first().map(|gpu| gpu.name.as_str()) else { continue };
            let matching = lists.iter().filter(|list| list.split('|').any(|name| name == model));
            machine
                .labels
                .extend(matching.map(|list| (format!("{LABEL_PREFIX}{list}"), String::new())));
        }
    }
}
