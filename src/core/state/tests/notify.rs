//! Tests of the notifications that jobs and workers cause, of their routing, and of the outbox.

use std::sync::Arc;

use crate::model::{
    DeliveryResults, Destination, DestinationSettings, EncryptedUrl, JobId, LabChange, LabProgram,
    Lineage, MachineRecord, Millis, NotificationEvent, Notify, NotifyChange, NotifyEvent, Problem,
    ProblemKind,
};
use crate::state::{
    Command, Outcome, Rejection,
    testing::{World, parse_command},
};

/// Returns a cluster with the webhook `chat`, which receives everything.
fn cluster() -> World {
    let mut world = World::default();
    run(&mut world, "level 10; secret key k; worker a cpus 8 gpus 2xA100:80G");
    put(&mut world, "chat", DestinationSettings { alerts: true, ..webhook() }).unwrap();
    world
}

fn webhook() -> DestinationSettings {
    DestinationSettings { all_users: true, ..DestinationSettings::default() }
}

fn mail() -> DestinationSettings {
    let domains = vec!["example.org".into(), "lab.example.org".into()];
    DestinationSettings { from: Some("drigs@example.org".into()), domains, ..webhook() }
}

/// Runs script lines that are separated by semicolons, and asserts that none is rejected.
#[track_caller]
fn run(world: &mut World, lines: &str) {
    for line in lines.split("; ") {
        let output = world.run(line);
        assert!(!output.contains(": NO, "), "{output}");
    }
}

fn put(world: &mut World, name: &str, settings: DestinationSettings) -> Outcome {
    let url = EncryptedUrl { key_id: "k".into(), ..EncryptedUrl::default() };
    world.apply(Command::ChangeNotifications(NotifyChange::Put {
        name: name.into(),
        settings,
        url,
    }))
}

fn change(world: &mut World, change: NotifyChange) {
    world.apply(Command::ChangeNotifications(change)).unwrap();
}

/// Acknowledges a destination's backlog, and returns a summary of its notifications.
fn deliver(world: &mut World, name: &str) -> String {
    let describe = |event: &NotificationEvent| match event {
        NotificationEvent::JobStarted { job } => format!("{} started", job.id),
        NotificationEvent::JobFinished { job, state, completed, failed, .. } => {
            format!("{} {state} {completed}/{failed}", job.id)
        }
        NotificationEvent::TimeLimitNear { job, task, time_limit, .. } => {
            format!("{}.{task} near {time_limit}", job.id)
        }
        NotificationEvent::SnapshotNotStored { job, task } => format!("{}.{task} unstored", job.id),
        NotificationEvent::WorkerLost { worker, attempts } => format!("{worker} lost {attempts}"),
        NotificationEvent::GpuQuarantined { worker, gpu, .. } => format!("{worker} gpu {gpu}"),
        NotificationEvent::Problem { problem } => problem.headline(),
        NotificationEvent::Test { .. } => unreachable!("test messages are not queued"),
    };
    let (mut results, mut lines) = (DeliveryResults::default(), Vec::new());
    for (number, notification) in world.state.backlog(name) {
        let to = notification.recipient.as_ref().map(|to| format!(" to {to}"));
        lines.push(describe(&notification.event) + &to.unwrap_or_default());
        results.delivered.insert(number);
    }
    change(world, NotifyChange::Acknowledge { name: name.into(), results });
    lines.join(", ")
}

#[test]
fn a_job_notifies_of_the_events_that_it_asks_for() {
    for (options, ending, expected) in [
        ("", "exit 3", ""),
        (" notify start", "ok", "1 started"),
        (" notify end", "ok", "1 COMPLETED 1/0"),
        (" notify end", "exit 3", "1 FAILED 0/1"),
        (" notify fail", "ok", ""),
        (" notify fail retry 1", "exit 3", ""),
        (" notify start,end,fail", "exit 3", "1 started, 1 FAILED 0/1"),
    ] {
        let mut world = cluster();
        run(
            &mut world,
            &format!("job j{options}; place 1.0 on a; start 1.0.1; end 1.0.1 {ending}"),
        );
        assert_eq!(deliver(&mut world, "chat"), expected, "{options} {ending}");
    }
}

#[test]
fn an_array_notifies_once_and_again_after_a_requeue() {
    let mut world = cluster();
    run(&mut world, "job j array 0-1 notify start,end; place 1.0 on a; place 1.1 on a");
    run(&mut world, "start 1.0.1; start 1.1.1; end 1.0.1 exit 1");
    assert_eq!(deliver(&mut world, "chat"), "1 started");
    run(&mut world, "end 1.1.1 ok; requeue 1.0; place 1.0 on a; end 1.0.2 ok");
    assert_eq!(deliver(&mut world, "chat"), "1 FAILED 1/1, 1 started, 1 COMPLETED 2/0");
}

#[test]
fn jobs_that_never_start_notify_of_their_end() {
    let mut world = cluster();
    run(
        &mut world,
        "job j notify start,end; job k after ok 1 notify fail; cancel 1 key once; cancel 1 key once",
    );
    assert_eq!(deliver(&mut world, "chat"), "1 CANCELLED 0/0, 2 FAILED 0/1");
}

#[test]
fn each_time_limit_gets_one_warning() {
    let due = |world: &World| world.state.due_time_limit_warnings(world.now).count();
    let warn = |world: &mut World| {
        change(world, NotifyChange::WarnTimeLimit { job: JobId(1) });
        deliver(world, "chat")
    };
    let mut world = cluster();
    run(
        &mut world,
        "job j array 0-1 limit 100s notify time-limit; job k limit 100s; place 2.0 on a",
    );
    run(&mut world, "place 1.0 on a; place 1.1 on a; start 2.0.1; start 1.1.1; start 1.0.1; +89s");
    assert_eq!((due(&world), warn(&mut world)), (0, String::new()));
    run(&mut world, "+1s");
    assert_eq!((due(&world), warn(&mut world)), (1, "1.0 near 1m40s".into()));
    assert_eq!((due(&world), warn(&mut world)), (0, String::new()));

    let mut job = world.state.jobs.get(&JobId(1)).unwrap().clone();
    Arc::make_mut(&mut job.spec).time_limit = Some(Millis::from_secs(200));
    world.state.jobs.insert(JobId(1), job);
    world.state.rebuild();
    let due_after = |seconds| {
        world.state.due_time_limit_warnings(world.now + Millis::from_secs(seconds)).count()
    };
    assert_eq!((due_after(89), due_after(90)), (0, 1));
}

#[test]
fn no_time_limit_warning_is_due_before_or_after_the_command() {
    let due = |world: &World| world.state.due_time_limit_warnings(world.now).count();
    let mut world = cluster();
    run(&mut world, "level 21; job j limit 100s notify time-limit; place 1.0 on a; start 1.0.1");
    let steps =
        ["stage setup 1.0.1; +1h", "stage command 1.0.1; +89s", "+1s", "stage upload 1.0.1"];
    let counts = steps.map(|step| {
        run(&mut world, step);
        due(&world)
    });
    assert_eq!(counts, [0, 0, 1, 0]);
}

#[test]
fn a_waiting_gpu_causes_an_alert_only_when_it_is_quarantined() {
    let mut world = cluster();
    run(&mut world, "level 36; gpus a waiting 1; gpus a waiting 0");
    assert_eq!(deliver(&mut world, "chat"), "");
    run(&mut world, "gpus a quarantined 1");
    assert_eq!(deliver(&mut world, "chat"), "a gpu 1");
}

#[test]
fn admins_get_one_alert_for_each_failure() {
    let mut world = cluster();
    let admins = ["root@elsewhere.org".into()].into();
    put(&mut world, "mail", DestinationSettings { alerts: true, admins, ..mail() }).unwrap();
    put(&mut world, "jobs", webhook()).unwrap();
    run(&mut world, "job j; place 1.0 on a; gpus a quarantined 1; silence a; silence a; back a");
    assert_eq!(deliver(&mut world, "chat"), "a gpu 1, a lost 1");
    let mails = "a gpu 1 to root@elsewhere.org, a lost 1 to root@elsewhere.org";
    assert_eq!(
        (deliver(&mut world, "mail"), deliver(&mut world, "jobs")),
        (mails.into(), String::new())
    );

    run(&mut world, "worker b ephemeral; silence b; worker c; drain c repair; silence c; anew");
    assert_eq!(deliver(&mut world, "chat"), "");
}

#[test]
fn jobs_reach_only_what_admins_have_opened_to_their_owner() {
    let mut world = cluster();
    put(&mut world, "mail", mail()).unwrap();
    let users = ["bob".into()].into();
    put(&mut world, "bob", DestinationSettings { users, all_users: false, ..webhook() }).unwrap();
    run(
        &mut world,
        "job j user ann notify end; job j user bob notify end to bob; cancel 1; cancel 2",
    );
    run(
        &mut world,
        "job j user ann notify end to bob to eve@other.org to a.b@LAB.example.org; cancel 3",
    );
    assert_eq!(deliver(&mut world, "chat"), "1 CANCELLED 0/0");
    assert_eq!(deliver(&mut world, "bob"), "2 CANCELLED 0/0");
    let mails = "1 CANCELLED 0/0 to ann@example.org, 3 CANCELLED 0/0 to a.b@LAB.example.org";
    assert_eq!(deliver(&mut world, "mail"), mails);

    let problem = |user: &str, to: &str| {
        let notify =
            Notify { on: [NotifyEvent::End].into(), to: [to.into()].into(), optional: false };
        world.state.notify_problem(&notify, &user.into())
    };
    assert_eq!(problem("bob", "bob"), None);
    assert_eq!(problem("ann@lab.example.org", "mail"), None);
    assert_eq!(
        problem("ann", "bob").unwrap(),
        "ann cannot notify `bob`; choose from: chat, mail (addresses at example.org, lab.example.org)"
    );
    for address in
        ["e@other.org", "e@xexample.org", "e%other.org@example.org", "e@other.org@example.org"]
    {
        assert!(problem("ann", address).is_some(), "{address}");
    }
    assert!(problem("eve@other.org", "mail").is_some() && problem("a b", "mail").is_some());
}

#[test]
fn acknowledgements_can_be_repeated_and_a_new_url_keeps_the_backlog() {
    let mut world = cluster();
    run(&mut world, "silence a; back a; silence a; back a; silence a");
    let results = DeliveryResults {
        delivered: [1].into(),
        dropped: [2].into(),
        error: Some("refused".into()),
    };
    for name in ["chat", "chat", "unknown"] {
        change(
            &mut world,
            NotifyChange::Acknowledge { name: name.into(), results: results.clone() },
        );
    }
    let status = |world: &World| {
        let status = &world.state.destinations.get(&"chat".into()).unwrap().status;
        (status.backlog, status.delivered, status.dropped, status.last_error.is_some())
    };
    assert_eq!(status(&world), (1, 1, 1, true));
    put(&mut world, "chat", webhook()).unwrap();
    assert_eq!(status(&world), (1, 1, 1, false));
    assert_eq!(
        put(&mut world, "chat", mail()),
        Err(Rejection::DestinationKindChanged("chat".into()))
    );
    change(&mut world, NotifyChange::Delete { name: "chat".into() });
    assert!(world.state.outbox.is_empty() && world.state.destinations.is_empty());
}

#[test]
fn a_full_backlog_drops_its_oldest_notifications() {
    let mut state = cluster().state;
    let flap = ["silence a", "back a"].map(|line| parse_command(line, &state));
    for _ in 0..Destination::MAX_BACKLOG + 2 {
        for command in flap.clone() {
            state.apply(command).unwrap();
        }
    }
    state.check_invariants();
    let status = &state.destinations.get(&"chat".into()).unwrap().status;
    assert_eq!((status.backlog, status.dropped), (Destination::MAX_BACKLOG, 2));
    assert_eq!(state.backlog("chat").next().unwrap().0, 3);
}

#[test]
fn destinations_are_limited_and_need_the_current_key() {
    let mut world = cluster();
    for number in 1..Destination::MAX_COUNT {
        put(&mut world, &format!("d{number}"), webhook()).unwrap();
    }
    assert_eq!(put(&mut world, "more", webhook()), Err(Rejection::TooManyDestinations(64)));
    run(&mut world, "secret key j k");
    assert_eq!(put(&mut world, "chat", webhook()), Err(Rejection::StaleSecretKey));
}

#[test]
fn a_problem_alerts_once_until_it_has_gone() {
    let mut world = cluster();
    run(&mut world, "level 17");
    let rounds = [("a", "a: 0"), ("ab", "b: 1"), ("bb", ""), ("ab", "a: 3"), ("", "")];
    for (round, (machines, alerted)) in rounds.into_iter().enumerate() {
        let problem = |machine: char| {
            Problem::new(ProblemKind::Backup, round.to_string(), "wait").on(&machine.to_string())
        };
        let problems = machines.chars().map(problem).collect();
        world.apply(Command::ChangeLab(LabChange::SetProblems { problems })).unwrap();
        assert_eq!(deliver(&mut world, "chat"), alerted);
    }
}

#[test]
fn the_records_of_a_lab_alert_nobody_and_outlast_a_rebuild() {
    let mut world = cluster();
    run(&mut world, "level 17");
    let put = |number, name: Option<&str>| LabChange::PutMachine {
        machine: uuid::Uuid::from_u128(number),
        record: name.map(|name| MachineRecord { name: name.into(), ..MachineRecord::default() }),
    };
    let program = LabProgram { hash: "ab".into(), ..LabProgram::default() };
    let lineage = Lineage { rebuilds: 1, ..Lineage::default() };
    let settings = [LabChange::SetProgram(program.clone()), LabChange::SetLineage(lineage.clone())];
    for change in [put(1, Some("a")), put(2, Some("b")), put(1, None)].into_iter().chain(settings) {
        world.apply(Command::ChangeLab(change)).unwrap();
    }
    run(&mut world, "anew");
    assert_eq!(deliver(&mut world, "chat"), "");
    assert_eq!(Vec::from_iter(world.state.machines.values().map(|it| &it.name)), ["b"]);
    let lab = &world.state.counters.lab;
    assert_eq!((&lab.program, &lab.lineage), (&Some(program), &Some(lineage)));
}
