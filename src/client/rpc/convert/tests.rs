//! Tests that wire bytes are stable and that malformed messages are rejected.

use std::fmt::Write as _;

use expect_test::{Expect, expect};
use proptest::prelude::*;
use prost::Message;

use super::{Encoder, Failure, Wire, from_status, to_status};
use crate::api::{
    ActRequest, ApiError, Consistency, ErrorKind, JobAction, JobDetail, JobFilter, LogChunk,
    LogRequest, Position, SubmitRequest, TargetRef, WorkerAction,
};
use crate::rpc::{
    proto, samples,
    session::{ControllerMessage, Report, WorkerMessage},
};
use drigs_core::model::{
    AttemptReport, Bytes, Ending, Epoch, IdempotencyKey, JobId, Millis, Phase, Rules, Settings,
    TaskState, UserName,
};

fn encode<P>(value: &impl Wire<P>) -> P {
    value.to_proto()
}

fn golden(message: &impl Message, expected: &Expect) {
    let mut hex = String::new();
    for byte in message.encode_to_vec() {
        write!(hex, "{byte:02x}").expect("writing to a string cannot fail");
    }
    expected.assert_eq(&hex);
}

#[test]
fn settings_round_trip() {
    let user = |name: &str, role| (UserName::from(name), drigs_core::model::KnownUser { role });
    let rules = Rules {
        known_users: [user("ann", None), user("bob", Some(drigs_core::model::Role::Viewer))].into(),
        settings: Settings {
            protection: true,
            storage_quota: Some(Bytes(7)),
            user_storage_quotas: [(UserName::from("bob"), Bytes(8))].into(),
            retention: Millis(9),
            max_files_size: Bytes(10),
            private_jobs: true,
            failover: Some(Millis(11)),
            gpus: drigs_core::model::GpuRules {
                withheld: [("GPU-a".into(), "display".into())].into(),
                skips_cuda_check: true,
            },
        },
        ..samples::rules()
    };
    assert_eq!(Rules::from_proto(encode::<proto::Rules>(&rules), "rules").unwrap(), rules);
}

#[test]
fn wire_bytes_are_stable() {
    let submit = SubmitRequest { spec: drigs_core::model::JobSpec::default(), ..samples::submit() };
    golden(
        &encode::<proto::SubmitRequest>(&submit),
        &expect![
            "0a2b0a036a6f62120764656661756c74220508e8071a002a020a0030013a047472756572007a06080f10b0ea011203616e6e1a036b2d31200128013001"
        ],
    );
    let filter = encode::<proto::ListJobsRequest>(&(samples::filter(), Consistency::Stale));
    golden(&filter, &expect!["0a020102120204071a03616e6e22056e696768742a0274723001383240634801"]);
    let act = ActRequest {
        target: TargetRef::Job(JobId(12)),
        action: JobAction::SetPriority(5),
        by: UserName::from("ann"),
        key: None,
    };
    golden(&encode::<proto::ActOnJobRequest>(&act), &expect!["0a02080c1203616e6e3805"]);
    let keyed = ActRequest { key: Some(IdempotencyKey::from("k")), ..act };
    golden(&encode::<proto::ActOnJobRequest>(&keyed), &expect!["1203616e6e3805a206016baa0602080c"]);
    golden(
        &encode::<proto::JobView>(&samples::job()),
        &expect![
            "080c1205747261696e1a03616e6e22056e696768742802300a38074001480250035a100801100218032004280530063807400860c4136805700278038001018a01056770752d319201190a044558495410ffffffffffffffffff01180922046c6f7374980104"
        ],
    );
    golden(
        &encode::<proto::WorkerView>(&crate::api::WorkerView {
            node_address: Default::default(),
            host: None,
            ..samples::worker()
        }),
        &expect![
            "0a02773112056770752d311a0831302e302e302e392208445241494e494e472a046469736b3205302e322e3038c03e40014802500358046005680672090a047a6f6e65120162780180010788010892011208011a0e636f6e74726f6c2067726f757073"
        ],
    );
    golden(
        &encode::<proto::LogChunk>(&samples::chunk(300, "hi")),
        &expect!["0a06080c1003180210ac021a026869"],
    );
    let ended = AttemptReport {
        attempt: samples::attempt(),
        epoch: Epoch(2),
        phase: Phase::Ended(Ending { blameless: false, tail: None, ..samples::ending() }),
    };
    let attempts = vec![ended];
    let report = Report {
        results: Vec::new(),
        problems: Vec::new(),
        without_room: Vec::new(),
        releasable: Vec::new(),
        slow_datasets: Vec::new(),
        complete_datasets: Vec::new(),
        in_setup: Vec::new(),
        progress: Vec::new(),
        deleted: Vec::new(),
        expired: Vec::new(),
        full_for: Vec::new(),
        outside_memory: Default::default(),
        excess_memory: Vec::new(),
        activities: Vec::new(),
        number: 3,
        attempts,
        gpus: Some(Vec::new()),
        settled: true,
        unwell: None,
        leaving: false,
        usage: Vec::new(),
        gpu_trouble: None,
        unpausable: Vec::new(),
        warnings: Vec::new(),
        confinement: None,
        host: None,
        renewal: None,
        metrics: Default::default(),
    };
    golden(
        &encode::<proto::WorkerMessage>(&WorkerMessage::Report(report)),
        &expect![
            "12270803121f0a06080c1003180210021a13080210fdffffffffffffffff0122026e6f284d1a002001"
        ],
    );
    let orders = samples::orders_of_array(drigs_core::model::JobSpec::default(), 2);
    let mut encoder = Encoder::default();
    let messages = encoder.encode(ControllerMessage::Orders { answers: 3, orders });
    let [spec, set] = &messages[..] else { panic!("one spec, one set") };
    golden(
        spec,
        &expect![
            "22340801122b0a036a6f62120764656661756c74220508e8071a002a020a0030013a047472756572007a06080f10b0ea011a03616e6e"
        ],
    );
    golden(
        set,
        &expect![
            "2ab30108031001180220904e2a520a04080c1801224a0a290803100218e8072080808080042a070a054750552d312a0d0a054750552d321080808080103002380210011a050880dddb01200128033006420e0a0831302e302e302e3110a19c012a540a06080c10011801224a0a290803100218e8072080808080042a070a054750552d312a0d0a054750552d321080808080103002380210011a050880dddb01200128033006420e0a0831302e302e302e3110a19c01"
        ],
    );
}

fn rejection<P, M>(message: P) -> String
where
    M: Wire<P>,
{
    match M::from_proto(message, "message") {
        Ok(_) => panic!("the malformed message was accepted"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn a_spec_is_read_from_every_field_that_released_clients_use() {
    let sent = encode::<proto::SubmitRequest>(&samples::submit());
    let (spec, rest) =
        (|| sent.spec.clone(), || proto::SubmitRequest { spec: None, ..sent.clone() });
    for request in [
        proto::SubmitRequest { remote_spec: spec(), ..rest() },
        proto::SubmitRequest { batch_spec: spec(), ..rest() },
        proto::SubmitRequest { exact_spec: spec(), ..rest() },
        proto::SubmitRequest { project_spec: spec(), ..rest() },
        proto::SubmitRequest { serving_spec: spec(), ..rest() },
        proto::SubmitRequest { environment_spec: spec(), ..rest() },
    ] {
        assert_eq!(SubmitRequest::from_proto(request, "message").unwrap(), samples::submit());
    }
}

#[test]
fn worker_states_of_the_previous_release_get_their_current_names() {
    use crate::api::WorkerView;
    for (sent, read) in [("SILENT", "UNREACHABLE"), ("UNWELL", "UNHEALTHY"), ("READY", "READY")] {
        let message = proto::WorkerView { status: sent.into(), ..encode(&samples::worker()) };
        assert_eq!(WorkerView::from_proto(message, "worker").unwrap().status, read);
    }
}

#[test]
fn decode_errors_name_the_field() {
    let submit = || encode::<proto::SubmitRequest>(&samples::submit());
    let cases = [
        rejection::<_, SubmitRequest>(proto::SubmitRequest { spec: None, ..submit() }),
        rejection::<_, SubmitRequest>(proto::SubmitRequest { user: String::new(), ..submit() }),
        rejection::<_, SubmitRequest>(proto::SubmitRequest { key: String::new(), ..submit() }),
        rejection::<_, SubmitRequest>(proto::SubmitRequest { key: "k".repeat(257), ..submit() }),
        rejection::<_, (JobFilter, Consistency)>(proto::ListJobsRequest {
            states: vec![2, 99],
            limit: 5,
            ..Default::default()
        }),
        rejection::<_, (JobFilter, Consistency)>(proto::ListJobsRequest::default()),
        rejection::<_, (JobFilter, Consistency)>(proto::ListJobsRequest {
            ids: vec![1; 10_001],
            limit: 5,
            ..Default::default()
        }),
        rejection::<_, ActRequest>(proto::ActOnJobRequest::default()),
        rejection::<_, ActRequest>(proto::ActOnJobRequest {
            action: Some(proto::act_on_job_request::Action::SetPriority(1_000_001)),
            ..Default::default()
        }),
        rejection::<_, (String, WorkerAction)>(proto::ActOnWorkerRequest::default()),
        rejection::<_, LogRequest>(proto::LogRequest::default()),
        rejection::<_, LogChunk>(proto::LogChunk {
            offset: u64::MAX,
            bytes: "x".into(),
            ..Default::default()
        }),
        rejection::<_, JobDetail>(proto::JobDetail::default()),
        rejection::<_, WorkerMessage>(proto::WorkerMessage::default()),
        rejection::<_, Report>(proto::Report {
            attempts: vec![proto::AttemptReport::default()],
            ..Default::default()
        }),
    ];
    expect![[r#"
        field `spec` is missing
        field `user` is missing
        field `key` is missing
        field `key` is longer than 256 bytes
        field `states` has the value 99, which this DRIGS version does not know
        field `limit` is not within 1 to 10,000
        field `ids` is longer than 10,000 jobs
        field `action` is missing
        field `set_priority` is above 1,000,000
        field `worker` is missing
        field `task` is missing
        field `chunk.offset` is too large
        field `job` is missing
        field `WorkerMessage.kind` is missing
        field `report.attempt` is missing"#]]
    .assert_eq(&cases.join("\n"));
}

proptest! {
    /// Arbitrary bytes are either decoded or rejected, without a panic.
    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(message) = proto::SubmitRequest::decode(&bytes[..]) {
            let _ = SubmitRequest::from_proto(message, "message");
        }
        if let Ok(message) = proto::WorkerMessage::decode(&bytes[..]) {
            let _ = WorkerMessage::from_proto(message, "message");
        }
        if let Ok(message) = proto::ControllerMessage::decode(&bytes[..]) {
            let _ = super::Decoder::default().decode(message);
        }
    }

    #[test]
    fn filters_arrive_as_they_were_sent(
        ids in proptest::collection::vec(1u64.., 0..4),
        user in proptest::option::of(".*"),
        name in proptest::option::of(".*"),
        finished: bool,
        limit in 1u32..=10_000,
        before in proptest::option::of(1u64..),
        stale: bool,
    ) {
        let filter = JobFilter {
            ids: ids.into_iter().map(JobId).collect(),
            states: vec![TaskState::Cancelled],
            user,
            queue: None,
            name,
            finished,
            limit,
            before: before.map(JobId),
since: before.map(drigs_core::model::Timestamp),
        };
        let request = (filter, Consistency::from(stale));
        let bytes = encode::<proto::ListJobsRequest>(&request).encode_to_vec();
        let arrived = proto::ListJobsRequest::decode(&bytes[..]).unwrap();
        prop_assert_eq!(<(JobFilter, Consistency)>::from_proto(arrived, "message").unwrap(), request);
    }

    #[test]
    fn api_errors_differ_from_broken_connections(message in ".{0,300}") {
        for kind in [
            ErrorKind::Invalid,
            ErrorKind::NotFound,
            ErrorKind::Conflict,
            ErrorKind::Denied,
            ErrorKind::Unavailable,
            ErrorKind::Overloaded,
            ErrorKind::Internal,
        ] {
            let error = ApiError::new(kind, message.clone());
            prop_assert_eq!(from_status(&to_status(&error)), Failure::Answered(error.clone()));
            let placed = error.at(Position { index: u64::MAX, term: 4, node: 2 });
            prop_assert_eq!(from_status(&to_status(&placed)), Failure::Answered(placed));
        }
        let broken = tonic::Status::internal(message.clone());
        prop_assert_eq!(from_status(&broken), Failure::Broken(message));
    }
}
