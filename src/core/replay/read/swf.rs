//! Parses the Standard Workload Format (<https://www.cs.huji.ac.il/labs/parallel/workload/swf.html>): 18 numbers per job, with -1
//! for unknown values and `;` for comments.
//!
//! Processors become CPUs. Unless another file describes the machines, one machine has all processors (`; MaxProcs:`), as is
//! usual for these traces.

use std::collections::BTreeMap;

use crate::{
    model::{
        Bytes, GpuRequest, JobSpec, MilliCpus, Millis, QueueName, Request, Timestamp, UserName,
    },
    replay::{
        read::ReadError,
        trace::{Job, Machine, Trace},
    },
};

pub(super) const FIELDS: usize = 18;
/// Upper bound of an SWF field. It excludes NaN, infinity and values that would overflow as milliseconds.
const MAX_VALUE: f64 = 1e15;

pub(super) fn read(text: &str) -> Result<Trace, ReadError> {
    let (mut trace, mut processors, mut start) = (Trace::default(), None, 0);
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if let Some(comment) = line.strip_prefix(';') {
            processors = header_value(comment, "MaxProcs").or(processors);
            start = header_value(comment, "UnixStartTime").unwrap_or(start);
        } else if !line.is_empty() {
            trace.jobs.extend(job(number, line, start)?);
        }
    }
    let largest = trace.jobs.iter().map(|job| job.spec.request.cpus.0 / 1000).max();
    if let Some(processors) = processors.or(largest).filter(|count| *count > 0) {
        trace.machines.push(Machine {
            name: String::from("all"),
            cpus: MilliCpus::from_cores(processors),
            memory: Bytes::from_gib(1 << 30),
            gpus: Vec::new(),
            labels: BTreeMap::new(),
        });
    }
    trace.sort();
    Ok(trace)
}

/// Returns the value of the header field `name` from a comment such as `MaxProcs: 128`.
fn header_value(comment: &str, name: &str) -> Option<u64> {
    let (key, value) = comment.split_once(':')?;
    value.split_whitespace().next()?.parse().ok().filter(|_| key.trim() == name)
}

/// Parses one job line. Returns `None` for a job that never ran.
fn job(line: u64, text: &str, start: u64) -> Result<Option<Job>, ReadError> {
    let words: Vec<&str> = text.split_whitespace().collect();
    if words.len() != FIELDS {
        let message = format!(
            "found {} fields; expected {FIELDS} on each SWF line, with -1 for unknown values",
            words.len()
        );
        return Err(ReadError::new(line, message));
    }
    // Some archives write whole numbers with a fraction.
    let field = |index: usize, name: &str| {
        let error = || {
            let word = words[index - 1];
            ReadError::new(line, format!("field {index} ({name}) `{word}` is not a number"))
        };
        let number: f64 = words[index - 1]
            .parse()
            .ok()
            .filter(|it: &f64| it.abs() < MAX_VALUE)
            .ok_or_else(error)?;
        Ok((number >= 0.0).then_some(number))
    };
    let submitted = field(2, "submit time")?.unwrap_or(0.0);
    let run_time = field(4, "run time")?;
    let allocated = field(5, "allocated processors")?.filter(|count| *count > 0.0);
    let processors = allocated.or(field(8, "requested processors")?).filter(|count| *count > 0.0);
    let limit = field(9, "requested time")?.filter(|limit| *limit > 0.0);
    let user = field(12, "user")?.map_or_else(|| String::from("unknown"), |it| format!("u{it}"));
    let queue = field(15, "queue")?.map(|it| QueueName::from(format!("q{it}").as_str()));
    let (Some(run_time), Some(processors)) = (run_time, processors) else { return Ok(None) };
    let millis = |seconds: f64| Millis((seconds * 1000.0).round() as u64);
    Ok(Some(Job {
        submitted_at: Timestamp(start * 1000) + millis(submitted),
        user: UserName::from(user.as_str()),
        run_times: vec![millis(run_time)],
        spec: JobSpec {
            name: words[0].to_owned(),
            queue: queue.unwrap_or_default(),
            request: Request {
                cpus: MilliCpus::from_cores(processors as u64),
                memory: Bytes(0),
                gpus: GpuRequest::default(),
                ..Request::default()
            },
            time_limit: limit.map(millis),
            ..JobSpec::default()
        },
        divides: true,
    }))
}
