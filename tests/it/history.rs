//! Stored events, audit records and utilization, with real processes.

use std::{fs, path::PathBuf, process::Command};

use drigs::api::{Api, Consistency, EventCursor, EventFilter, EventPage, UtilizationFilter};
use drigs::model::{JobId, JobSpec, Millis, TaskState, Timestamp};

use crate::lab::{Lab, alive, shell, signal, text, wait_until};

const CONTROLLERS: [&str; 3] = ["controller-1", "controller-2", "controller-3"];

fn history_file(lab: &Lab, controller: &str) -> PathBuf {
    lab.lab_dir().join(controller).join("history.db")
}

/// Counts the events in a controller's history file that meet an SQL condition.
fn count_stored(lab: &Lab, controller: &str, condition: &str) -> i64 {
    let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY;
    let sql = format!("SELECT count(*) FROM events WHERE {condition}");
    rusqlite::Connection::open_with_flags(history_file(lab, controller), flags)
        .and_then(|db| db.query_row(&sql, [], |row| row.get(0)))
        .unwrap_or(0)
}

fn read(lab: &Lab, after: Option<EventCursor>, limit: u32) -> EventPage {
    let filter = EventFilter { after, limit, ..EventFilter::default() };
    lab.wait(lab.client.events(filter, Consistency::Linearizable)).expect("the events are listed")
}

/// Returns the type and text of a page's events, except elections, whose number a test cannot control.
fn lines(page: &EventPage) -> Vec<String> {
    let events = page.events.iter().filter(|event| event.event != "LEADER");
    events.map(|event| format!("{} {}", event.event, event.text)).collect()
}

/// Reads all events after a cursor in pages of two, and returns them sorted, with the final cursor.
fn follow(lab: &Lab, mut cursor: EventCursor) -> (Vec<String>, EventCursor) {
    let mut seen = Vec::new();
    for _ in 0..100 {
        let page = read(lab, Some(cursor), 2);
        seen.extend(lines(&page));
        if page.events.is_empty() {
            seen.sort();
            return (seen, page.next);
        }
        cursor = page.next;
    }
    panic!("the events do not end: {seen:?}");
}

fn submit_held(lab: &Lab, name: &str) -> JobId {
    lab.submit(JobSpec { held: true, ..shell(name, "true") })
}

fn stop(lab: &mut Lab, controller: &str) {
    let pid = lab.pid(controller);
    signal(pid, "TERM");
    wait_until("the controller has exited", || !alive(pid));
}

fn count_samples(lab: &Lab) -> u64 {
    let step = Millis::from_hours(1);
    let filter = UtilizationFilter { since: Timestamp(0), until: None, step };
    let report = lab.wait(lab.client.utilization(filter, Consistency::Linearizable)).unwrap();
    report.points.iter().map(|point| point.samples).sum()
}

#[test]
fn events_audit_records_and_cursors_survive_killing_all_controllers() {
    let mut lab = Lab::start(&["--workers", "0"]);
    let start = read(&lab, None, 1).next;
    let job = submit_held(&lab, "first");
    lab.run_ok(&["queue-set", "night"]);
    lab.run_ok(&["cancel", &job.to_string()]);
    submit_held(&lab, "last");
    let before = lines(&read(&lab, None, 100));
    let (followed, end) = follow(&lab, start.clone());
    assert!(followed.iter().any(|line| line.starts_with("ASKED")), "{followed:?}");
    wait_until("the history is stored", || {
        let count = |condition| CONTROLLERS.map(|name| count_stored(&lab, name, condition));
        count("kind = 'SUBMITTED'") == [2; 3] && count("kind = 'ASKED'").contains(&1)
    });

    CONTROLLERS.iter().for_each(|name| lab.kill(name));
    CONTROLLERS.iter().for_each(|name| lab.restart(name));
    let explanation = lab.run_ok(&["explain", &job.to_string()]);
    assert!(explanation.contains("cancelled by "), "{explanation}");
    assert_eq!(lines(&read(&lab, None, 100)), before);
    assert_eq!(follow(&lab, start).0, followed);
    submit_held(&lab, "later");
    assert_eq!(follow(&lab, end).0, ["SUBMITTED job 3 (later) by test"]);
}

#[test]
fn log_entries_that_are_applied_again_add_no_events() {
    let mut lab = Lab::start(&["--controllers", "1", "--workers", "0"]);
    let start = read(&lab, None, 1).next;
    stop(&mut lab, "controller-1");
    let state = lab.lab_dir().join("controller-1/state.db").canonicalize().unwrap();
    let earlier = fs::read(&state).unwrap();
    lab.restart("controller-1");
    let job = submit_held(&lab, "once");
    stop(&mut lab, "controller-1");
    assert_eq!(count_stored(&lab, "controller-1", "kind = 'SUBMITTED'"), 1);

    // After a power failure, the state database can be older than the log and the history.
    for suffix in ["-wal", "-shm"] {
        let _ = fs::remove_file(format!("{}{suffix}", state.display()));
    }
    fs::write(&state, earlier).unwrap();
    lab.restart("controller-1");
    assert_eq!(lab.job(job).job.status, TaskState::Pending);
    assert_eq!(follow(&lab, start.clone()).0, ["SUBMITTED job 1 (once) by test"]);
    stop(&mut lab, "controller-1");
    lab.restart("controller-1");
    lab.job(job);
    assert_eq!(follow(&lab, start).0, ["SUBMITTED job 1 (once) by test"]);
    assert_eq!(read(&lab, None, 100).known_since_at, Timestamp(0));
}

#[test]
fn a_leader_without_history_gets_it_from_the_other_controllers() {
    let mut lab = Lab::start(&["--workers", "0"]);
    let start = read(&lab, None, 1).next;
    submit_held(&lab, "early");
    let id = lab.leader() % 3 + 1;
    let name = format!("controller-{id}");
    wait_until("the event is stored", || count_stored(&lab, &name, "kind = 'SUBMITTED'") == 1);
    stop(&mut lab, &name);
    for suffix in ["", "-wal", "-shm"] {
        let _ = fs::remove_file(format!("{}{suffix}", history_file(&lab, &name).display()));
    }
    lab.restart(&name);
    wait_until("the restarted controller leads", || {
        lab.drigs(&["cluster", "transfer-leader", &id.to_string()]);
        lab.leader() == id
    });
    for events in [lines(&read(&lab, None, 100)), follow(&lab, start).0] {
        let found: Vec<_> = events
            .iter()
            .filter(|it| it.starts_with("SUBMITTED") || it.starts_with("GAP"))
            .collect();
        assert_eq!(found, ["SUBMITTED job 1 (early) by test"]);
    }
}

#[test]
fn utilization_survives_the_leader_and_a_restart() {
    let mut lab = Lab::start(&["--workers", "1", "--gpus", "simulated:2xT4"]);
    lab.run_ok(&["submit", "-G", "1", "-a", "0-4", "--", "sleep", "600"]);
    let load = |lab: &Lab| {
        let json = lab.run_ok(&["utilization", "--since", "1h", "--step", "1m", "-o", "json"]);
        let report: serde_json::Value = serde_json::from_str(&json).unwrap();
        let points = report["points"].as_array().unwrap().iter();
        let is_loaded = |point: &&serde_json::Value| {
            ["gpus", "gpus_allocated", "tasks_waiting"]
                .iter()
                .all(|it| point[it].as_f64() > Some(0.0))
        };
        points.filter(is_loaded).map(|point| point["at"].to_string()).next()
    };
    wait_until("the load is recorded", || load(&lab).is_some());
    let leader = lab.leader();
    let follower = lab.address(&format!("controller-{}", leader % 3 + 1));
    wait_until("a follower has recorded the load too", || {
        let csv = lab.run_ok(&["utilization", "-H", &follower, "--stale", "-o", "csv"]);
        csv.lines().skip(1).any(|row| !row.ends_with(",0.0"))
    });

    lab.kill(&format!("controller-{leader}"));
    assert!(load(&lab).is_some());
    let table = lab.run_ok(&["utilization"]);
    assert!(table.contains("WAITING TASKS"), "{table}");
    assert!(table.contains(&format!("controller {leader} could not be read")), "{table}");

    // One controller has no quorum, so it takes no new samples.
    CONTROLLERS.iter().for_each(|name| lab.kill(name));
    lab.restart(&format!("controller-{}", leader % 3 + 1));
    assert!(load(&lab).is_some());

    for (arguments, problem) in [
        (["--step", "90s"], "use whole minutes"),
        (["--step", "soon"], "is not a duration"),
        (["--until", "2d"], "the period is empty"),
        (["--since=30d", "--step=1m"], "the limit is 10000"),
    ] {
        let refused = lab.drigs(&[&["utilization"], &arguments[..]].concat());
        assert!(
            !refused.status.success() && text(&refused).contains(problem),
            "{}",
            text(&refused)
        );
    }
}

#[test]
fn an_unusable_history_file_does_not_stop_a_controller() {
    let mut lab = Lab::start(&["--controllers", "1", "--workers", "0"]);
    let (name, start) = ("controller-1", read(&lab, None, 1).next);
    let file = history_file(&lab, name);
    submit_held(&lab, "lost");
    stop(&mut lab, name);

    fs::remove_file(&file).unwrap();
    for suffix in ["-wal", "-shm"] {
        let _ = fs::remove_file(format!("{}{suffix}", file.display()));
    }
    fs::create_dir(&file).unwrap();
    lab.restart(name);
    submit_held(&lab, "buffered");
    wait_until("the failure is logged", || lab.log(name).contains("cannot store history"));
    let (seen, _) = follow(&lab, start);
    assert!(
        matches!(&seen[..], [gap, job] if gap.starts_with("GAP") && job.contains("buffered")),
        "{seen:?}"
    );
    fs::remove_dir(&file).unwrap();
    wait_until("the buffered event is stored", || count_stored(&lab, name, "job = 2") == 1);
    stop(&mut lab, name);

    for suffix in ["-wal", "-shm"] {
        let _ = fs::remove_file(format!("{}{suffix}", file.display()));
    }
    fs::write(&file, "not a database".repeat(1000)).unwrap();
    lab.restart(name);
    submit_held(&lab, "new");
    wait_until("a new file has the event", || count_stored(&lab, name, "job = 3") == 1);
    assert!(file.with_extension("db.discarded").exists());
    wait_until("utilization is recorded again", || count_samples(&lab) > 0);
}

#[test]
fn a_cursor_from_before_a_restore_or_recovery_skips_no_event() {
    let mut lab = Lab::start(&["--controllers", "1", "--workers", "0"]);
    submit_held(&lab, "saved");
    let backup = lab.dir.path().join("backup.drigs").display().to_string();
    lab.run_ok(&["cluster", "backup", &backup]);
    for _ in 0..5 {
        submit_held(&lab, "lost");
    }
    let cursor = read(&lab, None, 1).next;
    lab.kill("controller-1");

    let dir = lab.dir.path().join("restored").display().to_string();
    let peers = format!("1={}", lab.address("controller-1"));
    lab.run_ok(&[
        "cluster",
        "restore",
        &backup,
        "--data-dir",
        &dir,
        "--id",
        "1",
        "--peers",
        &peers,
    ]);
    lab.change_command("controller-1", "restored", &[("--data-dir", dir.as_str())]);
    lab.restart("restored");
    // The restored log grows beyond the cursor's position.
    for _ in 0..10 {
        submit_held(&lab, "restored");
    }
    let count = |seen: &[String], words: [&str; 3]| {
        words.map(|word| seen.iter().filter(|line| line.contains(word)).count())
    };
    let (seen, cursor) = follow(&lab, cursor);
    assert_eq!(count(&seen, ["GAP", "RECOVERED", "(restored)"]), [1, 1, 10], "{seen:?}");

    let cluster = lab.wait(lab.client.cluster()).unwrap().cluster_id;
    stop(&mut lab, "restored");
    lab.run_ok(&["cluster", "recover", "--data-dir", &dir, "--confirm", &cluster]);
    lab.restart("restored");
    submit_held(&lab, "recovered");
    let (seen, _) = follow(&lab, cursor);
    assert_eq!(count(&seen, ["GAP", "(restored)", "(recovered)"]), [1, 0, 1], "{seen:?}");
    let all = lines(&read(&lab, None, 100));
    assert_eq!(count(&all, ["(lost)", "(restored)", "(recovered)"]), [0, 10, 1], "{all:?}");
}

#[test]
fn a_history_size_below_the_minimum_is_refused() {
    let arguments = ["controller", "--history-max-size", "1M"];
    let refused = Command::new(crate::lab::DRIGS).args(arguments).output().unwrap();
    assert_eq!(refused.status.code(), Some(2));
    assert!(text(&refused).contains("the minimum is 8M"), "{}", text(&refused));
}
