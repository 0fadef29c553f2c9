//! Tests resumable log streams and worker sessions.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream};
use test_support::{ports::reserve_address, wait::wait_until_async};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use uuid::Uuid;

use super::fake::{Fake, TOKEN, WorkerAdmission, any_port, client, client_within, run, start};
use crate::api::{Answer, Api, ApiError, ErrorKind, LogChunk};
use crate::rpc::samples;
use crate::rpc::{
    admit::WorkerPrincipal,
    hub_client::HubClient,
    server::{Hub, Inbound, LogUpload, Outbound, Services},
    session::{ControllerMessage, Hello, Report, Welcome, WorkerMessage},
};
use drigs_core::model::{
    AssignmentStamp, Assignments, AttemptReport, Epoch, LostAfter, Millis, Phase, RenewalGrant,
    RenewalReport, TokenHash, TokenName, WorkerId,
};

fn broken() -> Result<LogChunk, ApiError> {
    Err(ApiError::new(ErrorKind::Unavailable, "the leader changed"))
}

#[tokio::test]
async fn a_broken_log_resumes_on_another_controller() {
    let (one, two) = (Arc::new(Fake::default()), Arc::new(Fake::default()));
    one.logs.lock().unwrap().push(vec![
        Ok(samples::chunk(100, "first ")),
        Ok(samples::chunk(106, "second ")),
        broken(),
    ]);
    // The second controller repeats bytes that the client already has.
    two.logs.lock().unwrap().push(vec![
        Ok(samples::chunk(106, "sec")),
        Ok(samples::chunk(109, "ond third ")),
        broken(),
    ]);
    one.logs.lock().unwrap().push(vec![Ok(samples::chunk(119, "end"))]);
    let (first, second) = (run(one.clone()).await, run(two.clone()).await);
    let api = client(&[&first.address, &second.address]);

    let log = api.logs(samples::log_request()).await.unwrap();
    let chunks: Vec<LogChunk> = log.map(Result::unwrap).collect().await;
    let texts: Vec<_> = chunks
        .iter()
        .map(|chunk| (chunk.offset, String::from_utf8_lossy(&chunk.bytes).into_owned()))
        .collect();
    let expected = [(100, "first "), (106, "second "), (113, "third "), (119, "end")];
    assert_eq!(texts, expected.map(|(offset, text)| (offset, text.to_owned())));

    let resumed = |from| {
        let mut request = samples::log_request();
        request.attempt = Some(2);
        request.tail = None;
        request.from = from;
        format!("{request:?}")
    };
    assert_eq!(one.requests(), [format!("{:?}", samples::log_request()), resumed(119)]);
    assert_eq!(two.requests(), [resumed(113)]);
}

#[tokio::test]
async fn a_permanent_log_failure_is_reported() {
    let fake = Arc::new(Fake::default());
    let server = run(fake.clone()).await;
    let gone = ApiError::new(ErrorKind::NotFound, "the output is gone");
    fake.logs.lock().unwrap().push(vec![Ok(samples::chunk(0, "a")), Err(gone.clone())]);
    let api = client(&[&server.address]);
    let chunks: Vec<_> = api.logs(samples::log_request()).await.unwrap().collect().await;
    assert_eq!(chunks, [Ok(samples::chunk(0, "a")), Err(gone)]);

    *fake.logs.lock().unwrap() = (0..1000).map(|_| vec![broken()]).collect();
    let api = client_within(&[&server.address], Duration::from_secs(3));
    let chunks: Vec<_> = api.logs(samples::log_request()).await.unwrap().collect().await;
    let message =
        format!("no controller could answer: tried {} (the leader changed)", server.address);
    let error = ApiError::new(ErrorKind::Unavailable, message);
    assert_eq!(chunks, [Err(error.with_reason(crate::api::ErrorReason::NoService))]);
    assert!(fake.requests().len() < 50, "the client must back off between retries");
}

type OpenSession = (Inbound, Option<SocketAddr>, mpsc::Sender<ControllerMessage>);
type OpenUpload = (u64, LogUpload, oneshot::Sender<()>);

/// A hub that hands its sessions and uploads to the test.
struct FakeHub {
    sessions: mpsc::UnboundedSender<OpenSession>,
    uploads: mpsc::UnboundedSender<OpenUpload>,
}

impl Hub for FakeHub {
    fn session(&self, inbound: Inbound, peer: Option<SocketAddr>, _: WorkerPrincipal) -> Outbound {
        let (sender, receiver) = mpsc::channel(8);
        self.sessions.send((inbound, peer, sender)).unwrap();
        ReceiverStream::new(receiver).boxed()
    }

    fn log_upload(&self, stream: u64, chunks: LogUpload, _: WorkerPrincipal) -> Answer<()> {
        let (done, wait) = oneshot::channel();
        self.uploads.send((stream, chunks, done)).unwrap();
        async move {
            wait.await.map_err(|_| ApiError::new(ErrorKind::NotFound, "the reader disconnected"))
        }
        .boxed()
    }

    fn enrol(&self, by: TokenName, _: Uuid, _: TokenHash, _: Option<IpAddr>) -> Answer<()> {
        let error = ApiError::new(ErrorKind::Denied, format!("join token {by} is used up"));
        std::future::ready(Err(error)).boxed()
    }
}

struct HubServer {
    sessions: mpsc::UnboundedReceiver<OpenSession>,
    uploads: mpsc::UnboundedReceiver<OpenUpload>,
    server: super::fake::Running,
}

async fn start_hub() -> HubServer {
    let (sessions, sessions_out) = mpsc::unbounded_channel();
    let (uploads, uploads_out) = mpsc::unbounded_channel();
    let hub = Arc::new(FakeHub { sessions, uploads });
    let server =
        start(any_port().await, Services::default().hub(hub, Arc::new(WorkerAdmission))).await;
    HubServer { sessions: sessions_out, uploads: uploads_out, server }
}

fn hello() -> WorkerMessage {
    WorkerMessage::Hello(Box::new(Hello {
        reserved_memory: Default::default(),
        is_pinned: true,
        registration: samples::registration(),
        incarnation: Uuid::from_u128(7),
        cluster_id: Some("c".into()),
        owed: vec![AttemptReport {
            attempt: samples::attempt(),
            epoch: Epoch(1),
            phase: Phase::Ended(samples::ending()),
        }],
        clock: 1234,
    }))
}

#[tokio::test]
async fn session_messages_round_trip() {
    let mut fixture = start_hub().await;
    let hub = HubClient::dial(&fixture.server.address, Some(TOKEN)).await.unwrap();
    let mut session = hub.session().await.unwrap();
    let (mut inbound, peer, outbound) = fixture.sessions.recv().await.unwrap();
    assert!(peer.is_some_and(|peer| peer.ip().is_loopback()));

    let reports = [
        hello(),
        WorkerMessage::Report(Report {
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
            results: Vec::new(),
            number: 1,
            attempts: Vec::new(),
            gpus: None,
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
        }),
        WorkerMessage::Report(Report {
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
            results: vec![(samples::attempt(), samples::task().results.unwrap())],
            number: 2,
            attempts: vec![AttemptReport {
                attempt: samples::attempt(),
                epoch: Epoch(2),
                phase: Phase::Running,
            }],
            gpus: Some(vec![samples::gpu()]),
            settled: false,
            unwell: Some(String::from("its disk is full")),
            leaving: true,
            renewal: Some(RenewalReport { machine: "boot".into(), version: 3 }),
            usage: vec![samples::gpu_usage()],
            gpu_trouble: Some(String::from("the driver does not answer")),
            unpausable: vec![samples::attempt()],
            warnings: vec![(samples::attempt(), "no venv".into())],
            confinement: Some(samples::confinement()),
            host: samples::worker().host,
            metrics: [(samples::attempt(), Default::default())].into(),
        }),
    ];
    for report in reports {
        session.outbound.send(report.clone()).await.unwrap();
        assert_eq!(inbound.next().await, Some(Ok(report)));
    }

    let answers = [
        ControllerMessage::Welcome(Welcome {
            tenancy: drigs_core::model::Tenancy::Unclaimed,
            protection: true,
            removed_users: Default::default(),
            gpus: Default::default(),
            maintenance: true,
            retention: Some(Millis(7)),
            worker: WorkerId(3),
            epoch: Epoch(2),
            cluster_id: "c".into(),
            term: 5,
            controllers: vec!["10.0.0.5:7070".into()],
            lease: Millis(10_000),
            lost_after: LostAfter::Keep,
        }),
        ControllerMessage::Redirect { leader: Some("10.0.0.6:7070".into()) },
        ControllerMessage::Redirect { leader: None },
        ControllerMessage::Refused { reason: "no".into(), retry: true },
        ControllerMessage::OpenLog { stream: 9, request: samples::log_request() },
        ControllerMessage::Orders {
            answers: 2,
            orders: Assignments {
                stamp: AssignmentStamp { term: 5, index: 8 },
                orders: Vec::new(),
                lease: Millis(10_000),
                renewal: RenewalGrant { version: 3, controllers: [(1, "a:1".into())].into() },
            },
        },
    ];
    for answer in answers {
        outbound.send(answer.clone()).await.unwrap();
        assert_eq!(session.inbound.next().await, Some(Ok(answer)));
    }

    drop(session.outbound);
    assert_eq!(inbound.next().await, None, "closing a session is not an error");
    drop(outbound);
    assert_eq!(session.inbound.next().await, None);
}

#[tokio::test]
async fn array_tasks_share_one_spec_on_the_wire() {
    let mut fixture = start_hub().await;
    let hub = HubClient::dial(&fixture.server.address, Some(TOKEN)).await.unwrap();
    let mut session = hub.session().await.unwrap();
    let (_inbound, _, outbound) = fixture.sessions.recv().await.unwrap();
    let mut spec = samples::spec();
    spec.env.insert("LARGE".into(), "x".repeat(1 << 20));
    let message =
        ControllerMessage::Orders { answers: 1, orders: samples::orders_of_array(spec, 1000) };
    for _ in 0..2 {
        outbound.send(message.clone()).await.unwrap();
        assert!(session.inbound.next().await == Some(Ok(message.clone())));
    }
}

#[tokio::test]
async fn both_ends_notice_when_the_other_is_gone() {
    let mut fixture = start_hub().await;
    let hub = HubClient::dial(&fixture.server.address, Some(TOKEN)).await.unwrap();
    let session = hub.session().await.unwrap();
    let (mut inbound, _, outbound) = fixture.sessions.recv().await.unwrap();
    drop(session);
    let _ = inbound.next().await;
    assert_eq!(inbound.next().await, None);
    outbound.closed().await;

    let mut session = hub.session().await.unwrap();
    let _held = fixture.sessions.recv().await.unwrap();
    fixture.server.kill().await;
    let last = session.inbound.next().await.unwrap().unwrap_err();
    assert_eq!(last.kind, ErrorKind::Unavailable);
    assert_eq!(session.inbound.next().await, None);
}

#[tokio::test]
async fn worker_connection_errors_give_the_cause() {
    let fixture = start_hub().await;
    let hub = HubClient::dial(&fixture.server.address, Some("guess")).await.unwrap();
    assert_eq!(hub.session().await.unwrap_err().kind, ErrorKind::Denied);

    let dead = reserve_address();
    let error = HubClient::dial(&dead, None).await.unwrap_err();
    let message = format!("controller {dead}: connection refused");
    assert_eq!(error, ApiError::new(ErrorKind::Unavailable, message));
    assert_eq!(HubClient::dial("nowhere", None).await.unwrap_err().kind, ErrorKind::Invalid);
}

#[tokio::test]
async fn a_malformed_message_ends_the_session() {
    let mut fixture = start_hub().await;
    let hub = HubClient::dial(&fixture.server.address, Some(TOKEN)).await.unwrap();
    let session = hub.session().await.unwrap();
    let (mut inbound, _, _outbound) = fixture.sessions.recv().await.unwrap();
    let WorkerMessage::Hello(mut absurd) = hello() else { unreachable!() };
    absurd.registration.cpus = drigs_core::model::MilliCpus(u64::MAX);
    session.outbound.send(WorkerMessage::Hello(absurd)).await.unwrap();
    let error = "field `registration.milli_cpus` is above a million cores";
    assert_eq!(inbound.next().await, Some(Err(ApiError::new(ErrorKind::Invalid, error))));
    assert_eq!(inbound.next().await, None);
}

#[tokio::test]
async fn uploads_stop_when_either_end_closes() {
    let mut fixture = start_hub().await;
    let hub = HubClient::dial(&fixture.server.address, Some(TOKEN)).await.unwrap();
    let gone = ApiError::new(ErrorKind::Internal, "the disk is gone");
    let chunks = vec![Ok(samples::chunk(0, "a")), Err(gone.clone()), Ok(samples::chunk(1, "b"))];
    let uploading = tokio::spawn({
        let hub = hub.clone();
        async move { hub.upload_log(4, stream::iter(chunks)).await }
    });
    let (number, mut upload, done) = fixture.uploads.recv().await.unwrap();
    assert_eq!(number, 4);
    assert_eq!(upload.next().await, Some(Ok(samples::chunk(0, "a"))));
    assert_eq!(upload.next().await, Some(Err(gone)));
    assert_eq!(upload.next().await, None, "an error must end the stream");
    done.send(()).unwrap();
    assert_eq!(uploading.await.unwrap(), Ok(()));

    // An endless log whose reader disconnects.
    let polled = Arc::new(Mutex::new(()));
    let alive = Arc::downgrade(&polled);
    let endless = stream::unfold(polled, |held| async move {
        tokio::time::sleep(Duration::from_millis(5)).await;
        Some((Ok(samples::chunk(0, "more")), held))
    });
    let uploading = tokio::spawn(async move { hub.upload_log(5, endless).await });
    let (_, mut upload, done) = fixture.uploads.recv().await.unwrap();
    assert!(upload.next().await.unwrap().is_ok());
    drop((upload, done));
    let error = uploading.await.unwrap().unwrap_err();
    assert_eq!(error, ApiError::new(ErrorKind::NotFound, "the reader disconnected"));
    wait_until_async("the log stream is dropped", async || alive.upgrade().is_none()).await;
}
