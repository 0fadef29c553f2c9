//! Stored events, audit records and utilization, with real processes.

use std::{fs, path::PathBuf, process::Command};

use drigs_client::api::{
    Api, Consistency, EventCursor, EventFilter, EventPage, UtilizationFilter, UtilizationReport,
};
use drigs_core::model::{JobId, JobSpec, Millis, TaskState, Timestamp};
use serde_json::Value;

use crate::lab::{DRIGS, Lab, TIMEOUT, alive, shell, signal, text, wait_until};
use crate::mount::move_onto_tmpfs;

const CONTROLLERS: [&str; 3] = ["controller-1", "controller-2", "controller-3"];

fn history_file(lab: &Lab, controller: &str) -> PathBuf {
    lab.lab_dir().join(controller).join("history.db")
}

/// Counts the events in a controller's history file that meet an SQL condition.
fn count_stored(lab: &Lab, controller: &str, condition: &str) -> i64 {
    count_rows(lab, controller, "events", condition)
}

fn count_rows(lab: &Lab, controller: &str, table: &str, condition: &str) -> i64 {
    let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY;
    let sql = format!("SELECT count(*) FROM {table} WHERE {condition}");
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

fn utilization(lab: &Lab) -> UtilizationReport {
    let step = Millis::from_hours(1);
    let filter = UtilizationFilter { since: Timestamp(0), until: None, step };
    lab.wait(lab.client.utilization(filter, Consistency::Linearizable)).unwrap()
}

fn count_samples(lab: &Lab) -> u64 {
    utilization(lab).points.iter().map(|point| point.samples).sum()
}

/// Waits until all but `stopped` controllers read their history file. On a busy disk, the first read after a start can time out.
pub fn wait_for_history(lab: &Lab, stopped: usize) {
    wait_until("the history can be read", || utilization(lab).unreachable.len() == stopped);
}

#[test]
fn events_audit_records_and_cursors_survive_killing_all_controllers() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "0"]);
    wait_for_history(&lab, 0);
    let start = read(&lab, None, 1).next;
    let job = submit_held(&lab, "first");
    lab.run_ok(&["queue", "set", "night"]);
    lab.run_ok(&["cancel", &job.to_string()]);
    submit_held(&lab, "last");
    let before = lines(&read(&lab, None, 100));
    let (followed, end) = follow(&lab, start.clone());
    assert!(followed.iter().any(|line| line.starts_with("ASKED")), "{followed:?}");
    wait_until("the history is stored", || {
        let count = |condition| CONTROLLERS.map(|name| count_stored(&lab, name, condition));
        count("kind = 'SUBMITTED'") == [2; 3] && count("kind = 'ASKED'") != [0; 3]
    });

    CONTROLLERS.iter().for_each(|name| lab.kill(name));
    CONTROLLERS.iter().for_each(|name| lab.restart(name));
    wait_for_history(&lab, 0);
    let explanation = lab.run_ok(&["explain", &job.to_string()]);
    assert!(explanation.contains("cancelled by "), "{explanation}");
    // An audit record is listed only while the controller that stored it answers.
    wait_until("every controller has answered", || {
        lines(&read(&lab, None, 100)).len() >= before.len()
    });
    assert_eq!(lines(&read(&lab, None, 100)), before);
    assert_eq!(follow(&lab, start).0, followed);
    submit_held(&lab, "later");
    assert_eq!(follow(&lab, end).0, ["SUBMITTED job 3 (later) by test"]);
}

#[test]
fn log_entries_that_are_applied_again_add_no_events() {
    let mut lab = Lab::start(&["--workers", "0"]);
    let start = read(&lab, None, 1).next;
    stop(&mut lab, "controller-1");
    let state = lab.lab_dir().join("controller-1/state.db").canonicalize().unwrap();
    let earlier = fs::read(&state).unwrap();
    lab.restart("controller-1");
    wait_for_history(&lab, 0);
    let job = submit_held(&lab, "once");
    stop(&mut lab, "controller-1");
    assert_eq!(count_stored(&lab, "controller-1", "kind = 'SUBMITTED'"), 1);

    // After a power failure, the state database can be older than the log and the history.
    for suffix in ["-wal", "-shm"] {
        let _ = fs::remove_file(format!("{}{suffix}", state.display()));
    }
    fs::write(&state, earlier).unwrap();
    lab.restart("controller-1");
    wait_for_history(&lab, 0);
    assert_eq!(lab.job(job).job.status, TaskState::Pending);
    assert_eq!(follow(&lab, start.clone()).0, ["SUBMITTED job 1 (once) by test"]);
    stop(&mut lab, "controller-1");
    lab.restart("controller-1");
    wait_for_history(&lab, 0);
    lab.job(job);
    assert_eq!(follow(&lab, start).0, ["SUBMITTED job 1 (once) by test"]);
    assert_eq!(read(&lab, None, 100).known_since_at, Timestamp(0));
}

#[test]
fn a_leader_without_history_gets_it_from_the_other_controllers() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "0"]);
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
    wait_for_history(&lab, 0);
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
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1", "--fake-nvml"]);
    let driver = lab.lab_dir().join("worker-1/nvml/state.json");
    let mut state: Value = serde_json::from_slice(&fs::read(&driver).unwrap()).unwrap();
    state["gpus"][0]["utilization"] = 90.into();
    fs::write(driver.with_extension("new"), state.to_string()).unwrap();
    fs::rename(driver.with_extension("new"), &driver).unwrap();
    lab.run_ok(&["submit", "-G", "1", "-a", "0-4", "--", "sleep", "600"]);
    let report = |lab: &Lab, flags: &[&str]| -> Value {
        let output = lab.drigs(&[&["utilization", "--since", "1h", "-o", "json"], flags].concat());
        assert!(output.status.success(), "{}", text(&output));
        serde_json::from_slice(&output.stdout).unwrap()
    };
    // A point averages a minute, which may include samples from before the load.
    let has_load = |report: &Value| {
        let peaks =
            [("gpus_allocated", 2.0), ("gpu_utilization_percent", 45.0), ("tasks_waiting", 5.0)];
        report["points"].as_array().unwrap().iter().any(|point| {
            let value = |name: &str| point[name].as_f64().unwrap_or(0.0);
            peaks.iter().all(|(name, peak)| value(name) > 0.0 && value(name) <= *peak)
        })
    };
    let assert_load = |lab: &Lab, flags: &[&str]| {
        let report = report(lab, flags);
        assert!(has_load(&report), "{report}");
    };
    let leader = lab.leader();
    let follower = format!("controller-{}", leader % 3 + 1);
    wait_until("every controller has recorded the load", || {
        let load = "allocated > 0 AND busy > 0 AND waiting > 0";
        CONTROLLERS.iter().all(|name| count_rows(&lab, name, "utilization", load) > 0)
    });
    assert_load(&lab, &["-H", &lab.address(&follower), "--stale"]);

    lab.kill(&format!("controller-{leader}"));
    assert_load(&lab, &[]);
    let table = lab.run_ok(&["utilization"]);
    assert!(table.contains("WAITING TASKS"), "{table}");
    assert!(table.contains(&format!("controller {leader} could not be read")), "{table}");
    let csv = lab.run_ok(&["utilization", "-o", "csv"]);
    assert!(
        csv.starts_with("at,gpu_utilization_percent,gpus,gpus_allocated,tasks_waiting\n"),
        "{csv}"
    );

    // One controller has no quorum, so it takes no new samples.
    CONTROLLERS.iter().for_each(|name| lab.kill(name));
    lab.restart(&follower);
    assert_load(&lab, &[]);

    for (arguments, problem) in [
        (["--step", "90s"], "use whole minutes"),
        (["--step", "soon"], "expected a duration"),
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
fn only_a_controller_without_a_quorum_reports_samples_after_its_clock() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "0"]);
    let name = CONTROLLERS[0];
    wait_until("a sample is stored", || count_rows(&lab, name, "utilization", "samples > 0") > 0);
    CONTROLLERS.iter().for_each(|name| lab.kill(name));
    let a_day_later =
        "INSERT INTO utilization SELECT max(minute) + 86400000, 1, 7, 0, 0, 0, 0 FROM utilization";
    rusqlite::Connection::open(history_file(&lab, name)).unwrap().execute(a_day_later, []).unwrap();
    let has_it = |report: &UtilizationReport| report.points.iter().any(|point| point.gpus == 7);

    lab.restart(name);
    let report = utilization(&lab);
    assert!(has_it(&report), "{report:?}");
    assert!(report.points.iter().all(|point| point.at < report.until_at), "{report:?}");

    // A majority knows the time, so the sample can only be from before that was set back.
    CONTROLLERS[1..].iter().for_each(|name| lab.restart(name));
    wait_until("the sample is left out", || {
        let report = utilization(&lab);
        report.unreachable.is_empty() && !report.points.is_empty() && !has_it(&report)
    });
}

#[test]
fn an_unusable_history_file_does_not_stop_a_controller() {
    let mut lab = Lab::start(&["--workers", "0"]);
    let (name, start) = ("controller-1", read(&lab, None, 1).next);
    let file = history_file(&lab, name);
    wait_for_history(&lab, 0);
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
fn submissions_do_not_wait_for_a_locked_history_file() {
    let lab = Lab::start(&["--workers", "0"]);
    let count = || count_stored(&lab, "controller-1", "kind = 'SUBMITTED'");
    submit_held(&lab, "first");
    wait_until("the event is stored", || count() == 1);
    let lock = rusqlite::Connection::open(history_file(&lab, "controller-1")).unwrap();
    lock.busy_timeout(TIMEOUT).unwrap();
    lock.execute_batch("BEGIN IMMEDIATE").unwrap();
    for _ in 0..20 {
        submit_held(&lab, "buffered");
    }
    let listed = lines(&read(&lab, None, 100));
    assert_eq!(listed.iter().filter(|line| line.starts_with("SUBMITTED")).count(), 21);
    assert_eq!(count(), 1);
    drop(lock);
    wait_until("the buffered events are stored", || count() == 21);
}

#[test]
fn history_leaves_the_last_disk_space_to_the_raft_log() {
    let mut lab = Lab::start(&["--workers", "0"]);
    let name = "controller-1";
    stop(&mut lab, name);
    let dir = lab.lab_dir().join(name);
    let Some(disk) = move_onto_tmpfs(&dir, &lab.dir.path().join("aside"), "128m") else { return };
    let mut identity: Value =
        serde_json::from_slice(&fs::read(dir.join("node.json")).unwrap()).unwrap();
    identity["home"] = Value::Null;
    fs::write(dir.join("node.json"), identity.to_string()).unwrap();
    // A tenth of the disk is reserved, and less than that stays free.
    let filler = disk.fill();
    let size = fs::metadata(&filler).unwrap().len();
    fs::File::options().write(true).open(&filler).unwrap().set_len(size - (10 << 20)).unwrap();
    lab.restart(name);
    submit_held(&lab, "buffered");
    wait_until("the cause is logged", || {
        lab.log(name).contains("space is reserved for the Raft log")
    });
    assert_eq!(count_stored(&lab, name, "job = 1"), 0);
    fs::remove_file(filler).unwrap();
    wait_until("the buffered event is stored", || count_stored(&lab, name, "job = 1") == 1);
    lab.kill(name);
}

#[test]
fn a_cursor_from_before_a_recovery_or_restore_skips_no_event() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "0"]);
    let count = |seen: &[String], words: [&str; 3]| {
        words.map(|word| seen.iter().filter(|line| line.contains(word)).count())
    };
    submit_held(&lab, "original");
    let cursor = read(&lab, None, 1).next;
    let cluster = lab.wait(lab.client.cluster()).unwrap().cluster_id;
    wait_until("the event is stored", || count_stored(&lab, "controller-1", "job = 1") == 1);
    CONTROLLERS.iter().for_each(|name| lab.kill(name));
    let dir = lab.lab_dir().join("controller-1").display().to_string();
    lab.run_ok(&["cluster", "recover", "--data-dir", &dir, "--confirm", &cluster]);
    lab.restart("controller-1");
    submit_held(&lab, "recovered");
    wait_for_history(&lab, 0);
    let words = ["GAP", "(original)", "(recovered)"];
    let (seen, _) = follow(&lab, cursor);
    assert_eq!(count(&seen, words), [1, 0, 1], "{seen:?}");
    let all = lines(&read(&lab, None, 100));
    assert_eq!(count(&all, words), [0, 1, 1], "{all:?}");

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
    lab.change_command("controller-1", "restored", &[("--data-dir", &dir), ("--peers", &peers)]);
    lab.restart("restored");
    // The restored log grows beyond the cursor's position.
    for _ in 0..10 {
        submit_held(&lab, "restored");
    }
    let (seen, _) = follow(&lab, cursor);
    assert_eq!(count(&seen, ["GAP", "RECOVERED", "(restored)"]), [1, 1, 10], "{seen:?}");
}

#[test]
fn a_history_size_below_the_minimum_is_refused() {
    let arguments = ["controller", "--history-max-size", "1M"];
    let refused = Command::new(DRIGS).args(arguments).output().unwrap();
    assert_eq!(refused.status.code(), Some(2));
    assert!(text(&refused).contains("the minimum is 8M"), "{}", text(&refused));
}
