//! Formats values for job files, without loss: the parsers in [`value`](super::value) read them back.

use serde_json::{Value, json};

use drigs_core::model::{
    Array, Backend, Checkpoint, JobSpec, Layout, LostAfter, MilliCpus, Millis, Notice, Retry,
    RetryCause, Timestamp,
};

pub fn duration(Millis(millis): Millis) -> String {
    if millis.is_multiple_of(1000) { format!("{}s", millis / 1000) } else { format!("{millis}ms") }
}

pub fn timestamp(at: Timestamp) -> String {
    let instant = i64::try_from(at.0).ok().map(jiff::Timestamp::from_millisecond);
    instant.and_then(Result::ok).unwrap_or(jiff::Timestamp::MAX).to_string()
}

pub fn cpus(MilliCpus(milli): MilliCpus) -> Value {
    if milli.is_multiple_of(1000) { json!(milli / 1000) } else { json!(milli as f64 / 1000.0) }
}

pub fn nodes(spec: &JobSpec) -> Value {
    if spec.layout == Layout::Anywhere { json!("any") } else { json!(spec.nodes()) }
}

pub fn backend(backend: Backend) -> &'static str {
    match backend {
        Backend::Native => "NATIVE",
        Backend::Docker => "DOCKER",
        Backend::Distributed => "DISTRIBUTED",
    }
}

pub fn array(Array { indices, max_running }: &Array) -> String {
    max_running.map_or_else(|| indices.to_string(), |max| format!("{indices}%{max}"))
}

pub fn retry_causes(retry: &Retry) -> Value {
    let name = |cause: &RetryCause| match cause {
        RetryCause::Failure => json!("failure"),
        RetryCause::ExitCode(code) => json!(format!("exit:{code}")),
        RetryCause::Signal => json!("signal"),
        RetryCause::OutOfMemory => json!("oom"),
        RetryCause::Timeout => json!("timeout"),
        RetryCause::StartFailed => json!("start-failed"),
        RetryCause::OutOfMemoryHost => json!("host-oom"),
        RetryCause::OutOfMemoryGpu => json!("vram-oom"),
        RetryCause::VramLimit => json!("vram-limit"),
    };
    if retry.on.is_empty() { Value::Null } else { retry.on.iter().map(name).collect() }
}

pub fn lost_after(limit: LostAfter) -> String {
    match limit {
        LostAfter::After(time) => duration(time),
        LostAfter::Keep => String::from("keep"),
    }
}

pub fn checkpoint_signal(Notice { signal, before }: Notice) -> String {
    format!("{signal}@{}", duration(before))
}

/// Returns the checkpoint interval for a job file. Whole seconds give `Ok` with the number, which DRIGS 0.1 expects. Any other
/// interval gives `Err` with text to write instead, such as `1500ms`.
pub fn checkpoint_seconds(spec: &JobSpec) -> Result<u64, String> {
    let interval = spec.checkpoint.as_deref().unwrap_or(&Checkpoint::default()).interval;
    if interval.0.is_multiple_of(1000) { Ok(interval.0 / 1000) } else { Err(duration(interval)) }
}
