//! Encodes jobs, tasks and other records as JSON for the `body` column of their database tables. The state is loaded from that
//! column.
//!
//! From [feature level](drigs_core::level) 2, a job's JSON omits fields with default values, which speeds up loading a million
//! queued jobs. Controllers at level 1 require every field.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use drigs_core::level::COMPACT_JOBS;
use drigs_core::model::{
    BlobRef, Blockers, DependencyKind, Destination, FirstFailure, GpuFaults, Hold, IndexSet, Job,
    JobId, JobSpec, Millis, Notification, Notified, OutputState, PastUsage, Queue, Refusals,
    Secret, Sleep, Task, Timestamp, Token, UserName, Worker, is_default,
};
use drigs_core::state::KeyUse;

/// A value that is stored as the JSON body of a database row.
pub(super) trait Body: Serialize + DeserializeOwned {
    /// Encodes the value as JSON that every controller at the given [feature level](drigs_core::level) can read.
    fn write(&self, _level: u32) -> String {
        serde_json::to_string(self).expect("rows serialize to JSON")
    }

    /// Decodes the JSON of a database row, whether it was written in the current format or an older one.
    fn read(body: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(body)
    }

    /// Saves memory while millions of records are loaded: if a string of this record, such as the user name, equals the one in the
    /// previously loaded record, both then point to a single copy.
    fn share(&mut self, _before: &Self) {}
}

impl Body for Job {
    fn write(&self, level: u32) -> String {
        if level < COMPACT_JOBS {
            return serde_json::to_string(self).expect("rows serialize to JSON");
        }
        let mut body = Vec::with_capacity(512);
        ShortJob::serialize(self, &mut serde_json::Serializer::new(&mut body))
            .expect("rows serialize to JSON");
        String::from_utf8(body).expect("JSON is valid UTF-8")
    }

    fn read(body: &str) -> Result<Self, serde_json::Error> {
        let mut reader = serde_json::Deserializer::from_str(body);
        let job = ShortJob::deserialize(&mut reader)?;
        reader.end()?;
        Ok(job)
    }

    fn share(&mut self, before: &Self) {
        self.share_names(before);
    }
}

impl Body for Task {}
impl Body for Worker {}
impl Body for Queue {}
impl Body for Token {}
impl Body for BlobRef {}
impl Body for Secret {}
impl Body for drigs_core::model::DatasetRecord {}
impl Body for drigs_core::model::MachineRecord {}
impl Body for Destination {}
impl Body for Notification {}
impl Body for Timestamp {}
impl Body for PastUsage {}

impl Body for KeyUse {
    /// Decodes an idempotency key record, trying a specialized parser first. Startup loads one record for each submission of the
    /// last day, and the general JSON parser is five times slower.
    fn read(body: &str) -> Result<Self, serde_json::Error> {
        parse_key_fast(body).map_or_else(|| serde_json::from_str(body), Ok)
    }
}

/// Parses the JSON of an idempotency key record without a general parser. Returns `None` unless the field order and spacing are
/// exactly as DRIGS writes them.
fn parse_key_fast(body: &str) -> Option<KeyUse> {
    let (job, rest) = body.strip_prefix(r#"{"job":"#)?.split_once(',')?;
    let (at, rest) = rest.strip_prefix(r#""at":"#)?.split_once(',')?;
    let digest = rest.strip_prefix(r#""digest":""#)?.strip_suffix(r#""}"#)?;
    Some(KeyUse {
        job: JobId(job.parse().ok()?),
        at: Timestamp(at.parse().ok()?),
        digest: digest.try_into().ok()?,
    })
}

/// JSON encoding of a job that omits fields with default values. The defaults must never change, because jobs already stored rely
/// on them.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Job")]
struct ShortJob {
    #[serde(with = "shared_spec")]
    spec: Arc<JobSpec>,
    user: UserName,
    submitted_at: Timestamp,
    #[serde(default, skip_serializing_if = "is_default")]
    hold: Option<Hold>,
    #[serde(default, skip_serializing_if = "is_default")]
    waits_for: BTreeMap<JobId, DependencyKind>,
    #[serde(default, skip_serializing_if = "is_default")]
    queued: IndexSet,
    #[serde(default, skip_serializing_if = "is_default")]
    completed: IndexSet,
    #[serde(default, skip_serializing_if = "is_default")]
    failed: IndexSet,
    #[serde(default, skip_serializing_if = "is_default")]
    cancelled: IndexSet,
    #[serde(default, skip_serializing_if = "is_default")]
    started_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "is_default")]
    finished_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "is_default")]
    highest_attempt: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    attempt_base: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    served: Millis,
    #[serde(default, skip_serializing_if = "is_default")]
    first_failure: Option<Box<FirstFailure>>,
    #[serde(default, skip_serializing_if = "is_default")]
    latest_end: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "is_default")]
    gpu_faults: Option<Box<GpuFaults>>,
    #[serde(default, skip_serializing_if = "is_default")]
    blockers: Option<Box<Blockers>>,
    #[serde(default, skip_serializing_if = "is_default")]
    revision: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    notified: Option<Box<Notified>>,
    #[serde(default, skip_serializing_if = "is_default")]
    refusals: Option<Arc<Refusals>>,
    #[serde(default, skip_serializing_if = "is_default")]
    findings: Option<Arc<drigs_core::model::Findings>>,
    #[serde(default, skip_serializing_if = "is_default")]
    preferred: Option<Arc<IndexSet>>,
    #[serde(default, skip_serializing_if = "is_default")]
    fallback: Option<Arc<IndexSet>>,
    #[serde(default, skip_serializing_if = "is_default")]
    warning: Option<Arc<String>>,
    #[serde(default, skip_serializing_if = "is_default")]
    sleep: Option<Arc<Sleep>>,
    #[serde(default, skip_serializing_if = "is_default")]
    output: Option<Arc<OutputState>>,
    #[serde(default, skip_serializing_if = "is_default")]
    packages: Option<Arc<Vec<drigs_core::model::PackageList>>>,
}

mod shared_spec {
    use std::sync::Arc;

    use serde::{Deserializer, Serializer};

    use drigs_core::model::{JobSpec, ShortSpec};

    pub fn serialize<S: Serializer>(spec: &JobSpec, to: S) -> Result<S::Ok, S::Error> {
        ShortSpec::serialize(spec, to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<JobSpec>, D::Error> {
        ShortSpec::deserialize(from).map(Arc::new)
    }
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::*;
    use drigs_core::model::{
        Array, Backend, Bytes, Checkpoint, ComputeCapability, Container, Dependency, Distribution,
        EndReason, Ending, GpuRequest, Launcher, Layout, LostAfter, MilliCpus, QueueName, Request,
        Retry, RetryCause, Stop,
    };

    /// Asserts that `job` round-trips in the full and compact encodings, which must never change. Snapshots show one field per
    /// line.
    #[track_caller]
    fn check(job: &Job, full: &Expect, short: &Expect) {
        for (level, expected) in [(1, full), (2, short)] {
            let body = job.write(level);
            assert_eq!(Job::read(&body).unwrap(), *job, "level {level}");
            expected.assert_eq(&body.replace(",\"", ",\n\""));
        }
    }

    fn job(spec: JobSpec) -> Job {
        Job::new(spec, UserName::from("ann"), Timestamp(1_700_000_000_000))
    }

    #[test]
    fn fast_key_parser_matches_serde() {
        let usage = KeyUse {
            job: JobId(12),
            at: Timestamp(1_700_000_000_000),
            digest: drigs_core::state::Digest::of(&"asked"),
        };
        let body = usage.write(COMPACT_JOBS);
        assert_eq!(parse_key_fast(&body).as_ref(), Some(&usage));
        let spaced = body.replace(',', ", ");
        assert_eq!((parse_key_fast(&spaced), KeyUse::read(&spaced).ok()), (None, Some(usage)));
        assert!(KeyUse::read(&body.replace("12", "-1")).is_err());
    }

    #[test]
    fn default_job_encoding() {
        check(
            &job(JobSpec::default()),
            &expect![[r#"
            {"spec":{"name":"job",
            "queue":"default",
            "priority":0,
            "request":{"cpus":1000,
            "memory":0,
            "gpus":{"count":0,
            "memory":null,
            "sharing":false,
            "model":null,
            "min_compute_capability":null,
            "topology_aware":false}},
            "layout":"single",
            "backend":"native",
            "command":["true"],
            "env":{},
            "working_dir":null,
            "container":null,
            "distribution":null,
            "checkpoint":null,
            "time_limit":null,
            "retry":{"max":0,
            "on":[]},
            "stop":{"signal":15,
            "grace":30000},
            "array":null,
            "dependencies":[],
            "begin":null,
            "lost_after":null,
            "held":false,
            "labels":{}},
            "user":"ann",
            "submitted_at":1700000000000,
            "hold":null,
            "waits_for":{},
            "queued":"0",
            "completed":"",
            "failed":"",
            "cancelled":"",
            "started_at":null,
            "finished_at":null,
            "highest_attempt":0,
            "attempt_base":0,
            "first_failure":null}"#]],
            &expect![[r#"
            {"spec":{"name":"job",
            "command":["true"]},
            "user":"ann",
            "submitted_at":1700000000000,
            "queued":"0"}"#]],
        );
    }

    #[test]
    fn full_job_encoding() {
        let text = |text: &str| text.to_owned();
        let words = || BTreeMap::from([(text("KEY"), text("value"))]);
        let gpus = GpuRequest {
            count: 2,
            memory: Some(Bytes::from_gib(16)),
            sharing: true,
            model: Some(text("a100")),
            min_compute_capability: "8.0".parse::<ComputeCapability>().ok(),
            topology_aware: true,
            ..GpuRequest::default()
        };
        let spec = JobSpec {
            name: text("all"),
            queue: QueueName::from("night"),
            priority: 7,
            request: Request {
                cpus: MilliCpus(500),
                memory: Bytes::from_gib(1),
                gpus,
                ..Request::default()
            },
            layout: Layout::Nodes(2),
            backend: Backend::Docker,
            command: vec![text("train"), text("")],
            env: words(),
            working_dir: Some(text("/work")),
            container: Some(Box::new(Container {
                image: text("image"),
                volumes: words(),
                ..Container::default()
            })),
            distribution: Some(Box::new(Distribution {
                mode: text("ddp"),
                world_size: 4,
                master_addr: Some(text("host")),
                master_port: Some(29_500),
                launcher: Launcher::Drigs,
                ..Distribution::default()
            })),
            checkpoint: Some(Box::new(Checkpoint {
                interval: Millis(60_000),
                dir: Some(text("/saved")),
                ..Checkpoint::default()
            })),
            time_limit: Some(Millis(3_600_000)),
            retry: Retry {
                max: 3,
                on: [RetryCause::ExitCode(75), RetryCause::Signal].into(),
                ..Retry::default()
            },
            stop: Stop { signal: 10, grace: Millis(1), ..Stop::default() },
            array: Some(Box::new(Array {
                indices: "0-9,20".parse().unwrap(),
                max_running: Some(3),
            })),
            dependencies: vec![Dependency { kind: DependencyKind::AfterAny, job: JobId(1) }],
            begin: Some(Timestamp(1_700_000_000_001)),
            lost_after: Some(LostAfter::Keep),
            held: true,
            labels: words(),
            preemptible: true,
            ..JobSpec::default()
        };
        let failure = FirstFailure {
            index: 1,
            ending: Ending {
                exit_code: Some(1),
                signal: Some(9),
                message: Some(text("why")),
                ..Ending::new(EndReason::Exit, Timestamp(1_700_000_000_004))
            },
        };
        let job = Job {
            hold: Some(Hold { by: UserName::from("ben"), at: Timestamp(1_700_000_000_002) }),
            waits_for: BTreeMap::from([(JobId(1), DependencyKind::AfterAny)]),
            queued: "3-9".parse().unwrap(),
            completed: IndexSet::from_range(0, 0),
            failed: IndexSet::from_range(1, 1),
            cancelled: IndexSet::from_range(2, 2),
            started_at: Some(Timestamp(1_700_000_000_003)),
            finished_at: Some(Timestamp(1_700_000_000_005)),
            highest_attempt: 2,
            attempt_base: 1,
            first_failure: Some(Box::new(failure)),
            ..job(spec)
        };
        check(
            &job,
            &expect![[r#"
                {"spec":{"name":"all",
                "queue":"night",
                "priority":7,
                "request":{"cpus":500,
                "memory":1073741824,
                "gpus":{"count":2,
                "memory":17179869184,
                "sharing":true,
                "model":"a100",
                "min_compute_capability":"8.0",
                "topology_aware":true}},
                "layout":{"nodes":2},
                "backend":"docker",
                "command":["train",
                ""],
                "env":{"KEY":"value"},
                "working_dir":"/work",
                "container":{"image":"image",
                "volumes":{"KEY":"value"}},
                "distribution":{"mode":"ddp",
                "world_size":4,
                "master_addr":"host",
                "master_port":29500},
                "checkpoint":{"interval":60000,
                "dir":"/saved"},
                "time_limit":3600000,
                "retry":{"max":3,
                "on":[{"exit_code":75},
                "signal"]},
                "stop":{"signal":10,
                "grace":1},
                "array":{"indices":"0-9,20",
                "max_running":3},
                "dependencies":[{"kind":"afterany",
                "job":1}],
                "begin":1700000000001,
                "lost_after":"keep",
                "held":true,
                "labels":{"KEY":"value"},
                "preemptible":true},
                "user":"ann",
                "submitted_at":1700000000000,
                "hold":{"by":"ben",
                "at":1700000000002},
                "waits_for":{"1":"afterany"},
                "queued":"3-9",
                "completed":"0",
                "failed":"1",
                "cancelled":"2",
                "started_at":1700000000003,
                "finished_at":1700000000005,
                "highest_attempt":2,
                "attempt_base":1,
                "first_failure":{"index":1,
                "ending":{"reason":"EXIT",
                "exit_code":1,
                "signal":9,
                "message":"why",
                "at":1700000000004}}}"#]],
            &expect![[r#"
                {"spec":{"name":"all",
                "queue":"night",
                "priority":7,
                "request":{"cpus":500,
                "memory":1073741824,
                "gpus":{"count":2,
                "memory":17179869184,
                "sharing":true,
                "model":"a100",
                "min_compute_capability":"8.0",
                "topology_aware":true}},
                "layout":{"nodes":2},
                "backend":"docker",
                "command":["train",
                ""],
                "env":{"KEY":"value"},
                "working_dir":"/work",
                "container":{"image":"image",
                "volumes":{"KEY":"value"}},
                "distribution":{"mode":"ddp",
                "world_size":4,
                "master_addr":"host",
                "master_port":29500},
                "checkpoint":{"interval":60000,
                "dir":"/saved"},
                "time_limit":3600000,
                "retry":{"max":3,
                "on":[{"exit_code":75},
                "signal"]},
                "stop":{"signal":10,
                "grace":1},
                "array":{"indices":"0-9,20",
                "max_running":3},
                "dependencies":[{"kind":"afterany",
                "job":1}],
                "begin":1700000000001,
                "lost_after":"keep",
                "held":true,
                "labels":{"KEY":"value"},
                "preemptible":true},
                "user":"ann",
                "submitted_at":1700000000000,
                "hold":{"by":"ben",
                "at":1700000000002},
                "waits_for":{"1":"afterany"},
                "queued":"3-9",
                "completed":"0",
                "failed":"1",
                "cancelled":"2",
                "started_at":1700000000003,
                "finished_at":1700000000005,
                "highest_attempt":2,
                "attempt_base":1,
                "first_failure":{"index":1,
                "ending":{"reason":"EXIT",
                "exit_code":1,
                "signal":9,
                "message":"why",
                "at":1700000000004}}}"#]],
        );
    }

    #[test]
    fn invalid_body_is_rejected() {
        for body in ["", "{}", "{\"spec\":{}}", "[]", "{\"user\":\"ann\"} and more"] {
            assert!(Job::read(body).is_err(), "{body}");
        }
    }
}
