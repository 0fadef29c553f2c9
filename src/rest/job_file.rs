//! What a job file may say, for the description of the interface. [`spec`](crate::spec) reads it.
#![expect(dead_code, reason = "these are only described")]

use std::collections::BTreeMap;

use serde::Deserialize;
use utoipa::ToSchema;

/// What a job file says. Sizes are numbers of bytes or text with a unit (`16GB`, 1024-based), lengths of time text with a unit (`90s`, `4h`).
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "train", "resources": {"gpus": 1}, "execution": {"entrypoint": "python3 train.py"}}))]
pub struct JobFile {
    name: Option<String>,
    queue: Option<String>,
    /// Higher goes first.
    #[schema(minimum = 0, maximum = 1_000_000)]
    priority: Option<u32>,
    resources: Option<Resources>,
    execution: Execution,
    distribution: Option<Distribution>,
    runtime: Option<Runtime>,
    checkpoint: Option<Checkpoint>,
    /// Machines, all at once; `any` for GPUs wherever they are.
    nodes: Option<Nodes>,
    gpus_per_node: Option<u32>,
    /// `MODEL:VRAM:COUNT`, any of them left out: `a100:80GB:2`.
    gpu: Option<String>,
    /// Others may use the same GPU, beside `gpu_memory` of it.
    gpu_sharing: Option<bool>,
    /// Only workers that carry all of these.
    labels: Option<BTreeMap<String, String>>,
    time_limit: Option<String>,
    retry: Option<Retry>,
    stop: Option<Stop>,
    /// `0-99%4`: a hundred tasks, four at a time.
    array: Option<String>,
    /// `afterok:12`, `afterany:13`, `afternotok:14`.
    depends_on: Option<Vec<String>>,
    /// `now+1h`, or a time as RFC 3339 has it.
    begin: Option<String>,
    /// Waits until it is released.
    hold: Option<bool>,
    /// It may be stopped to make room for others, and goes on later.
    preemptible: Option<bool>,
    /// Only with `drigs submit`, which packs them.
    files: Option<Vec<String>>,
    /// `stop` or `keep`: short for a `lost_after`.
    on_disconnect: Option<String>,
    /// For how long it runs on while its worker hears from no controller; or `keep`.
    lost_after: Option<String>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum Nodes {
    Count(u32),
    Any(String),
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Resources {
    /// In all, over all nodes.
    gpus: Option<u32>,
    gpu: Option<String>,
    gpus_per_node: Option<u32>,
    gpu_memory: Option<String>,
    gpu_memory_bytes: Option<u64>,
    gpu_sharing: Option<bool>,
    /// Cores, of each node.
    cpus: Option<f64>,
    memory: Option<String>,
    memory_bytes: Option<u64>,
    /// Asks for well-connected GPUs.
    topology_aware: Option<bool>,
    /// `8.0`
    min_compute_capability: Option<String>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Execution {
    /// NATIVE, DOCKER or DISTRIBUTED.
    backend: Option<String>,
    /// The program with its arguments: a list, which runs as it is, or a string. A string with shell syntax (`&&`, `|`, `>`, `$NAME`, several
    /// lines) runs in a shell that stops at the first failure.
    entrypoint: Entrypoint,
    args: Option<Vec<String>>,
    env: Option<BTreeMap<String, String>>,
    /// From `/` on.
    working_dir: Option<String>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum Entrypoint {
    Words(Vec<String>),
    Line(String),
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Distribution {
    /// `single` or `ddp`.
    mode: Option<String>,
    world_size: Option<u32>,
    master_addr: Option<String>,
    master_port: Option<u16>,
    /// `drigs` or `torchrun`.
    launcher: Option<String>,
    /// It is ended once no rank has printed anything for so long.
    stall_after: Option<String>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Runtime {
    /// An image.
    container: Option<String>,
    container_image: Option<String>,
    /// The host's path, and the one in the container.
    volumes: Option<BTreeMap<String, String>>,
    /// When the image is fetched: `missing`, `always` or `never`.
    pull: Option<String>,
    /// What `/dev/shm` may hold.
    shm_size: Option<String>,
    /// By Docker's names: `{"memlock": -1}`.
    ulimits: Option<BTreeMap<String, i64>>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Checkpoint {
    enabled: Option<bool>,
    interval: Option<String>,
    interval_seconds: Option<u32>,
    checkpoint_dir: Option<String>,
    /// `USR1@1m`: asks for a checkpoint so long before the job has to end.
    signal: Option<String>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Retry {
    #[schema(minimum = 0, maximum = 100)]
    max: Option<u32>,
    /// `failure`, `signal`, `oom`, `host-oom`, `vram-oom`, `vram-limit`, `timeout`, `start-failed`, `exit:75`; after every failure unless said.
    on: Option<Vec<String>>,
    /// So much more VRAM is asked for after there was too little.
    gpu_memory_factor: Option<f64>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Stop {
    /// A name or a number; TERM unless said.
    signal: Option<String>,
    /// From the signal to SIGKILL.
    grace: Option<String>,
}

#[cfg(test)]
mod tests {
    use utoipa::PartialSchema;

    use super::*;
    use crate::spec;

    fn keys<T: PartialSchema>(table: &str) -> Vec<String> {
        let schema = serde_json::to_value(T::schema()).expect("it is JSON");
        let properties = schema["properties"].as_object().expect("it is a table");
        let prefix = if table.is_empty() { String::new() } else { format!("{table}.") };
        properties.keys().map(|key| format!("{prefix}{key}")).collect()
    }

    #[test]
    fn every_key_of_a_job_file_is_described() {
        let tables = [
            keys::<JobFile>(""),
            keys::<Resources>("resources"),
            keys::<Execution>("execution"),
            keys::<Distribution>("distribution"),
            keys::<Runtime>("runtime"),
            keys::<Checkpoint>("checkpoint"),
            keys::<Retry>("retry"),
            keys::<Stop>("stop"),
        ];
        let (mut described, mut known) = (tables.concat(), spec::known_keys());
        described.sort();
        known.sort();
        assert_eq!(described, known);
    }
}
