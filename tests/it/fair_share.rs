//! The `fair-share` order, `drigs share` and their simulation.

use std::fs;

use drigs_core::model::{JobId, JobSpec, Layout, TaskState};
use serde_json::Value;

use crate::lab::{Lab, lines, shell, text};

/// Returns a job that takes all six GPUs of the default lab.
fn all_gpus(script: &str) -> JobSpec {
    let mut spec = JobSpec { layout: Layout::Nodes(3), ..shell("all", script) };
    spec.request.gpus.count = 2;
    spec
}

/// Returns the rank and name of each user in `drigs share`, such as `1 bob`.
fn ranks(lab: &Lab) -> Vec<String> {
    let standings: Value = serde_json::from_str(&lab.run_ok(&["share", "-o", "json"])).unwrap();
    let users = standings["users"].as_array().unwrap().iter();
    users.map(|it| format!("{} {}", it["rank"], it["user"].as_str().unwrap())).collect()
}

#[test]
fn a_user_who_just_had_all_gpus_waits_for_one_who_had_none() {
    let lab = Lab::start(&[]);
    lab.run_ok(&["policy", "set", "fair-share", "--half-life", "3d"]);
    let (order, go) = (lab.dir.path().join("order"), lab.dir.path().join("go"));
    let script = format!(
        "[ $DRIGS_NODE != 0 ] || echo $DRIGS_JOB_USER >>'{}'; until [ -e '{}' ]; do sleep 0.05; done",
        order.display(),
        go.display()
    );
    let anns: Vec<JobId> = (0..3).map(|_| lab.submit_as("ann", all_gpus(&script))).collect();
    lab.wait_for_state(anns[0], TaskState::Running);
    lab.submit_as("bob", all_gpus(&script));

    assert_eq!(ranks(&lab), ["1 bob", "2 ann"]);
    let explanation = lab.run_ok(&["explain", &anns[1].to_string()]);
    for part in ["`ann` has rank 2 of 2 users", "a better fair-share rank: bob", "half-life of 3d"]
    {
        assert!(explanation.contains(part), "{explanation}");
    }
    fs::write(go, "").unwrap();
    lab.wait_for_state(anns[2], TaskState::Completed);
    assert_eq!(lines(&order), ["ann", "bob", "ann", "ann"]);
}

#[test]
fn standings_survive_a_failover_and_a_restart_of_all_controllers() {
    let mut lab = Lab::start(&["--controllers", "3"]);
    lab.run_ok(&["policy", "set", "fair-share"]);
    lab.run_ok(&["quota", "set", "bob", "--weight", "1000000"]);
    for user in ["ann", "bob"] {
        let job = lab.submit_as(user, all_gpus("sleep 0.2"));
        lab.wait_for_state(job, TaskState::Completed);
    }
    assert_eq!(ranks(&lab), ["1 bob", "2 ann"]);

    let leader = format!("controller-{}", lab.leader());
    lab.kill(&leader);
    lab.leader();
    assert_eq!(ranks(&lab), ["1 bob", "2 ann"]);

    let controllers = ["controller-1", "controller-2", "controller-3"];
    controllers.iter().filter(|name| **name != leader).for_each(|name| lab.kill(name));
    controllers.iter().for_each(|name| lab.restart(name));
    lab.leader();
    assert_eq!(ranks(&lab), ["1 bob", "2 ann"]);

    let rejected = lab.drigs(&["policy", "set", "fifo", "--half-life", "0"]);
    assert!(text(&rejected).contains("half-life must be from 1s to 365d"), "{rejected:?}");
    assert!(lab.run_ok(&["policy"]).contains("fair-share"));
}

#[test]
fn simulate_applies_weights() {
    let lab = Lab::start(&["--workers", "1"]);
    // Ann and bob each submit two jobs at once to one GPU. Bob's weight lets his second job go before hers.
    let job = |user| {
        format!(
            r#"{{"submitted_at":"2026-01-01T00:00:00Z","run_time":"1h","user":"{user}","gpus":1}}"#
        )
    };
    let trace = lab.dir.path().join("trace.jsonl");
    fs::write(&trace, ["ann", "ann", "bob", "bob"].map(job).join("\n")).unwrap();
    let simulate = |weights| {
        let flags = ["--cluster=1x1xT4", "--order=fair-share", "--by-user", "-ojson", weights];
        lab.drigs(&[&["simulate", trace.to_str().unwrap()][..], &flags].concat())
    };
    let rows: Value = serde_json::from_slice(&simulate("--weights=bob=2").stdout).unwrap();
    let hours = |row: usize| rows[row]["wait_ms"]["p95"].as_u64().unwrap() / 3_600_000;
    assert_eq!((hours(0), hours(1)), (3, 2), "{rows}");
    assert!(text(&simulate("--weights=bbo=2")).contains("has no jobs of `bbo`"));
}
