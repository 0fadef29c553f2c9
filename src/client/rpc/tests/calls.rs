//! Tests that requests, responses and errors cross gRPC unchanged.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::{StreamExt, future::join_all};
use prost::Message;

use super::fake::{ClientAdmission, Fake, TOKEN, client, client_within, run, services, start};
use crate::api::{
    Api, ApiError, Call, CallKind, Consistency, ErrorKind, JobAction, JobFilter, MemberAction,
    Method, Reply, TargetRef, WorkerAction,
};
use crate::rpc::samples;
use crate::rpc::{
    client::{Client, ClientConfig},
    connector::Connector,
    convert::{Failure, Wire as _, from_status},
    proto::{self, controller_client::ControllerClient},
    server::Services,
    transport::bearer,
};
use drigs_core::model::{JobId, RuleChange, TaskId, UserName};

const NOW: Consistency = Consistency::Linearizable;
const STALE: Consistency = Consistency::Stale;

#[tokio::test]
async fn requests_and_responses_round_trip() {
    let fake = Arc::new(Fake::default());
    fake.logs.lock().unwrap().push(vec![Ok(samples::chunk(5, "hello"))]);
    let server = run(fake.clone()).await;
    let api = client(&[&server.address]);
    let task = TaskId { job: JobId(12), index: 3 };
    let ann = UserName::from("ann");

    assert_eq!(api.submit(samples::submit()).await, Ok(samples::submitted()));
    assert_eq!(api.jobs(samples::filter(), STALE).await, Ok(samples::page()));
    assert_eq!(api.job(JobId(12), NOW).await, Ok(samples::detail()));
    assert_eq!(api.tasks(samples::task_filter(), NOW).await, Ok(samples::task_page()));
    assert_eq!(api.explain(TargetRef::Task(task), STALE).await, Ok(samples::explanation()));
    for action in [
        JobAction::Cancel,
        JobAction::Hold,
        JobAction::Release,
        JobAction::Requeue,
        JobAction::SetPriority(5),
    ] {
        assert_eq!(
            api.act(TargetRef::Job(JobId(12)), action, ann.clone()).await,
            Ok(samples::acted())
        );
    }
    let waited = api.wait(vec![JobId(1), JobId(2)], Duration::from_secs(600)).await;
    assert_eq!(waited, Ok(samples::wait_answer()));
    let chunks: Vec<_> = api.logs(samples::log_request()).await.unwrap().collect().await;
    assert_eq!(chunks, [Ok(samples::chunk(5, "hello"))]);
    assert_eq!(api.workers(STALE).await, Ok(vec![samples::worker()]));
    let drain = WorkerAction::Drain { reason: "disk".into() };
    for action in [drain, WorkerAction::Resume, WorkerAction::Forget] {
        assert_eq!(api.act_on_worker("gpu-1".into(), action).await, Ok(()));
    }
    assert_eq!(api.gpus(NOW).await, Ok(vec![samples::gpu_view()]));
    assert_eq!(api.queues(NOW).await, Ok(vec![samples::queue_view()]));
    assert_eq!(api.put_queue("night".into(), samples::queue()).await, Ok(()));
    let rules = samples::rules();
    assert_eq!(api.rules(NOW).await, Ok(rules.clone()));
    let (name, rule) = rules.users.into_iter().next().unwrap();
    let (booked, booking) = rules.bookings.into_iter().next().unwrap();
    for change in [
        RuleChange::Policy(rules.policy),
        RuleChange::User { name: name.clone(), rule: rule.clone() },
        RuleChange::Book { name: booked.clone(), booking: booking.clone() },
        RuleChange::Unbook { name: booked.clone() },
    ] {
        assert_eq!(api.change_rules(change).await, Ok(()));
    }
    assert_eq!(api.tokens(NOW).await, Ok(samples::tokens()));
    for change in samples::token_changes() {
        assert_eq!(api.change_tokens(change).await, Ok(()));
    }
    assert_eq!(api.usage(samples::usage_filter(), NOW).await, Ok(samples::usage()));
    assert_eq!(api.events(samples::event_filter(), NOW).await, Ok(samples::events()));
    assert_eq!(api.status(NOW).await, Ok(samples::status()));
    assert_eq!(api.cluster().await, Ok(samples::cluster()));
    for action in [
        MemberAction::Add { id: 4, address: "10.0.0.8:7070".into() },
        MemberAction::Promote { id: 4 },
        MemberAction::Move { id: 4, address: "10.0.0.9:7070".into() },
        MemberAction::Remove { id: 4 },
        MemberAction::Replace { old: 4, new: 5 },
        MemberAction::TransferLeader { to: Some(2) },
        MemberAction::TransferLeader { to: None },
    ] {
        assert_eq!(api.act_on_members(action).await, Ok(()));
    }
    let backup: Vec<_> = api.backup().await.unwrap().map(Result::unwrap).collect().await;
    assert_eq!(backup.concat(), b"a backup");

    let requests = fake.requests();
    let [invited, revoked, enrolled] = samples::token_changes();
    let expected = [
        format!("{:?}", samples::submit()),
        format!("{:?} Stale", samples::filter()),
        "JobId(12) Linearizable".into(),
        format!("{:?} Linearizable", samples::task_filter()),
        format!("{:?} Stale", TargetRef::Task(task)),
        r#"Job(JobId(12)) Cancel UserName("ann")"#.into(),
        r#"Job(JobId(12)) Hold UserName("ann")"#.into(),
        r#"Job(JobId(12)) Release UserName("ann")"#.into(),
        r#"Job(JobId(12)) Requeue UserName("ann")"#.into(),
        r#"Job(JobId(12)) SetPriority(5) UserName("ann")"#.into(),
        "[JobId(1), JobId(2)] within 60 s".into(),
        format!("{:?}", samples::log_request()),
        "workers Stale".into(),
        r#"gpu-1 Drain { reason: "disk" }"#.into(),
        "gpu-1 Resume".into(),
        "gpu-1 Forget".into(),
        "gpus Linearizable".into(),
        "queues Linearizable".into(),
        format!("night {:?}", samples::queue()),
        "rules Linearizable".into(),
        format!("{:?}", RuleChange::Policy(samples::rules().policy)),
        format!("{:?}", RuleChange::User { name, rule }),
        format!("{:?}", RuleChange::Book { name: booked.clone(), booking }),
        format!("{:?}", RuleChange::Unbook { name: booked }),
        "tokens Linearizable".into(),
        format!("{invited:?}"),
        format!("{revoked:?}"),
        format!("{enrolled:?}"),
        format!("{:?} Linearizable", samples::usage_filter()),
        format!("{:?} Linearizable", samples::event_filter()),
        "status Linearizable".into(),
        "cluster".into(),
        r#"Add { id: 4, address: "10.0.0.8:7070" }"#.into(),
        "Promote { id: 4 }".into(),
        r#"Move { id: 4, address: "10.0.0.9:7070" }"#.into(),
        "Remove { id: 4 }".into(),
        "Replace { old: 4, new: 5 }".into(),
        "TransferLeader { to: Some(2) }".into(),
        "cluster".into(),
        "TransferLeader { to: None }".into(),
        "backup".into(),
    ];
    assert_eq!(requests, expected);
}

#[tokio::test]
async fn errors_round_trip() {
    let fake = Arc::new(Fake::default());
    let server = run(fake.clone()).await;
    let api = client(&[&server.address]);
    for kind in [
        ErrorKind::Invalid,
        ErrorKind::NotFound,
        ErrorKind::Conflict,
        ErrorKind::Denied,
        ErrorKind::Internal,
    ] {
        let error = ApiError::new(kind, "100 % — „nein“,\nsagt er: /?&");
        *fake.refusal.lock().unwrap() = Some(error.clone());
        assert_eq!(api.cluster().await, Err(error));
    }
    assert_eq!(fake.requests().len(), 5, "permanent errors must not be retried");
}

#[tokio::test]
async fn long_error_messages_are_truncated() {
    let server = run(Arc::new(Fake::refusing(ErrorKind::Invalid, &"ü".repeat(50_000)))).await;
    let error = client(&[&server.address]).cluster().await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);
    assert!(error.message.starts_with("üü") && error.message.ends_with("ü…"));
}

#[tokio::test]
async fn only_a_valid_token_is_accepted() {
    let server = run(Arc::new(Fake::default())).await;
    let with = |token: Option<&str>| {
        let controllers = vec![server.address.clone()];
        let token = token.map(str::to_owned);
        Client::new(ClientConfig { controllers, token, deadline: Duration::from_secs(60) }).unwrap()
    };
    assert_eq!(with(Some(TOKEN)).cluster().await, Ok(samples::cluster()));
    let denied = |message: &str| Err(ApiError::new(ErrorKind::Denied, message));
    let wrong = denied("invalid token: check --token-file or DRIGS_TOKEN");
    assert_eq!(with(Some("open sesam")).cluster().await, wrong);
    assert_eq!(with(Some("")).cluster().await, wrong);
    let none = denied("this cluster requires a token: pass --token-file or set DRIGS_TOKEN");
    assert_eq!(with(None).cluster().await, none);
}

#[test]
fn invalid_client_configs_are_rejected() {
    let error = |controllers: &[&str], token: &str| {
        let config = ClientConfig {
            controllers: controllers.iter().map(|it| (*it).to_owned()).collect(),
            token: Some(token.into()),
            deadline: Duration::from_secs(1),
        };
        Client::new(config).unwrap_err().message
    };
    assert_eq!(
        error(&[], TOKEN),
        "no controller address given: set DRIGS_CONTROLLERS (such as 10.0.0.5:7070,10.0.0.6:7070)"
    );
    for address in ["here", "here:", ":7070", "here:70700", "here:0", "http://here:7070"] {
        assert_eq!(
            error(&["10.0.0.1:7070", address], TOKEN),
            format!(
                "invalid controller address `{address}`: expected HOST:PORT, such as 10.0.0.5:7070"
            )
        );
    }
    assert_eq!(
        error(&["here:7070"], "a\nb"),
        "the token contains a line break or another invalid character"
    );
}

#[test]
fn secrets_are_not_printed() {
    let api = client(&["127.0.0.1:1"]);
    let printed = format!("{api:?}");
    assert!(!printed.contains(TOKEN), "{printed}");
}

#[tokio::test]
async fn invalid_request_errors_name_the_field() {
    let server = run(Arc::new(Fake::default())).await;
    let api = client(&[&server.address]);
    let too_many = JobFilter { limit: 10_001, ..samples::filter() };
    let errors = [
        api.jobs(too_many, NOW).await.unwrap_err(),
        api.job(JobId(0), NOW).await.unwrap_err(),
        api.act_on_worker(String::new(), WorkerAction::Resume).await.unwrap_err(),
        api.wait(Vec::new(), Duration::ZERO).await.unwrap_err(),
    ];
    assert!(errors.iter().all(|error| error.kind == ErrorKind::Invalid));
    let messages = errors.map(|error| error.message);
    assert_eq!(
        messages,
        [
            "field `limit` is not within 1 to 10,000",
            "field `job` is missing",
            "field `worker` is missing",
            "field `jobs` is missing",
        ]
    );
}

#[tokio::test]
async fn an_oversized_message_fails_only_its_own_call() {
    let fake = Arc::new(Fake::default());
    let server = run(fake.clone()).await;
    let api = client(&[&server.address]);
    let mut large = samples::submit();
    large.spec.command.push("x".repeat(17 << 20));
    let error = api.submit(large.clone()).await.unwrap_err();
    let large: proto::SubmitRequest = large.to_proto();
    let length = large.encoded_len();
    let message = format!("the message is {length} bytes; the limit is 16777216 bytes");
    assert_eq!(error, ApiError::new(ErrorKind::Invalid, message));

    let address = format!("http://{}", server.address);
    let mut raw_client = ControllerClient::connect(address).await.unwrap();
    let mut request = tonic::Request::new(large);
    request.metadata_mut().insert("authorization", bearer(TOKEN).unwrap());
    let status = raw_client.submit(request).await.unwrap_err();
    assert_eq!(from_status(&status), Failure::Answered(error));

    assert_eq!(api.submit(samples::submit()).await, Ok(samples::submitted()));
    assert_eq!(fake.requests().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_client_serves_five_hundred_at_once() {
    let fake = Arc::new(Fake { delay: Duration::from_millis(50), ..Fake::default() });
    let server = run(fake.clone()).await;
    let api = client(&[&server.address]);
    let answers = join_all((0..500).map(|_| api.submit(samples::submit()))).await;
    assert!(answers.iter().all(|answer| *answer == Ok(samples::submitted())));
    assert_eq!(fake.requests().len(), 500);
}

#[tokio::test]
async fn wait_polls_until_done_or_timeout() {
    let fake = Arc::new(Fake::default());
    fake.waits_left.store(3, Ordering::SeqCst);
    let server = run(fake.clone()).await;
    let api = client(&[&server.address]);
    assert_eq!(api.wait(vec![JobId(1)], Duration::from_secs(20)).await, Ok(samples::wait_answer()));
    assert_eq!(fake.requests().len(), 4);

    fake.waits_left.store(usize::MAX, Ordering::SeqCst);
    let waited = api.wait(vec![JobId(1)], Duration::from_millis(150)).await.unwrap();
    assert!(!waited.done);
}

#[tokio::test]
async fn forwarded_calls_are_not_forwarded_again() {
    let (router, local) = (Arc::new(Fake::default()), Arc::new(Fake::default()));
    let (outer, inner) =
        (Arc::new(ClientAdmission(router.clone())), Arc::new(ClientAdmission(local.clone())));
    let services = Services::default().api(outer, inner);
    let server = start(super::fake::any_port().await, services).await;
    let config = ClientConfig {
        controllers: vec![server.address.clone()],
        token: Some(TOKEN.into()),
        deadline: Duration::from_secs(60),
    };
    Client::forwarding(Connector::Tcp, config.clone()).unwrap().cluster().await.unwrap();
    assert_eq!((router.requests().len(), local.requests().len()), (0, 1));
    Client::new(config).unwrap().cluster().await.unwrap();
    assert_eq!((router.requests().len(), local.requests().len()), (1, 1));
}

#[tokio::test]
async fn overloaded_calls_are_retried() {
    let fake = Arc::new(Fake::refusing(ErrorKind::Overloaded, "too much"));
    let server = start(super::fake::any_port().await, services(fake.clone())).await;
    let api = client_within(&[&server.address], Duration::from_secs(3));
    assert_eq!(
        api.submit(samples::submit()).await,
        Err(ApiError::new(ErrorKind::Overloaded, "too much"))
    );
    assert!(fake.requests().len() > 2);
    *fake.refusal.lock().unwrap() = None;
    assert_eq!(api.submit(samples::submit()).await, Ok(samples::submitted()));
}

#[test]
fn declarations_match_the_proto_service() {
    let pool = prost_reflect::DescriptorPool::decode(crate::rpc::DESCRIPTORS).unwrap();
    let service = pool.get_service_by_name(crate::rpc::codec::API_SERVICE).unwrap();
    let rpcs = service.methods().map(|rpc| (rpc.name().to_owned(), rpc.is_server_streaming()));
    let calls = Method::ALL.iter().map(|it| (it.name().to_owned(), it.kind() == CallKind::Stream));
    assert_eq!(Vec::from_iter(calls), Vec::from_iter(rpcs));
}

#[tokio::test]
async fn a_generated_grpc_client_can_call_the_server() {
    let server = run(Arc::new(Fake::default())).await;
    let mut stub = ControllerClient::connect(format!("http://{}", server.address)).await.unwrap();
    let mut request = tonic::Request::new(proto::Nothing {});
    request.metadata_mut().insert("authorization", bearer(TOKEN).unwrap());
    let expected: proto::ClusterView = samples::cluster().to_proto();
    assert_eq!(stub.get_cluster(request).await.unwrap().into_inner(), expected);
}

#[tokio::test]
async fn a_call_that_is_not_implemented_fails_as_unsupported() {
    struct Empty;
    impl Api for Empty {}
    let error = Empty.dispatch(Call::GetCluster {}).await.map(drop).unwrap_err();
    assert_eq!(error.message, "this API implementation does not support GetCluster");
}

#[tokio::test]
async fn an_interrupted_stream_ends_with_the_error() {
    let revoked = ApiError::new(ErrorKind::Denied, "revoked");
    let endless = Reply::ReadLog(futures::stream::pending().boxed());
    let Reply::ReadLog(chunks) = endless.interrupted_by(std::future::ready(revoked.clone())) else {
        panic!("the reply changed its type")
    };
    assert_eq!(chunks.collect::<Vec<_>>().await, [Err(revoked)]);
}
