//! Access control on a real cluster: every API call is made with every kind of token.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    time::{Duration, Instant},
};

use drigs_client::api::{
    Answer, Api, ApiError, Consistency, ErrorKind, JobAction, JobFilter, LogRequest, MemberAction,
    SubmitRequest, TargetRef, TaskFilter, WorkerAction, new_key,
};
use drigs_client::rpc::{
    client::{Client, ClientConfig},
    connector::Connector,
    hub_client::{HubClient, Session},
    session::{ControllerMessage, Hello, RegisterWorker, WorkerMessage},
};
use drigs_core::model::{
    Backend, Bytes, Epoch, Grant, JobId, JobSpec, MilliCpus, Policy, Queue, QueueName, Role,
    RuleChange, TaskId, TaskState, TokenChange, TokenHash, TokenName, UserName, WorkerName,
};
use expect_test::expect;
use futures::StreamExt as _;
use uuid::Uuid;

use crate::lab::{Lab, TIMEOUT, shell, wait_until};

const LINEARIZABLE: Consistency = Consistency::Linearizable;

fn config(lab: &Lab, token: &str) -> ClientConfig {
    ClientConfig {
        controllers: lab.controllers.split(',').map(str::to_owned).collect(),
        token: Some(token.to_owned()),
        deadline: Duration::from_secs(20),
    }
}

pub fn client(lab: &Lab, token: &str) -> Client {
    lab.wait(async { Client::new(config(lab, token)) }).unwrap()
}

/// Creates a token with `drigs token create FLAGS` and returns it.
pub fn token(lab: &Lab, flags: &str) -> String {
    let words = format!("token create {flags}");
    let output = lab.drigs(&words.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{}", crate::lab::text(&output));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Like [`token`], but waits until every controller has the token. A follower waits only briefly for a token that it lacks.
pub fn replicated_token(lab: &Lab, flags: &str) -> String {
    let created = token(lab, flags);
    wait_until("every controller has caught up", || {
        let cluster = lab.wait(lab.client.cluster());
        cluster.is_ok_and(|it| it.members.iter().all(|member| member.applied == it.last_log))
    });
    created
}

/// Two held jobs, one of ann and one of bob, and a finished job with output.
struct Fixture {
    own: JobId,
    others: JobId,
    finished: JobId,
}

impl Fixture {
    fn new(lab: &Lab) -> Fixture {
        let held = || JobSpec { held: true, ..shell("held", "true") };
        let finished = lab.submit_as("bob", shell("over", "echo secret"));
        lab.wait_for_state(finished, TaskState::Completed);
        Fixture {
            own: lab.submit_as("ann", held()),
            others: lab.submit_as("bob", held()),
            finished,
        }
    }

    /// Makes every API call. Returns the allowed calls, the denied calls and the first denial of a change.
    fn try_all_calls(&self, lab: &Lab, api: &Client) -> String {
        let (mut allowed, mut denied, mut why) = (Vec::new(), Vec::new(), None);
        for (name, answer) in self.calls(api) {
            match lab.wait(answer) {
                Err(error) if error.kind == ErrorKind::Denied => {
                    denied.push(name);
                    why = why.or(Some(error.message).filter(|_| name != "logs"));
                }
                // Any other error means that authorization passed.
                Ok(()) | Err(_) => allowed.push(name),
            }
        }
        let why = why.unwrap_or_default();
        format!("may: {}\nmay not: {}\n{why}\n", allowed.join(", "), denied.join(", "))
    }

    fn calls(&self, api: &Client) -> Vec<(&'static str, Answer<()>)> {
        let task = TaskId { job: self.finished, index: 0 };
        let log = LogRequest {
            task,
            attempt: None,
            node: 0,
            rank: None,
            follow: false,
            tail: None,
            from: 0,
            times: false,
        };
        let filter = JobFilter { limit: 10, ..JobFilter::default() };
        let tasks = TaskFilter {
            job: self.finished,
            index: None,
            states: Vec::new(),
            limit: 10,
            after: None,
        };
        let submission = SubmitRequest {
            spec: JobSpec { held: true, ..shell("new", "true") },
            user: UserName::from("bob"),
            key: new_key(),
            strict: false,
            dry_run: false,
            user_is_meant: false,
        };
        let act = |job, action| api.act(TargetRef::Job(job), action, UserName::from("bob"));
        let grant = Grant::Person { user: UserName::from("eve"), role: Role::Admin };
        let (name, hash) = (TokenName::from("eve"), TokenHash::of("drigs_eve_0"));
        let create = TokenChange::Create { name: name.clone(), hash, grant, lifetime: None };
        let worker = |action| api.act_on_worker("worker-1".into(), action);
        vec![
            ("jobs", discard_reply(api.jobs(filter, LINEARIZABLE))),
            ("job", discard_reply(api.job(self.others, LINEARIZABLE))),
            ("tasks", discard_reply(api.tasks(tasks, LINEARIZABLE))),
            ("explain", discard_reply(api.explain(TargetRef::Job(self.others), LINEARIZABLE))),
            ("wait", discard_reply(api.wait(vec![self.finished], Duration::ZERO))),
            ("logs", discard_reply(api.logs(log))),
            ("workers", discard_reply(api.workers(LINEARIZABLE))),
            ("gpus", discard_reply(api.gpus(LINEARIZABLE))),
            ("queues", discard_reply(api.queues(LINEARIZABLE))),
            ("rules", discard_reply(api.rules(LINEARIZABLE))),
            ("status", discard_reply(api.status(Consistency::Stale))),
            ("cluster", discard_reply(api.cluster())),
            ("submit", discard_reply(api.submit(submission))),
            ("hold own", discard_reply(act(self.own, JobAction::Hold))),
            ("hold", discard_reply(act(self.others, JobAction::Hold))),
            ("release", discard_reply(act(self.others, JobAction::Release))),
            ("requeue", discard_reply(act(self.finished, JobAction::Requeue))),
            ("update", discard_reply(act(self.others, JobAction::SetPriority(9)))),
            ("cancel", discard_reply(act(self.others, JobAction::Cancel))),
            ("drain", worker(WorkerAction::Drain { reason: "eve".into() })),
            ("resume", worker(WorkerAction::Resume)),
            ("forget", worker(WorkerAction::Forget)),
            ("put queue", api.put_queue("eve".into(), Queue::default())),
            ("change rules", api.change_rules(RuleChange::Policy(Policy::default()))),
            ("tokens", discard_reply(api.tokens(LINEARIZABLE))),
            ("create token", api.change_tokens(create)),
            ("revoke token", api.change_tokens(TokenChange::Revoke { name })),
            ("change members", api.act_on_members(MemberAction::Remove { id: 9 })),
            ("backup", discard_reply(api.backup())),
        ]
    }
}

fn discard_reply<T: 'static>(answer: Answer<T>) -> Answer<()> {
    Box::pin(async move { answer.await.map(drop) })
}

#[test]
fn each_role_allows_exactly_its_calls() {
    let lab = Lab::start(&["--workers", "1", "--controllers", "3"]);
    let fixture = Fixture::new(&lab);
    let outcome_for =
        |flags: &str| fixture.try_all_calls(&lab, &client(&lab, &replicated_token(&lab, flags)));
    expect![[r#"
        may: jobs, job, tasks, explain, wait, workers, gpus, queues, rules, status, cluster
        may not: logs, submit, hold own, hold, release, requeue, update, cancel, drain, resume, forget, put queue, change rules, tokens, create token, revoke token, change members, backup
        the role user is required to submit jobs, and token `ann-sees` has the role viewer
    "#]].assert_eq(&outcome_for("--user ann --role viewer --name ann-sees"));
    expect![[r#"
        may: jobs, job, tasks, explain, wait, workers, gpus, queues, rules, status, cluster, submit, hold own
        may not: logs, hold, release, requeue, update, cancel, drain, resume, forget, put queue, change rules, tokens, create token, revoke token, change members, backup
        job 3 belongs to bob: the role admin is required to hold jobs of other users
    "#]].assert_eq(&outcome_for("--user ann --name ann-works"));
    expect![[r#"
        may: jobs, job, tasks, explain, wait, logs, workers, gpus, queues, rules, status, cluster, submit, hold own, hold, release, requeue, update, cancel, drain, resume, forget, put queue, change rules, tokens, create token, revoke token, change members, backup
        may not: 

    "#]].assert_eq(&outcome_for("--user ann --role admin --name ann-rules"));

    lab.run_ok(&["queue", "set", "lab", "--users", "ann"]);
    let submitted = |flags: &str| {
        let request = SubmitRequest {
            spec: JobSpec { queue: QueueName::from("lab"), held: true, ..shell("theirs", "true") },
            user: UserName::from("ann"),
            key: new_key(),
            strict: false,
            dry_run: false,
            user_is_meant: false,
        };
        let api = client(&lab, &replicated_token(&lab, flags));
        lab.wait(api.submit(request)).map_err(|error| error.message)
    };
    assert!(submitted("--user ann --name ann-again").is_ok());
    let others = "user bob cannot submit to queue `lab`; see `drigs queue list -o wide`";
    assert_eq!(submitted("--user bob --name bob"), Err(others.to_owned()));

    // With a user token, the job belongs to the token's user, whichever user the request names.
    let filter = JobFilter { name: Some("new".into()), limit: 10, ..JobFilter::default() };
    let jobs = lab.wait(lab.client.jobs(filter, LINEARIZABLE)).unwrap().jobs;
    let owners: Vec<&str> = jobs.iter().map(|job| job.user.as_str()).collect();
    assert_eq!(owners, ["bob", "ann"], "only the admin may submit as bob");
}

#[test]
fn every_call_is_denied_without_a_valid_token() {
    let lab = Lab::start(&["--workers", "1"]);
    let fixture = Fixture::new(&lab);
    let assert_all_denied = |api: &Client, message: &str| {
        let all: Vec<_> = fixture.calls(api).into_iter().map(|(name, _)| name).collect();
        let expected = format!("may: \nmay not: {}\n{message}\n", all.join(", "));
        assert_eq!(fixture.try_all_calls(&lab, api), expected);
    };
    let wrong = "invalid token: check --token-file or DRIGS_TOKEN";

    let good = token(&lab, "--user ann --role admin --name ann");
    let forged = format!("{}zzzz", &good[..good.len() - 4]);
    assert_all_denied(&client(&lab, &forged), wrong);

    let short_lived =
        client(&lab, &token(&lab, "--user ann --role admin --name brief --expires 1ms"));
    let expired = "the token `brief` has expired: ask an admin for another";
    wait_until("the token has expired", || lab.wait(short_lived.cluster()).is_err());
    assert_all_denied(&short_lived, expired);

    let joining_worker = client(&lab, &token(&lab, "--role worker --name rack"));
    assert_all_denied(
        &joining_worker,
        "token `rack` is a worker token and cannot call the client API; use a user token",
    );

    // Only controllers may mark a call as forwarded.
    let forwarding = Client::forwarding(Connector::Tcp, config(&lab, &good));
    let forwarding = lab.wait(async { forwarding }).unwrap();
    let refused = |api: &Client| lab.wait(api.cluster()).unwrap_err();
    assert_eq!(refused(&forwarding), ApiError::new(ErrorKind::Denied, wrong));

    let ann = client(&lab, &good);
    assert!(lab.wait(ann.cluster()).is_ok());
    lab.run_ok(&["token", "delete", "ann"]);
    assert_eq!(refused(&ann), ApiError::new(ErrorKind::Denied, wrong));
    assert_eq!(lab.job(fixture.others).job.user.as_str(), "bob", "the cluster still serves");
}

#[test]
fn a_controller_that_is_behind_asks_for_a_retry_instead_of_refusing() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "0"]);
    let job = lab.submit_as("ann", JobSpec { held: true, ..shell("held", "true") });
    let ann = token(&lab, "--user ann --role user --name ann");
    let address = lab.start_controller(4);
    let direct = |token: &str, seconds| {
        let (controllers, deadline) = (vec![address.clone()], Duration::from_secs(seconds));
        let config = ClientConfig { controllers, deadline, ..config(&lab, token) };
        lab.wait(async { Client::new(config) }).unwrap()
    };
    let cancel = |api: &Client| {
        lab.wait(api.act(TargetRef::Job(job), JobAction::Cancel, UserName::from("ann")))
    };
    wait_until("controller 4 listens", || lab.wait(direct(&lab.token, 3).cluster()).is_ok());

    // Its state is empty, so it knows neither the token nor that the cluster supports the idempotency key of a cancellation.
    for token in [&ann, &lab.token] {
        let error = cancel(&direct(token, 3)).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    }

    lab.run_ok(&["cluster", "add", "4", &address]);
    cancel(&direct(&ann, 20)).unwrap();
    let forged = format!("{}zzzz", &ann[..ann.len() - 4]);
    assert_eq!(cancel(&direct(&forged, 20)).unwrap_err().kind, ErrorKind::Denied);
}

pub fn hello(worker: Uuid, name: &str) -> WorkerMessage {
    WorkerMessage::Hello(Box::new(Hello {
        reserved_memory: Default::default(),
        is_pinned: false,
        registration: RegisterWorker {
            uuid: worker,
            name: WorkerName::from(name),
            epoch: Epoch(1),
            address: String::from("127.0.0.1"),
            version: String::from("test"),
            cpus: MilliCpus::from_cores(1),
            memory: Bytes::from_gib(1),
            gpus: Vec::new(),
            labels: BTreeMap::new(),
            backends: [Backend::Native].into(),
            ephemeral: false,
            lease: None,
            topology: None,
            leaves_at: None,
            capabilities: drigs_core::model::Capabilities::ALL,
            tenancy: Default::default(),
        },
        incarnation: Uuid::new_v4(),
        cluster_id: None,
        owed: Vec::new(),
        clock: 0,
    }))
}

/// Opens a worker session with `token`.
pub async fn open_session(address: &str, token: &str) -> Result<Session, ApiError> {
    let began = Instant::now();
    loop {
        let opening = async { HubClient::dial(address, Some(token)).await?.session().await };
        match opening.await {
            // On an overloaded machine, one try can exceed the client's timeout of a second.
            Err(error) if error.kind == ErrorKind::Unavailable && began.elapsed() < TIMEOUT => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            result => return result,
        }
    }
}

/// Opens a session as `worker` with `token`. Returns the session and the controller's first reply.
async fn greet(address: &str, token: &str, worker: Uuid) -> Result<(Session, String), ApiError> {
    let mut session = open_session(address, token).await?;
    let _ = session.outbound.send(hello(worker, &format!("w-{worker}"))).await;
    let reply = match session.inbound.next().await {
        Some(Ok(ControllerMessage::Welcome(_))) => String::from("welcome"),
        Some(Ok(ControllerMessage::Refused { reason, .. })) => reason,
        other => format!("{other:?}"),
    };
    Ok((session, reply))
}

#[test]
fn a_worker_token_is_valid_only_for_its_own_worker() {
    let lab = Lab::start(&["--workers", "1"]);
    let (fixture, address) = (Fixture::new(&lab), lab.controllers.clone());
    let join_token = token(&lab, "--role worker --name rack --uses 2");
    let workers = [1, 2, 3].map(Uuid::from_u128);
    let own = workers.map(|worker| TokenName::of_worker(worker).token([7; 32]));
    let enrol = |join_token: &str, worker: usize| {
        let enrolled = lab.wait(async {
            let hub = HubClient::dial(&address, None).await?;
            hub.enrol(join_token, workers[worker], &own[worker]).await
        });
        enrolled.map_err(|error: ApiError| ApiError { at: None, ..error })
    };
    let denied = |message: &str| ApiError::new(ErrorKind::Denied, message);
    let greeted = |token: &str, worker: usize| lab.wait(greet(&address, token, workers[worker]));
    let reply = |token: &str, worker: usize| greeted(token, worker).map(|(_, reply)| reply);

    // Enrolment needs a join token, and each new worker consumes one of its uses.
    let ann = token(&lab, "--user ann --role admin --name ann");
    let user_token_error = "token `ann` is a user token; workers need a join token from `drigs token create --role worker`";
    assert_eq!(enrol(&ann, 0), Err(denied(user_token_error)));
    assert_eq!(reply(&ann, 0), Err(denied(user_token_error)));
    let exhausted = "join token `rack` is invalid, expired or used up; ask an admin for a new one";
    let results = [0, 0, 1, 2].map(|worker| enrol(&join_token, worker));
    assert_eq!(results, [Ok(()), Ok(()), Ok(()), Err(denied(exhausted))]);
    let wrong = "invalid token: check --token-file or DRIGS_TOKEN";
    assert_eq!(reply(&own[2], 2), Err(denied(wrong)));

    let (mut session, welcome) = greeted(&own[0], 0).unwrap();
    assert_eq!(welcome, "welcome");
    let other = format!(
        "this token does not belong to worker {}; each worker needs its own token",
        workers[1]
    );
    assert_eq!(reply(&own[0], 1), Ok(other));
    let joining = format!(
        "this token does not belong to worker {}; each worker needs its own token",
        workers[0]
    );
    assert_eq!(reply(&join_token, 0), Ok(joining));

    // A worker token allows no client call.
    let name = TokenName::of_worker(workers[0]);
    let answers = fixture.try_all_calls(&lab, &client(&lab, &own[0]));
    assert!(answers.starts_with("may: \n"), "{answers}");
    assert!(answers.contains(&format!("token `{name}` is a worker token")), "{answers}");

    lab.run_ok(&["token", "delete", name.as_str()]);
    while lab.wait(session.inbound.next()).is_some() {}
    assert_eq!(reply(&own[0], 0), Err(denied(wrong)));
}

#[test]
fn a_joined_worker_no_longer_needs_its_join_token() {
    let mut lab = Lab::start(&["--lease", "4s", "--workers", "1", "--controllers", "3"]);
    let (dir, file) = (lab.lab_dir().join("joined"), lab.lab_dir().join("invitation"));
    fs::write(&file, replicated_token(&lab, "--role worker --name rack --uses 1")).unwrap();
    let path = |path: &Path| path.to_str().unwrap().to_owned();
    let (data_dir, token_file) = (path(&dir), path(&file));
    let flags = [
        ("--data-dir", data_dir.as_str()),
        ("--token-file", &token_file),
        ("--name", "joined"),
        ("--label", "place=rack"),
    ];
    lab.change_command("worker-1", "joined", &flags);
    lab.restart("joined");
    let has_status = |lab: &Lab, status: &str| {
        let workers = lab.wait(lab.client.workers(LINEARIZABLE)).unwrap_or_default();
        workers.iter().any(|worker| worker.name == "joined" && worker.status == status)
    };
    wait_until("the worker has joined", || has_status(&lab, "READY"));
    let mode = fs::metadata(dir.join("token")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    lab.run_ok(&["token", "delete", "rack"]);
    lab.kill("joined");
    lab.restart("joined");
    let labels = || BTreeMap::from([(String::from("place"), String::from("rack"))]);
    let job = lab.submit(JobSpec { labels: labels(), ..shell("there", "true") });
    lab.wait_for_state(job, TaskState::Completed);

    let tokens = lab.wait(lab.client.tokens(LINEARIZABLE)).unwrap();
    let [own] = &tokens[..] else { panic!("{tokens:?}") };
    lab.run_ok(&["token", "delete", own.name.as_str()]);
    wait_until("the worker is unreachable", || has_status(&lab, "UNREACHABLE"));
}
