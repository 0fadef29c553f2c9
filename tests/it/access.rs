//! Access control on a real cluster: every API call is made with every kind of token.

use std::{
    collections::BTreeMap, fs, os::unix::fs::PermissionsExt as _, path::Path, time::Duration,
};

use drigs::model::{
    Backend, Bytes, Epoch, Grant, JobId, JobSpec, MilliCpus, Policy, Queue, QueueName, Role,
    RuleChange, TaskId, TaskState, TokenChange, TokenHash, TokenName, UserName, WorkerName,
};
use drigs::rpc::{
    api::{
        Answer, Api, ApiError, Consistency, ErrorKind, JobAction, JobFilter, LogRequest,
        MemberAction, SubmitRequest, TargetRef, TaskFilter, WorkerAction, new_key,
    },
    client::{Client, ClientConfig},
    hub_client::{HubClient, Session},
    session::{ControllerMessage, Hello, RegisterWorker, WorkerMessage},
    connector::Connector,
};
use expect_test::expect;
use futures::StreamExt as _;
use uuid::Uuid;

use crate::lab::{Lab, shell, wait_until};

const NOW: Consistency = Consistency::Linearizable;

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

/// Two held jobs, one of ann and one of bob, and a finished job with output.
struct Scene {
    own: JobId,
    others: JobId,
    over: JobId,
}

impl Scene {
    fn set(lab: &Lab) -> Scene {
        let held = || JobSpec { held: true, ..shell("held", "true") };
        let over = lab.submit_as("bob", shell("over", "echo secret"));
        lab.wait_for_state(over, TaskState::Completed);
        Scene { own: lab.submit_as("ann", held()), others: lab.submit_as("bob", held()), over }
    }

    /// Makes every API call. Returns the allowed calls, the denied calls and the first denial message.
    fn attack(&self, lab: &Lab, api: &Client) -> String {
        let (mut allowed, mut denied, mut why) = (Vec::new(), Vec::new(), None);
        for (name, answer) in self.calls(api) {
            match lab.wait(answer) {
                Err(error) if error.kind == ErrorKind::Denied => {
                    denied.push(name);
                    why.get_or_insert(error.message);
                }
                // Any other error means that authorization passed.
                Ok(()) | Err(_) => allowed.push(name),
            }
        }
        let why = why.unwrap_or_default();
        format!("may: {}\nmay not: {}\n{why}\n", allowed.join(", "), denied.join(", "))
    }

    fn calls(&self, api: &Client) -> Vec<(&'static str, Answer<()>)> {
        let task = TaskId { job: self.over, index: 0 };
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
        let tasks =
            TaskFilter { job: self.over, index: None, states: Vec::new(), limit: 10, after: None };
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
            ("jobs", heard(api.jobs(filter, NOW))),
            ("job", heard(api.job(self.others, NOW))),
            ("tasks", heard(api.tasks(tasks, NOW))),
            ("explain", heard(api.explain(TargetRef::Job(self.others), NOW))),
            ("wait", heard(api.wait(vec![self.over], Duration::ZERO))),
            ("logs", heard(api.logs(log))),
            ("workers", heard(api.workers(NOW))),
            ("gpus", heard(api.gpus(NOW))),
            ("queues", heard(api.queues(NOW))),
            ("rules", heard(api.rules(NOW))),
            ("status", heard(api.status(Consistency::Stale))),
            ("cluster", heard(api.cluster())),
            ("submit", heard(api.submit(submission))),
            ("hold own", heard(act(self.own, JobAction::Hold))),
            ("hold", heard(act(self.others, JobAction::Hold))),
            ("release", heard(act(self.others, JobAction::Release))),
            ("requeue", heard(act(self.over, JobAction::Requeue))),
            ("update", heard(act(self.others, JobAction::SetPriority(9)))),
            ("cancel", heard(act(self.others, JobAction::Cancel))),
            ("drain", worker(WorkerAction::Drain { reason: "eve".into() })),
            ("resume", worker(WorkerAction::Resume)),
            ("forget", worker(WorkerAction::Forget)),
            ("put queue", api.put_queue("eve".into(), Queue::default())),
            ("change rules", api.change_rules(RuleChange::Policy(Policy::default()))),
            ("tokens", heard(api.tokens(NOW))),
            ("create token", api.change_tokens(create)),
            ("revoke token", api.change_tokens(TokenChange::Revoke { name })),
            ("change members", api.act_on_members(MemberAction::Remove { id: 9 })),
            ("backup", heard(api.backup())),
        ]
    }
}

fn heard<T: 'static>(answer: Answer<T>) -> Answer<()> {
    Box::pin(async move { answer.await.map(drop) })
}

#[test]
fn every_role_may_do_its_part_and_no_more() {
    let lab = Lab::start(&["--workers", "1", "--controllers", "3"]);
    let scene = Scene::set(&lab);
    let seen = |flags: &str| scene.attack(&lab, &client(&lab, &token(&lab, flags)));
    expect![[r#"
        may: jobs, job, tasks, explain, wait, logs, workers, gpus, queues, rules, status, cluster
        may not: submit, hold own, hold, release, requeue, update, cancel, drain, resume, forget, put queue, change rules, tokens, create token, revoke token, change members, backup
        to submit jobs needs the role user: the token `ann-sees` has the role viewer
    "#]].assert_eq(&seen("--user ann --role viewer --name ann-sees"));
    expect![[r#"
        may: jobs, job, tasks, explain, wait, logs, workers, gpus, queues, rules, status, cluster, submit, hold own
        may not: hold, release, requeue, update, cancel, drain, resume, forget, put queue, change rules, tokens, create token, revoke token, change members, backup
        job 3 is bob's: to hold jobs of others needs the role admin
    "#]].assert_eq(&seen("--user ann --name ann-works"));
    expect![[r#"
        may: jobs, job, tasks, explain, wait, logs, workers, gpus, queues, rules, status, cluster, submit, hold own, hold, release, requeue, update, cancel, drain, resume, forget, put queue, change rules, tokens, create token, revoke token, change members, backup
        may not: 

    "#]].assert_eq(&seen("--user ann --role admin --name ann-rules"));

    lab.done(&["queue-set", "lab", "--users", "ann"]);
    let submitted = |flags: &str| {
        let request = SubmitRequest {
            spec: JobSpec { queue: QueueName::from("lab"), held: true, ..shell("theirs", "true") },
            user: UserName::from("ann"),
            key: new_key(),
            strict: false,
            dry_run: false,
            user_is_meant: false,
        };
        lab.wait(client(&lab, &token(&lab, flags)).submit(request)).map_err(|error| error.message)
    };
    assert!(submitted("--user ann --name ann-again").is_ok());
    let others = "queue `lab` does not take jobs of bob; `drigs queues -o wide` says whose";
    assert_eq!(submitted("--user bob --name bob"), Err(others.to_owned()));

    // With a user token, the job belongs to the token's user, whichever user the request names.
    let filter = JobFilter { name: Some("new".into()), limit: 10, ..JobFilter::default() };
    let jobs = lab.wait(lab.client.jobs(filter, NOW)).unwrap().jobs;
    let owners: Vec<&str> = jobs.iter().map(|job| job.user.as_str()).collect();
    assert_eq!(owners, ["bob", "ann"], "only the admin may submit as bob");
}

#[test]
fn whoever_has_no_good_token_is_told_nothing() {
    let lab = Lab::start(&["--workers", "1", "--controllers", "1"]);
    let scene = Scene::set(&lab);
    let nothing = |api: &Client, says: &str| {
        let all: Vec<_> = scene.calls(api).into_iter().map(|(name, _)| name).collect();
        let expected = format!("may: \nmay not: {}\n{says}\n", all.join(", "));
        assert_eq!(scene.attack(&lab, api), expected);
    };
    let wrong = "the token is not this cluster's: check --token-file or DRIGS_TOKEN";

    let good = token(&lab, "--user ann --role admin --name ann");
    let forged = format!("{}zzzz", &good[..good.len() - 4]);
    nothing(&client(&lab, &forged), wrong);

    let brief = client(&lab, &token(&lab, "--user ann --role admin --name brief --expires 1ms"));
    let expired = "the token `brief` has expired: ask an admin for another";
    wait_until("the token has expired", || lab.wait(brief.cluster()).is_err());
    nothing(&brief, expired);

    let joins = client(&lab, &token(&lab, "--role worker --name rack"));
    nothing(&joins, "the token `rack` is for workers; it lets nobody ask for anything");

    // Only controllers may mark a call as forwarded.
    let passing = Client::forwarding(Connector::Tcp, config(&lab, &good));
    let passing = lab.wait(async { passing }).unwrap();
    let refused = |api: &Client| lab.wait(api.cluster()).unwrap_err();
    assert_eq!(refused(&passing), ApiError::new(ErrorKind::Denied, wrong));

    let ann = client(&lab, &good);
    assert!(lab.wait(ann.cluster()).is_ok());
    lab.done(&["token", "revoke", "ann"]);
    assert_eq!(refused(&ann), ApiError::new(ErrorKind::Denied, wrong));
    assert_eq!(lab.job(scene.others).job.user.as_str(), "bob", "the cluster still serves");
}

pub fn hello(worker: Uuid, name: &str) -> WorkerMessage {
    WorkerMessage::Hello(Box::new(Hello {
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
        },
        incarnation: Uuid::new_v4(),
        cluster_id: None,
        owed: Vec::new(),
        clock: 0,
    }))
}

/// Opens a session as `worker` with `token`. Returns the session and the controller's first reply.
async fn greet(address: &str, token: &str, worker: Uuid) -> Result<(Session, String), ApiError> {
    let mut session = HubClient::dial(address, Some(token)).await?.session().await?;
    let _ = session.outbound.send(hello(worker, &format!("w-{worker}"))).await;
    let said = match session.inbound.next().await {
        Some(Ok(ControllerMessage::Welcome(_))) => String::from("welcome"),
        Some(Ok(ControllerMessage::Refused { reason, .. })) => reason,
        other => format!("{other:?}"),
    };
    Ok((session, said))
}

#[test]
fn a_worker_speaks_for_itself_alone() {
    let lab = Lab::start(&["--workers", "1", "--controllers", "1"]);
    let (scene, address) = (Scene::set(&lab), lab.controllers.clone());
    let invitation = token(&lab, "--role worker --name rack --uses 2");
    let workers = [1, 2, 3].map(Uuid::from_u128);
    let own = workers.map(|worker| TokenName::of_worker(worker).token([7; 32]));
    let enrol = |with: &str, worker: usize| {
        let enrolled = lab.wait(async {
            let hub = HubClient::dial(&address, None).await?;
            hub.enrol(with, workers[worker], &own[worker]).await
        });
        enrolled.map_err(|error: ApiError| ApiError { at: None, ..error })
    };
    let denied = |message: &str| ApiError::new(ErrorKind::Denied, message);
    let greeted = |token: &str, worker: usize| lab.wait(greet(&address, token, workers[worker]));
    let said = |token: &str, worker: usize| greeted(token, worker).map(|(_, said)| said);

    // Enrolment needs a join token, and each new worker consumes one of its uses.
    let ann = token(&lab, "--user ann --role admin --name ann");
    let a_persons = "the token `ann` is a person's: workers join with one of `drigs token create --role worker`";
    assert_eq!(enrol(&ann, 0), Err(denied(a_persons)));
    assert_eq!(said(&ann, 0), Err(denied(a_persons)));
    let spent = "the token `rack` lets nobody in any more: ask for another";
    let asked = [0, 0, 1, 2].map(|worker| enrol(&invitation, worker));
    assert_eq!(asked, [Ok(()), Ok(()), Ok(()), Err(denied(spent))]);
    let wrong = "the token is not this cluster's: check --token-file or DRIGS_TOKEN";
    assert_eq!(said(&own[2], 2), Err(denied(wrong)));

    let (mut session, welcome) = greeted(&own[0], 0).unwrap();
    assert_eq!(welcome, "welcome");
    let other = format!("this token is not that of worker {}: each needs its own", workers[1]);
    assert_eq!(said(&own[0], 1), Ok(other));
    let joining = format!("this token is not that of worker {}: each needs its own", workers[0]);
    assert_eq!(said(&invitation, 0), Ok(joining));

    // A worker token allows no client call.
    let name = TokenName::of_worker(workers[0]);
    let answers = scene.attack(&lab, &client(&lab, &own[0]));
    assert!(answers.starts_with("may: \n"), "{answers}");
    assert!(answers.contains(&format!("the token `{name}` is for workers")), "{answers}");

    lab.done(&["token", "revoke", name.as_str()]);
    while lab.wait(session.inbound.next()).is_some() {}
    assert_eq!(said(&own[0], 0), Err(denied(wrong)));
}

#[test]
fn a_machine_joins_by_a_token_and_works_on_without_it() {
    let mut lab = Lab::start(&["--workers", "1", "--controllers", "3"]);
    let (dir, file) = (lab.place().join("joined"), lab.place().join("invitation"));
    fs::write(&file, token(&lab, "--role worker --name rack --uses 1")).unwrap();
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
    let is = |lab: &Lab, status: &str| {
        let workers = lab.wait(lab.client.workers(NOW)).unwrap_or_default();
        workers.iter().any(|worker| worker.name == "joined" && worker.status == status)
    };
    wait_until("the worker has joined", || is(&lab, "READY"));
    let mode = fs::metadata(dir.join("token")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    lab.done(&["token", "revoke", "rack"]);
    lab.kill("joined");
    lab.restart("joined");
    let place = || BTreeMap::from([(String::from("place"), String::from("rack"))]);
    let job = lab.submit(JobSpec { labels: place(), ..shell("there", "true") });
    lab.wait_for_state(job, TaskState::Completed);

    let tokens = lab.wait(lab.client.tokens(NOW)).unwrap();
    let [own] = &tokens[..] else { panic!("{tokens:?}") };
    lab.done(&["token", "revoke", own.name.as_str()]);
    wait_until("the worker is unreachable", || is(&lab, "SILENT"));
}
