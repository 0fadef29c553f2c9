//! The DRIGS trace format, written by `drigs usage --export`: one JSON object per machine or job on each line, with the field
//! names of a job file.
//!
//! ```json
//! {"machine":"gpu-1","cpus":64,"memory":"256G","gpus":[{"model":"A100","memory":"80G","count":8}]}
//! {"submitted_at":"2026-01-31T12:00:00Z","run_time":"90m","user":"ada","gpus":2,"cpus":8,"memory":"32G"}
//! ```

use std::{collections::BTreeMap, fmt::Display, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{
    model::{
        Array, Bytes, ComputeCapability, GpuRequest, IndexSet, JobSpec, Layout, MilliCpus, Millis,
        QueueName, Request, Timestamp, UserName, text::whole_number,
    },
    replay::{
        read::{MAX_GPUS, MachineNames, ReadError},
        trace::{Job, Machine, Model, Trace},
    },
};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MachineLine {
    machine: String,
    cpus: Cores,
    memory: Size,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    gpus: Vec<GpuLine>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct GpuLine {
    model: String,
    memory: Size,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    compute_capability: Option<ComputeCapability>,
    /// Number of GPUs of this model.
    #[serde(default = "one", skip_serializing_if = "is_one", deserialize_with = "count")]
    count: u32,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct JobLine {
    submitted_at: Option<Time>,
    /// The run time of each of the job's tasks. The list repeats if there are more tasks than entries.
    run_time: OneOrMore<Duration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<UserName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    queue: Option<QueueName>,
    #[serde(skip_serializing_if = "is_zero", deserialize_with = "count")]
    priority: u32,
    /// CPUs per node. `memory` is also per node.
    cpus: Option<Cores>,
    #[serde(skip_serializing_if = "Option::is_none")]
    memory: Option<Size>,
    /// Total GPUs across all nodes.
    #[serde(skip_serializing_if = "is_zero", deserialize_with = "count")]
    gpus: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    gpu_memory: Option<Size>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gpu_model: Option<String>,
    #[serde(skip_serializing_if = "is_zero")]
    gpu_sharing: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_compute_capability: Option<ComputeCapability>,
    #[serde(skip_serializing_if = "is_zero")]
    topology_aware: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    nodes: Option<Nodes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    time_limit: Option<Duration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    array: Option<Tasks>,
    #[serde(skip_serializing_if = "is_zero")]
    preemptible: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
}

pub(super) fn is_blank_or_comment(line: &str) -> bool {
    let line = line.trim_start();
    line.is_empty() || line.starts_with('#') || line.starts_with("//")
}

pub(super) fn read(text: &str) -> Result<Trace, ReadError> {
    let mut trace = Trace::default();
    let mut names = MachineNames::default();
    for (number, line) in (1..).zip(text.lines()) {
        if is_blank_or_comment(line) {
            continue;
        }
        let to_error = |error: serde_json::Error| {
            let text = error.to_string();
            // Each line is parsed separately, so the parser's line number is always 1.
            let message = text.rsplit_once(" at line 1 ").map_or(text.as_str(), |(start, _)| start);
            let column = error.column();
            ReadError::new(
                number,
                match error.is_data() {
                    true => message.to_owned(),
                    false => format!(
                        "invalid JSON at column {column}: {message}; each line must be one JSON object"
                    ),
                },
            )
        };
        // Both line types reject unknown fields, so determine the type before parsing.
        let fields: BTreeMap<String, serde::de::IgnoredAny> =
            serde_json::from_str(line).map_err(to_error)?;
        if fields.contains_key("machine") {
            let machine: MachineLine = serde_json::from_str(line).map_err(to_error)?;
            names.insert(&machine.machine).map_err(|message| ReadError::new(number, message))?;
            let gpus: u64 = machine.gpus.iter().map(|gpu| u64::from(gpu.count)).sum();
            if gpus > MAX_GPUS {
                let message = format!("the machine has {gpus} GPUs; the limit is {MAX_GPUS}");
                return Err(ReadError::new(number, message));
            }
            trace.machines.push(machine.into());
        } else {
            let job: JobLine = serde_json::from_str(line).map_err(to_error)?;
            trace.jobs.push(job.into_job().map_err(|message| ReadError::new(number, message))?);
        }
    }
    trace.sort();
    Ok(trace)
}

impl Machine {
    /// Formats the machine as a trace line, without a newline.
    pub fn line(&self) -> String {
        let mut gpus: Vec<GpuLine> = Vec::new();
        for gpu in &self.gpus {
            let line = GpuLine {
                model: gpu.name.clone(),
                memory: Size(gpu.memory),
                compute_capability: gpu.compute_capability,
                count: 1,
            };
            match gpus.last_mut().filter(|last| GpuLine { count: 1, ..(*last).clone() } == line) {
                Some(last) => last.count += 1,
                None => gpus.push(line),
            }
        }
        to_json(&MachineLine {
            machine: self.name.clone(),
            cpus: Cores(self.cpus),
            memory: Size(self.memory),
            gpus,
            labels: self.labels.clone(),
        })
    }
}

impl Job {
    /// Formats the job as a trace line, without a newline. The job's command is omitted for privacy.
    pub fn line(&self) -> String {
        let JobSpec { request, layout, .. } = &self.spec;
        to_json(&JobLine {
            submitted_at: Some(Time(self.submitted_at)),
            run_time: OneOrMore(self.run_times.iter().copied().map(Duration).collect()),
            name: Some(self.spec.name.clone()),
            user: Some(self.user.clone()),
            queue: Some(self.spec.queue.clone()).filter(|queue| *queue != QueueName::default()),
            priority: self.spec.priority,
            cpus: Some(Cores(request.cpus)),
            memory: Some(Size(request.memory)).filter(|it| it.0 > Bytes(0)),
            gpus: self.gpus() as u32,
            gpu_memory: request.gpus.memory.map(Size),
            gpu_model: request.gpus.model.clone(),
            gpu_sharing: request.gpus.sharing,
            min_compute_capability: request.gpus.min_compute_capability,
            topology_aware: request.gpus.topology_aware,
            nodes: Some(Nodes(*layout)).filter(|_| *layout != Layout::Single),
            time_limit: self.spec.time_limit.map(Duration),
            array: self.spec.array.as_deref().cloned().map(Tasks),
            preemptible: self.spec.preemptible,
            labels: self.spec.labels.clone(),
        })
    }
}

fn to_json(line: &impl Serialize) -> String {
    serde_json::to_string(line).expect("a trace line serializes to JSON")
}

impl JobLine {
    fn into_job(self) -> Result<Job, String> {
        let at = self
            .submitted_at
            .ok_or("`submitted_at` is missing; expected the submission time in RFC 3339 format")?;
        if self.run_time.0.is_empty() {
            return Err(String::from("`run_time` is missing; expected a duration such as \"90m\""));
        }
        let layout = self.nodes.map_or(Layout::Single, |nodes| nodes.0);
        let nodes = if let Layout::Nodes(nodes) = layout { nodes } else { 1 };
        if !self.gpus.is_multiple_of(nodes) {
            return Err(format!(
                "{} GPUs cannot be split evenly over {nodes} nodes; `gpus` is the total for the job",
                self.gpus
            ));
        }
        let default = JobSpec::default();
        Ok(Job {
            submitted_at: at.0,
            user: self.user.unwrap_or_else(|| UserName::from("somebody")),
            run_times: self.run_time.0.into_iter().map(|length| length.0).collect(),
            spec: JobSpec {
                name: self.name.unwrap_or(default.name),
                queue: self.queue.unwrap_or_default(),
                priority: self.priority,
                request: Request {
                    cpus: self.cpus.map_or(default.request.cpus, |it| it.0),
                    memory: self.memory.map_or(Bytes(0), |it| it.0),
                    gpus: GpuRequest {
                        count: self.gpus / nodes,
                        memory: self.gpu_memory.map(|it| it.0),
                        sharing: self.gpu_sharing,
                        model: self.gpu_model,
                        min_compute_capability: self.min_compute_capability,
                        topology_aware: self.topology_aware,
                        ..GpuRequest::default()
                    },
                    ..Request::default()
                },
                layout,
                time_limit: self.time_limit.map(|limit| limit.0),
                array: self.array.map(|array| Box::new(array.0)),
                labels: self.labels,
                preemptible: self.preemptible,
                ..JobSpec::default()
            },
            divides: false,
        })
    }
}

impl From<MachineLine> for Machine {
    fn from(line: MachineLine) -> Machine {
        let model = |gpu: &GpuLine| Model {
            name: gpu.model.clone(),
            memory: gpu.memory.0,
            compute_capability: gpu.compute_capability,
        };
        let gpus = line.gpus.iter().flat_map(|gpu| vec![model(gpu); gpu.count as usize]);
        Machine {
            gpus: gpus.collect(),
            name: line.machine,
            cpus: line.cpus.0,
            memory: line.memory.0,
            labels: line.labels,
        }
    }
}

fn one() -> u32 {
    1
}

fn is_one(count: &u32) -> bool {
    *count == 1
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// A memory size, written as `"80G"` or as a number of bytes.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Size(Bytes);
/// A number of cores.
#[derive(Clone, Copy, Debug)]
struct Cores(MilliCpus);
/// A duration such as `"90m"`. The unit is required, because a bare number could mean minutes or seconds.
#[derive(Clone, Copy, Debug)]
struct Duration(Millis);
/// A timestamp in RFC 3339 format.
#[derive(Clone, Copy, Debug)]
struct Time(Timestamp);
/// A job's number of nodes, or `"any"` to let the scheduler choose.
#[derive(Clone, Copy, Debug)]
struct Nodes(Layout);
/// A job array's indices and running limit, such as `"0-99%4"`.
#[derive(Clone, Debug)]
struct Tasks(Array);
#[derive(Clone, Debug)]
struct OneOrMore<T>(Vec<T>);

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "a value in the trace must be a number or a string, not null, a boolean, a list or an object"
)]
enum Scalar {
    Number(f64),
    Text(String),
}

fn parse<'de, D: Deserializer<'de>, T, E: Display>(
    from: D,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, D::Error> {
    let text = match Scalar::deserialize(from)? {
        Scalar::Number(number) => number.to_string(),
        Scalar::Text(text) => text,
    };
    parse(text.trim()).map_err(D::Error::custom)
}

fn count<'de, D: Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
    parse(from, |text| {
        whole_number(text).ok_or_else(|| format!("`{text}` is not a whole number of 0 or more"))
    })
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse(from, |text| Bytes::parse(text, Bytes(1)).map(Size))
    }
}

impl Serialize for Size {
    /// Writes a memory size as text such as `"80G"`, or as a number of bytes if the text would round it.
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let text = self.0.to_string();
        match Bytes::parse(&text, Bytes(1)) {
            Ok(bytes) if bytes == self.0 => to.serialize_str(&text),
            _ => to.serialize_u64(self.0.0),
        }
    }
}

impl<'de> Deserialize<'de> for Cores {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse(from, |text| match text.parse::<f64>() {
            Ok(cores) if (0.0..1e9).contains(&cores) => {
                Ok(Cores(MilliCpus((cores * 1000.0).round() as u64)))
            }
            _ => Err(format!("`{text}` is not a number of CPUs (such as 4 or 0.5)")),
        })
    }
}

impl Serialize for Cores {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.0.0 % 1000 {
            0 => to.serialize_u64(self.0.0 / 1000),
            _ => to.serialize_f64(self.0.0 as f64 / 1000.0),
        }
    }
}

impl<'de> Deserialize<'de> for Duration {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse(from, |text| match text.parse::<f64>() {
            Ok(_) => Err(format!("the duration `{text}` needs a unit, such as \"{text}s\"")),
            Err(_) => {
                Millis::parse(text, Millis(0)).map(Duration).map_err(|error| error.to_string())
            }
        })
    }
}

impl Serialize for Duration {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.0.0 % 1000 {
            0 => to.collect_str(&format_args!("{}s", self.0.0 / 1000)),
            _ => to.collect_str(&format_args!("{}ms", self.0.0)),
        }
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse(from, |text| {
            let known = jiff::Timestamp::from_str(text).ok();
            let millis = known.and_then(|at| u64::try_from(at.as_millisecond()).ok());
            let to_error = || format!("`{text}` is not a time (such as \"2026-01-31T12:00:00Z\")");
            millis.map(|millis| Time(Timestamp(millis))).ok_or_else(to_error)
        })
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let at =
            i64::try_from(self.0.0).ok().and_then(|it| jiff::Timestamp::from_millisecond(it).ok());
        let at = at.ok_or_else(|| serde::ser::Error::custom("the timestamp is out of range"))?;
        to.collect_str(&at)
    }
}

impl<'de> Deserialize<'de> for Nodes {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse(from, |text| match (text, text.parse()) {
            ("any", _) => Ok(Nodes(Layout::Anywhere)),
            (_, Ok(1)) => Ok(Nodes(Layout::Single)),
            (_, Ok(nodes)) if nodes > 1 => Ok(Nodes(Layout::Nodes(nodes))),
            _ => Err(format!("`{text}` is not a node count (such as 2) or \"any\"")),
        })
    }
}

impl Serialize for Nodes {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Layout::Single => to.serialize_u32(1),
            Layout::Nodes(nodes) => to.serialize_u32(nodes),
            Layout::Anywhere => to.serialize_str("any"),
        }
    }
}

impl<'de> Deserialize<'de> for Tasks {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse(from, |text| {
            let (indices, max) = text.split_once('%').map_or((text, None), |(a, b)| (a, Some(b)));
            let max = max.map(str::parse).transpose();
            if IndexSet::count_stepped(indices) > IndexSet::MAX_STEPPED_IN_ARRAY {
                return Err(format!("`{text}` has too many separate ranges; use fewer steps"));
            }
            let array = match (indices.parse::<IndexSet>(), max) {
                (Ok(indices), Ok(max_running)) if !indices.is_empty() => {
                    Array { indices, max_running }
                }
                _ => return Err(format!("`{text}` is not an array of tasks (such as \"0-99%4\")")),
            };
            Ok(Tasks(array))
        })
    }
}

impl Serialize for Tasks {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.0.max_running {
            Some(max) => to.collect_str(&format_args!("{}%{max}", self.0.indices)),
            None => to.collect_str(&self.0.indices),
        }
    }
}

impl<T> Default for OneOrMore<T> {
    fn default() -> Self {
        OneOrMore(Vec::new())
    }
}

impl<'de> Deserialize<'de> for OneOrMore<Duration> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        // An untagged enum would hide the specific parse error.
        struct Items;
        impl<'de> serde::de::Visitor<'de> for Items {
            type Value = OneOrMore<Duration>;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a duration (such as \"90m\") or a list of durations")
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Self::Value, E> {
                let text = serde::de::value::StrDeserializer::new(text);
                Duration::deserialize(text).map(|it| OneOrMore(vec![it]))
            }

            fn visit_seq<A: serde::de::SeqAccess<'de>>(
                self,
                mut from: A,
            ) -> Result<Self::Value, A::Error> {
                let mut items = Vec::new();
                while let Some(item) = from.next_element()? {
                    items.push(item);
                }
                Ok(OneOrMore(items))
            }
        }
        from.deserialize_any(Items)
    }
}

impl<T: Serialize> Serialize for OneOrMore<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match &self.0[..] {
            [one] => one.serialize(to),
            more => more.serialize(to),
        }
    }
}
