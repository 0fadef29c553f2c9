//! Sends unauthorized and malformed requests to every route and call of a real cluster. All must be rejected and leave the state
//! unchanged.

mod promise;
mod requests;
mod slow;
mod surface;
mod wire;
mod workers;

use std::{
    fmt::Write as _,
    fs,
    net::SocketAddr,
    process::{Command, Stdio},
};

use drigs_client::api::{Api as _, Consistency, JobFilter};
use drigs_core::model::{
    AttemptId, GpuRequest, GpuUuid, JobId, JobSpec, Request, Role, Service, TaskId, TaskState,
};
use futures::{StreamExt as _, future::BoxFuture, stream};
use serde_json::Value;
use uuid::Uuid;

use self::{
    slow::IdleConnections,
    surface::{Caller, Identity},
    workers::{Victim, Worker},
};
use crate::access::token;
use crate::lab::{DRIGS, Lab, alive, reserve_address, shell, text, wait_until};

/// A request that must be rejected. If it is not, the outcome is an error that contains the response.
pub struct Attack {
    name: String,
    outcome: BoxFuture<'static, Result<(), String>>,
}

/// A cluster in which bob has a running job and a finished job.
pub struct Fixture {
    http: SocketAddr,
    grpc: String,
    leader: String,
    cluster: String,
    secret: String,
    job: JobId,
    callers: Vec<Caller>,
    /// A valid token with the role `user`.
    user: String,
    victim: Victim,
    worker: Worker,
    forger: Worker,
    restarted: Worker,
}

const CONCURRENCY: usize = 32;
const MIN_ATTACKS: usize = 300;
const LINEARIZABLE: Consistency = Consistency::Linearizable;

impl Attack {
    fn new(
        name: impl Into<String>,
        outcome: impl Future<Output = Result<(), String>> + Send + 'static,
    ) -> Attack {
        Attack { name: name.into(), outcome: Box::pin(outcome) }
    }
}

impl Fixture {
    fn new(lab: &Lab) -> Fixture {
        let finished = lab.submit_as("bob", shell("over", "echo secret"));
        lab.wait_for_state(finished, TaskState::Completed);
        let gpus = GpuRequest { count: 1, ..GpuRequest::default() };
        let request = Request { gpus, ..Request::default() };
        let mut spec = JobSpec { request, ..shell("runs", "sleep 600") };
        spec.remote_mut().service = Some(Service { name: "default".into(), ..Service::default() });
        let job = lab.submit_as("bob", spec);
        lab.wait_for_state(job, TaskState::Running);

        let join_token = token(lab, "--role worker --name rack");
        let leader = lab.address(&format!("controller-{}", lab.leader()));
        let join = || lab.wait(Worker::join(&leader, &join_token));
        let (worker, forger, restarted) = (join(), join(), join());
        let user = token(lab, "--user ann --name ann");
        let callers = callers(lab, &join_token, &worker, &user);
        let cluster = lab.wait(lab.client.cluster()).unwrap().cluster_id;
        let http = lab.flag("controller-1", "--http").parse().unwrap();
        Fixture {
            http,
            grpc: lab.address("controller-1"),
            leader,
            cluster,
            secret: lab.token.clone(),
            job,
            callers,
            user,
            victim: victim(lab, job),
            worker,
            forger,
            restarted,
        }
    }

    fn caller(&self, name: &str) -> &Caller {
        self.callers.iter().find(|caller| caller.name == name).expect("the caller is in the list")
    }

    /// Builds an HTTP request with a valid user token.
    fn request(&self, method: &str, path: &str, headers: &str, body: impl AsRef<[u8]>) -> Vec<u8> {
        self.request_by(&self.user, method, path, headers, body.as_ref())
    }

    fn request_by(
        &self,
        token: &str,
        method: &str,
        path: &str,
        headers: &str,
        body: &[u8],
    ) -> Vec<u8> {
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nX-API-Key: {token}\r\n{headers}Content-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        [head.as_bytes(), body].concat()
    }
}

fn callers(lab: &Lab, join_token: &str, worker: &Worker, user: &str) -> Vec<Caller> {
    let admin = token(lab, "--user ada --role admin --name ada");
    let forged = format!("{}zzzz", &admin[..admin.len() - 4]);
    let expired = token(lab, "--user ada --role admin --name brief --expires 1ms");
    let revoked = token(lab, "--user ada --role admin --name gone");
    lab.run_ok(&["token", "delete", "gone"]);
    let viewer = token(lab, "--user vic --role viewer --name vic");
    let truncated = lab.token[1..].to_owned();
    let (anonymous, with_role) = (Identity::Anonymous, Identity::User);
    let caller = |name, token: &str, identity| Caller { name, token: Some(token.into()), identity };
    vec![
        Caller { name: "nobody", token: None, identity: anonymous },
        caller("a caller with a guessed token", "open sesame", anonymous),
        caller("a caller with most of the secret", &truncated, anonymous),
        caller("a caller with a forged token", &forged, anonymous),
        caller("a caller with an expired token", &expired, anonymous),
        caller("a caller with a revoked token", &revoked, anonymous),
        caller("a worker", &worker.token, Identity::Worker),
        caller("a machine that may join", join_token, Identity::Worker),
        caller("a viewer", &viewer, with_role(Role::Viewer)),
        caller("a user", user, with_role(Role::User)),
        caller("an admin", &admin, with_role(Role::Admin)),
    ]
}

fn victim(lab: &Lab, job: JobId) -> Victim {
    let identity = fs::read_to_string(lab.lab_dir().join("worker-1/worker.json")).unwrap();
    let identity: Value = serde_json::from_str(identity.trim_end_matches('\0')).unwrap();
    let uuid: Uuid = identity["uuid"].as_str().and_then(|uuid| uuid.parse().ok()).unwrap();
    let gpus = lab.wait(lab.client.gpus(LINEARIZABLE)).unwrap();
    let number = lab.task(job, 0).attempt;
    let attempt = AttemptId { task: TaskId { job, index: 0 }, number };
    Victim { uuid, gpu: GpuUuid::from(gpus[0].uuid.as_str()), attempt }
}

/// Returns the cluster state that clients can see, without values that change on their own.
fn visible_state(lab: &Lab) -> String {
    let filter = JobFilter { finished: true, limit: 1000, ..JobFilter::default() };
    let jobs = lab.wait(lab.client.jobs(filter, LINEARIZABLE)).unwrap().jobs;
    let mut summary = String::new();
    for job in jobs {
        let _ = writeln!(
            summary,
            "{} {} of {}, priority {}: {} on {:?}",
            job.job_id, job.name, job.user, job.priority, job.status, job.workers
        );
    }
    let _ = writeln!(summary, "{:#?}", lab.wait(lab.client.queues(LINEARIZABLE)).unwrap());
    let _ = writeln!(summary, "{:#?}", lab.wait(lab.client.rules(LINEARIZABLE)).unwrap());
    let _ = writeln!(summary, "{:#?}", lab.wait(lab.client.tokens(LINEARIZABLE)).unwrap());
    let members = lab.wait(lab.client.cluster()).unwrap().members;
    let members =
        members.iter().map(|it| format!("{} {} {}\n", it.id, it.address, it.role != "LEARNER"));
    summary.extend(members);
    summary
}

/// Returns the applied index and state hash of each controller.
fn hashes(lab: &Lab) -> Vec<(u64, String)> {
    let ask = |id: u64| {
        let http = lab.flag(&format!("controller-{id}"), "--http").parse().unwrap();
        let request = b"GET /v1/health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        let reply = lab.wait(wire::send_raw(http, request));
        let (_, body) = reply.text.split_once("\r\n\r\n").expect("a response");
        let health: Value = serde_json::from_str(body).expect("JSON");
        (health["applied"].as_u64().unwrap_or(0), health["state_hash"].to_string())
    };
    (1..=3).map(ask).collect()
}

fn wait_for_same_state(lab: &Lab) {
    wait_until("all replicas have the same state", || {
        let hashes = hashes(lab);
        hashes.iter().all(|hash| *hash == hashes[0])
    });
}

#[test]
fn every_unauthorized_or_malformed_request_is_rejected() {
    // The requests load the machine, and many of them need the leader to stay the same.
    let env = [("DRIGS_ELECTION_MIN", "10s"), ("DRIGS_ELECTION_MAX", "15s")];
    let lab = Lab::start_with(
        &["--controllers", "3", "--workers", "1", "--gpus", "simulated:1xT4", "--lease", "1m"],
        &env,
    );
    let fixture = Fixture::new(&lab);
    // A follower accepts a revoked token until it has applied the revocation.
    wait_for_same_state(&lab);
    let (before, pids) =
        (visible_state(&lab), [1, 2, 3].map(|id| lab.pid(&format!("controller-{id}"))));
    let idle = lab.wait(IdleConnections::open(fixture.http, fixture.grpc.parse().unwrap()));

    let mut attacks = lab.wait(surface::attacks(&fixture));
    attacks.extend(requests::attacks(&fixture));
    attacks.extend(workers::attacks(&fixture));
    let count = attacks.len();
    assert!(count >= MIN_ATTACKS, "only {count} attacks");
    let outcomes = attacks.into_iter().map(|Attack { name, outcome }| async move {
        outcome.await.err().map(|answer| format!("{name}: {answer:.300}\n"))
    });
    let accepted = stream::iter(outcomes).buffer_unordered(CONCURRENCY);
    let accepted: Vec<String> = lab.wait(accepted.filter_map(std::future::ready).collect());
    assert!(
        accepted.is_empty(),
        "{} of {count} got through:\n{}",
        accepted.len(),
        accepted.concat()
    );

    let forger = lab.wait(workers::forging_session(&fixture));
    for words in ["workers", "workers -o wide", "gpus", "jobs -a", "inspect w2", "inspect w3"] {
        let shown = text(&lab.drigs(&words.split(' ').collect::<Vec<_>>()));
        let control = shown.chars().find(|c| c.is_control() && *c != '\n');
        assert_eq!(control, None, "drigs {words}: {shown:?}");
        assert!(!shown.lines().any(|line| line.starts_with("FORGED")), "drigs {words}: {shown}");
    }
    drop(forger);

    assert_eq!(visible_state(&lab), before);
    for (id, pid) in (1..).zip(pids) {
        let log = lab.log(&format!("controller-{id}"));
        assert!(alive(pid) && !log.contains("panicked"), "controller {id}: {log}");
        assert!(!log.lines().any(|line| line.starts_with("FORGED")), "controller {id}: {log}");
    }
    wait_for_same_state(&lab);
    let job = lab.submit(shell("after", "true"));
    lab.wait_for_state(job, TaskState::Completed);
    lab.wait(idle.wait_until_closed());
}

#[test]
fn rate_limited_callers_get_a_retry_delay() {
    let env = [("DRIGS_CALLS_PER_SECOND", "1")];
    let lab = Lab::start_with(&["--workers", "0"], &env);
    let (ann, bob) = (token(&lab, "--user ann --name ann"), token(&lab, "--user bob --name bob"));
    let http = lab.flag("controller-1", "--http").parse().unwrap();
    let list_queues = |token: &str| {
        let head = "GET /v1/queues HTTP/1.1\r\nHost: x\r\nConnection: close\r\nX-API-Key: ";
        lab.wait(wire::send_raw(http, format!("{head}{token}\r\n\r\n").as_bytes()))
    };
    // The limit is a burst of ten calls, then one per second.
    let mut reply = list_queues(&ann);
    wait_until("ann is rate limited over HTTP", || {
        reply = list_queues(&ann);
        reply.statuses != [200]
    });
    assert_eq!(reply.statuses, [429], "{}", reply.text);
    assert!(reply.text.to_lowercase().contains("\r\nretry-after: 1\r\n"), "{}", reply.text);
    let call = || wire::Call::new("Controller/ListQueues", "{}").with_token(Some(&ann));
    let mut status = lab.wait(call().send(&lab.controllers));
    wait_until("ann is rate limited over gRPC", || {
        status = lab.wait(call().send(&lab.controllers));
        status.code() != tonic::Code::Ok
    });
    assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{status:?}");
    assert_eq!(status.metadata().get("grpc-retry-pushback-ms").unwrap(), "1000");
    assert_eq!(list_queues(&bob).statuses, [200], "other users are not limited");
    assert_eq!(list_queues(&lab.token).statuses, [200]);
}

/// Models `drigs server` on a laptop that also runs a browser.
#[test]
fn cross_site_requests_are_rejected_when_no_token_is_needed() {
    let dir = tempfile::tempdir().unwrap();
    let (grpc, http) = (reserve_address(), reserve_address());
    let mut server = Command::new(DRIGS)
        .args(["controller", "--listen", &grpc, "--http", &http, "--data-dir"])
        .arg(dir.path())
        .env_remove("DRIGS_TOKEN")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let ask = |host: &str, more: &str| {
        let body = r#"{"execution": {"entrypoint": "true"}, "hold": true}"#;
        let length = body.len();
        // An HTML form can send this request without a CORS preflight.
        let head = format!(
            "POST /v1/jobs HTTP/1.1\r\nHost: {host}\r\n{more}Connection: close\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\n\r\n"
        );
        runtime.block_on(wire::send_raw(http.parse().unwrap(), (head + body).as_bytes())).statuses
    };
    wait_until("the server listens", || std::net::TcpStream::connect(&http).is_ok());
    wait_until("the server accepts jobs", || ask(&http, "") == [201]);
    assert_eq!(ask(&http, &format!("Origin: http://{http}\r\n")), [201], "the dashboard");
    assert_eq!(ask(&http, "Origin: http://evil.example\r\n"), [403]);
    assert_eq!(ask(&http, "Sec-Fetch-Site: cross-site\r\n"), [403]);
    assert_eq!(ask("evil.example", "Origin: http://evil.example\r\n"), [403], "DNS rebinding");
    server.kill().unwrap();
    server.wait().unwrap();
}
