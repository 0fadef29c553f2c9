//! A spec as a job file says it: what is shown can be submitted again.

use serde_json::{Map, Value, json};

use crate::model::{
    Array, Backend, Container, Dependency, GpuRequest, JobSpec, Layout, LostAfter, Millis,
    RetryCause, Timestamp,
};

/// All of `spec` but the files that it brought, which are no longer where it was submitted.
pub fn to_job_file(spec: &JobSpec) -> Value {
    let checkpoint = spec.checkpoint.as_deref();
    let said = json!({
        "name": spec.name,
        "queue": spec.queue,
        "priority": spec.priority,
        "nodes": match spec.layout {
            Layout::Single => json!(1),
            Layout::Nodes(nodes) => json!(nodes),
            Layout::Anywhere => json!("any"),
        },
        "resources": resources(spec),
        "execution": {
            "backend": match spec.backend {
                Backend::Native => "NATIVE",
                Backend::Docker => "DOCKER",
                Backend::Distributed => "DISTRIBUTED",
            },
            "entrypoint": spec.command,
            "args": [],
            "env": spec.env,
            "working_dir": spec.working_dir,
        },
        "distribution": distribution(spec),
        "runtime": runtime(spec.container.as_deref()),
        "checkpoint": {
            "enabled": checkpoint.is_some(),
            "interval_seconds": checkpoint.map_or(Some(300), |it| whole_seconds(it.interval)),
            "interval": checkpoint
                .filter(|it| whole_seconds(it.interval).is_none())
                .map(|it| length(it.interval)),
            "checkpoint_dir": checkpoint.and_then(|it| it.dir.as_ref()),
            "signal": checkpoint
                .and_then(|it| it.notice)
                .map(|notice| format!("{}@{}", notice.signal, length(notice.before))),
        },
        "labels": spec.labels,
        "time_limit": spec.time_limit.map(length),
        "retry": {
            "max": spec.retry.max,
            "on": (!spec.retry.on.is_empty())
                .then(|| spec.retry.on.iter().map(|cause| cause_word(*cause)).collect::<Vec<_>>()),
            "gpu_memory_factor": spec.retry.vram_percent.map(|percent| f64::from(percent) / 100.0),
        },
        "stop": { "signal": spec.stop.signal.to_string(), "grace": length(spec.stop.grace) },
        "array": spec.array.as_deref().map(array),
        "depends_on": spec.dependencies.iter().map(dependency).collect::<Vec<_>>(),
        "begin": spec.begin.map(moment),
        "hold": spec.held,
        "preemptible": spec.preemptible,
        "lost_after": spec.lost_after.map(|it| match it {
            LostAfter::After(time) => length(time),
            LostAfter::Keep => String::from("keep"),
        }),
    });
    said_only(said)
}

fn resources(spec: &JobSpec) -> Value {
    let GpuRequest { count, memory, sharing, model, min_compute_capability, topology_aware } =
        &spec.request.gpus;
    let nodes = if let Layout::Nodes(nodes) = spec.layout { nodes } else { 1 };
    let gpus = count.saturating_mul(nodes);
    let cpus = spec.request.cpus.0;
    json!({
        "gpus": gpus,
        "gpu": model.as_ref().map(|model| format!("{model}:{gpus}")),
        "gpu_memory_bytes": memory.unwrap_or_default(),
        "gpu_sharing": sharing,
        "cpus": if cpus.is_multiple_of(1000) { json!(cpus / 1000) } else { json!(cpus as f64 / 1000.0) },
        "memory_bytes": spec.request.memory,
        "topology_aware": topology_aware,
        "min_compute_capability": min_compute_capability.map(|it| it.to_string()),
    })
}

fn runtime(said: Option<&Container>) -> Value {
    let mut runtime = json!({
        "container_image": said.map(|it| &it.image),
        "volumes": said.map(|it| it.volumes.clone()).unwrap_or_default(),
    });
    if let Some(it) = said.filter(|it| it.is_tuned()) {
        runtime["pull"] = it.pull.as_str().into();
        runtime["ulimits"] = json!(it.ulimits);
        runtime["shm_size"] = json!(it.shm_size);
    }
    runtime
}

/// The original's default, one process, would be wrong of a command that runs on several nodes.
fn distribution(spec: &JobSpec) -> Value {
    let Some(it) = spec.distribution.as_deref() else {
        return match spec.nodes() {
            1 => json!({ "mode": "single", "world_size": 1 }),
            _ => Value::Null,
        };
    };
    json!({
        "mode": it.mode,
        "world_size": it.world_size,
        "master_addr": it.master_addr,
        "master_port": it.master_port,
        "launcher": it.launcher.as_str(),
        "stall_after": it.stall_after.map(length),
    })
}

fn array(array: &Array) -> String {
    match array.max_running {
        Some(most) => format!("{}%{most}", array.indices),
        None => array.indices.to_string(),
    }
}

fn dependency(it: &Dependency) -> String {
    format!("{}:{}", it.kind.as_str(), it.job)
}

fn cause_word(cause: RetryCause) -> String {
    let word = match cause {
        RetryCause::Failure => "failure",
        RetryCause::ExitCode(code) => return format!("exit:{code}"),
        RetryCause::Signal => "signal",
        RetryCause::OutOfMemory => "oom",
        RetryCause::Timeout => "timeout",
        RetryCause::StartFailed => "start-failed",
        RetryCause::OutOfMemoryHost => "host-oom",
        RetryCause::OutOfMemoryGpu => "vram-oom",
        RetryCause::VramLimit => "vram-limit",
    };
    word.to_owned()
}

fn whole_seconds(time: Millis) -> Option<u64> {
    time.0.is_multiple_of(1000).then_some(time.0 / 1000)
}

/// Exact, and with its unit.
fn length(time: Millis) -> String {
    match time.0 % 1000 {
        0 => format!("{}s", time.0 / 1000),
        _ => format!("{}ms", time.0),
    }
}

fn moment(at: Timestamp) -> String {
    let instant = i64::try_from(at.0).ok().map(jiff::Timestamp::from_millisecond);
    instant.and_then(Result::ok).unwrap_or(jiff::Timestamp::MAX).to_string()
}

/// What was left open is left out at the top; in the original's tables it stays, as nothing.
fn said_only(mut said: Value) -> Value {
    let top: &mut Map<String, Value> = said.as_object_mut().expect("it is made as a table");
    top.retain(|_, value| !value.is_null());
    said
}
