//! Workers with a valid token that impersonate another worker or send invalid data.

use std::{collections::BTreeMap, time::Instant};

use drigs_client::{
    api::{ApiError, ErrorKind},
    rpc::{
        hub_client::{HubClient, Session},
        session::{ControllerMessage, Hello, Report, WorkerMessage},
    },
};
use drigs_core::model::{
    AttemptId, AttemptReport, Bytes, EndReason, Ending, Epoch, Gpu, GpuHealth, GpuUuid, JobId,
    MilliCpus, Phase, TaskId, Timestamp, TokenName, WorkerName,
};
use futures::{StreamExt as _, stream};
use test_support::wait::TIMEOUT;
use uuid::Uuid;

use super::{Attack, Fixture};
use crate::access::{hello, open_session};

/// The real worker that the others impersonate.
#[derive(Clone, Debug)]
pub struct Victim {
    pub uuid: Uuid,
    pub gpu: GpuUuid,
    pub attempt: AttemptId,
}

/// An enrolled worker's identity and token.
#[derive(Clone, Debug)]
pub struct Worker {
    pub uuid: Uuid,
    pub token: String,
}

impl Worker {
    /// Enrols a new worker with a join token.
    pub async fn join(leader: &str, join_token: &str) -> Worker {
        let uuid = Uuid::new_v4();
        let token = TokenName::of_worker(uuid).token(rand::random());
        let hub = HubClient::dial(leader, None).await.expect("the leader listens");
        hub.enrol(join_token, uuid, &token).await.expect("enrolment succeeds");
        Worker { uuid, token }
    }

    fn hello(&self) -> Hello {
        match hello(self.uuid, &format!("w-{}", self.uuid)) {
            WorkerMessage::Hello(hello) => *hello,
            WorkerMessage::Report(_) | WorkerMessage::Paths(_) => {
                unreachable!("hello() returns a Hello")
            }
        }
    }

    pub async fn session(&self, leader: &str) -> Result<Session, ApiError> {
        open_session(leader, &self.token).await
    }
}

type Forge = fn(&mut Hello, &Victim);

/// Invalid registrations: a description, a part of the expected error, and the change to a valid hello.
const INVALID_HELLOS: [(&str, &str, Forge); 24] = [
    ("another's identity", "this token does not belong to worker", |it, victim| {
        it.registration.uuid = victim.uuid;
    }),
    ("another's name", "worker-1", |it, _| it.registration.name = WorkerName::from("worker-1")),
    ("another's GPU", "GPU", |it, victim| it.registration.gpus = vec![gpu(victim.gpu.as_str())]),
    ("one GPU twice", "GPU", |it, _| it.registration.gpus = vec![gpu("eve"), gpu("eve")]),
    ("another cluster", "belongs to cluster eve", |it, _| it.cluster_id = Some("eve".into())),
    ("no name", "name", |it, _| it.registration.name = WorkerName::from("")),
    ("a name of two lines", "control characters", |it, _| {
        it.registration.name = WorkerName::from("eve\nFORGED changed who=cluster");
    }),
    ("a name with an escape", "control characters", |it, _| {
        it.registration.name = WorkerName::from("\u{1b}]0;eve\u{7}");
    }),
    ("a name with another escape", "control characters", |it, _| {
        it.registration.name = WorkerName::from("\u{9b}2J");
    }),
    ("a name with NUL", "control characters", |it, _| {
        it.registration.name = WorkerName::from("eve\0");
    }),
    ("an oversized name", "longer", |it, _| {
        it.registration.name = WorkerName::new("e".repeat(1 << 20));
    }),
    ("an address of two lines", "control characters", |it, _| {
        it.registration.address = "127.0.0.1\r\n".into();
    }),
    ("an oversized address", "longer", |it, _| it.registration.address = "1".repeat(1 << 20)),
    ("a version with an escape", "control characters", |it, _| {
        it.registration.version = "\u{1b}c".into();
    }),
    ("an oversized version", "longer", |it, _| it.registration.version = "1".repeat(1 << 20)),
    ("a label with an escape", "control characters", |it, _| {
        it.registration.labels = BTreeMap::from([("a".into(), "\u{1b}[8m".into())]);
    }),
    ("a label's name of two lines", "control characters", |it, _| {
        it.registration.labels = BTreeMap::from([("a\nb".into(), "c".into())]);
    }),
    ("an oversized label", "longer", |it, _| {
        it.registration.labels = BTreeMap::from([("a".into(), "b".repeat(1 << 20))]);
    }),
    ("labels without end", "longer", |it, _| {
        it.registration.labels = (0..9999).map(|it| (it.to_string(), String::new())).collect();
    }),
    ("a GPU with an escape", "control characters", |it, _| {
        it.registration.gpus = vec![gpu("\u{1b}[2J")];
    }),
    ("GPUs without end", "longer", |it, _| {
        it.registration.gpus = (0..9999).map(|it| gpu(&it.to_string())).collect();
    }),
    ("all VRAM there is", "exbibyte", |it, _| {
        it.registration.gpus = vec![Gpu { memory: Bytes(u64::MAX), ..gpu("eve") }];
    }),
    ("all CPUs there are", "million", |it, _| it.registration.cpus = MilliCpus(u64::MAX)),
    ("all memory there is", "exbibyte", |it, _| it.registration.memory = Bytes(u64::MAX)),
];

fn gpu(uuid: &str) -> Gpu {
    Gpu {
        uuid: GpuUuid::from(uuid),
        index: 0,
        model: String::from("T4"),
        memory: Bytes::from_gib(16),
        compute_capability: None,
        health: GpuHealth::Healthy,
    }
}

pub fn attacks(fixture: &Fixture) -> Vec<Attack> {
    let hellos = INVALID_HELLOS.map(|(name, expected, forge)| {
        let (worker, victim, leader) =
            (fixture.worker.clone(), fixture.victim.clone(), fixture.leader.clone());
        Attack::new(format!("a worker with {name}"), async move {
            let mut hello = worker.hello();
            forge(&mut hello, &victim);
            refused(&worker, &leader, hello, expected).await
        })
    });
    let streams = (0..20).map(|stream| {
        let (worker, leader) = (fixture.worker.clone(), fixture.leader.clone());
        Attack::new(format!("an upload to the unrequested log stream {stream}"), async move {
            let hub = HubClient::dial(&leader, Some(&worker.token)).await.map_err(describe)?;
            let forged = stream::iter([Err(ApiError::new(ErrorKind::Internal, "eve"))]);
            match hub.upload_log(stream, forged).await {
                Err(error)
                    if error.message.contains("the reader of this log stream has disconnected") =>
                {
                    Ok(())
                }
                other => Err(format!("{other:?}")),
            }
        })
    });
    hellos
        .into_iter()
        .chain(streams)
        .chain([stale_epoch(fixture), report_before_hello(fixture)])
        .collect()
}

/// Opens a session with `message`, and returns the session and the controller's first reply.
async fn first_reply(
    worker: &Worker,
    leader: &str,
    message: impl Fn() -> WorkerMessage,
) -> Result<(Session, ControllerMessage), String> {
    let began = Instant::now();
    loop {
        let mut session = worker.session(leader).await.map_err(describe)?;
        let _ = session.outbound.send(message()).await;
        match tokio::time::timeout(TIMEOUT, session.inbound.next()).await {
            Ok(Some(Ok(reply))) => return Ok((session, reply)),
            // On an overloaded machine, a keepalive ping can time out. A real worker then reconnects too.
            Ok(Some(Err(error)))
                if error.kind == ErrorKind::Unavailable && began.elapsed() < TIMEOUT => {}
            other => return Err(format!("{other:?}")),
        }
    }
}

/// Registers with `hello`, and returns the session if the controller accepts it.
async fn welcomed(worker: &Worker, leader: &str, hello: &Hello) -> Result<Session, String> {
    match first_reply(worker, leader, || WorkerMessage::Hello(Box::new(hello.clone()))).await? {
        (session, ControllerMessage::Welcome(_)) => Ok(session),
        (_, other) => Err(format!("{other:?}")),
    }
}

async fn refused(
    worker: &Worker,
    leader: &str,
    hello: Hello,
    expected: &str,
) -> Result<(), String> {
    match first_reply(worker, leader, || WorkerMessage::Hello(Box::new(hello.clone()))).await?.1 {
        ControllerMessage::Refused { reason, .. } if reason.contains(expected) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

/// A session must begin with a hello.
fn report_before_hello(fixture: &Fixture) -> Attack {
    let (worker, leader) = (fixture.worker.clone(), fixture.leader.clone());
    Attack::new("a report without a hello", async move {
        let message = || WorkerMessage::Report(report(1, Vec::new()));
        match first_reply(&worker, &leader, message).await?.1 {
            ControllerMessage::Refused { .. } => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
}

/// A worker must not register with an older epoch than its last one.
fn stale_epoch(fixture: &Fixture) -> Attack {
    let (worker, leader) = (fixture.restarted.clone(), fixture.leader.clone());
    Attack::new("a stale worker epoch", async move {
        let mut later = worker.hello();
        later.registration.epoch = Epoch(5);
        let _session = welcomed(&worker, &leader, &later).await?;
        let mut earlier = later;
        earlier.registration.epoch = Epoch(1);
        refused(&worker, &leader, earlier, "stale epoch").await
    })
}

/// Opens a session that reports other workers' attempts as finished, with terminal escapes in every text field.
pub async fn forging_session(fixture: &Fixture) -> Session {
    let worker = &fixture.forger;
    let mut session =
        welcomed(worker, &fixture.leader, &worker.hello()).await.expect("the session opens");
    let AttemptId { task, number } = fixture.victim.attempt;
    let others = (1..=task.job.0 + 3).flat_map(|job| (0..3).map(move |more| (job, number + more)));
    let others = others.flat_map(|(job, number)| {
        let attempt = AttemptId { task: TaskId { job: JobId(job), index: 0 }, number };
        [Epoch(1), Epoch(2), Epoch(3)].map(|epoch| ended(attempt, epoch))
    });
    let forged = WorkerMessage::Report(report(1, others.collect()));
    session.outbound.send(forged).await.expect("the session is open");
    let answered = async {
        while let Some(message) = session.inbound.next().await {
            if matches!(message, Ok(ControllerMessage::Orders { answers: 1, .. })) {
                return;
            }
        }
        panic!("the session ended");
    };
    tokio::time::timeout(TIMEOUT, answered).await.expect("its report is answered");
    session
}

fn ended(attempt: AttemptId, epoch: Epoch) -> AttemptReport {
    let ending = Ending {
        exit_code: Some(0),
        message: Some(String::from("\u{1b}[2Jeve\nFORGED")),
        ..Ending::new(EndReason::Success, Timestamp(0))
    };
    AttemptReport { attempt, epoch, phase: Phase::Ended(ending) }
}

fn report(number: u64, attempts: Vec<AttemptReport>) -> Report {
    Report {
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
        number,
        attempts,
        gpus: None,
        settled: true,
        unwell: Some(String::from("\u{1b}]0;eve\u{7}\u{9b}2J\rready\nFORGED changed who=cluster")),
        leaving: false,
        usage: Vec::new(),
        gpu_trouble: None,
        unpausable: Vec::new(),
        warnings: Vec::new(),
        confinement: None,
        host: None,
        renewal: None,
        metrics: Default::default(),
    }
}

fn describe(error: ApiError) -> String {
    format!("{error:?}")
}
