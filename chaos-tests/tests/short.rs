//! Runs `chaos` with a few faults on loopback, which needs no privileges, and checks its record.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use chaos_tests::history::{
    Answer, Committed, End, HistoryEvent, Outcome, Record, WitnessEvent, WitnessRecord,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Runs `chaos run`. It needs `drigs` next to `chaos`, where a workspace build puts it.
fn run(dir: &Path, flags: &[&str]) -> String {
    let chaos = Path::new(env!("CARGO_BIN_EXE_chaos"));
    let output = Command::new(chaos)
        .args(["run", "--loopback", "--short", "--dir"])
        .arg(dir)
        .args(flags)
        .output()
        .expect("the program starts");
    let printed =
        [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).into_owned());
    assert!(output.status.success(), "{}\n{}", printed[0], printed[1]);
    printed.concat()
}

fn lines<T: DeserializeOwned>(path: &Path) -> Vec<T> {
    let text = fs::read_to_string(path).expect("the record is there");
    let read = |line| serde_json::from_str(line).expect("a line of the record");
    text.lines().map(read).collect()
}

#[test]
fn short_run_writes_a_complete_record() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let dir = root.path().join("run");
    let nemeses = "kill-leader,stop-follower,upgrade-controller,kill-agent,kill-shim";
    // The third controller fault begins after about 10 s, and much later on a busy machine.
    run(&dir, &["--seed", "3", "--length", "40", "--clients", "3", "--nemeses", nemeses]);

    let history: Vec<Record> = lines(&dir.join("history.jsonl"));
    assert!(history.is_sorted_by_key(|record| record.at));
    let mut observed: BTreeMap<u64, &str> = BTreeMap::new();
    let mut begun: BTreeMap<u64, &str> = BTreeMap::new();
    let mut acknowledged = BTreeSet::new();
    for record in &history {
        match &record.what {
            HistoryEvent::Fault { fault, nemesis, .. } => drop(begun.insert(*fault, nemesis)),
            HistoryEvent::Met { fault, evidence } => drop(observed.insert(*fault, evidence)),
            HistoryEvent::Return {
                outcome: Outcome::Done { answer: Answer::Submitted { job }, at },
                ..
            } => {
                acknowledged.insert((*job, at.index));
            }
            HistoryEvent::Invoke { .. }
            | HistoryEvent::Return { .. }
            | HistoryEvent::Resumed { .. }
            | HistoryEvent::Healed { .. }
            | HistoryEvent::Health { .. }
            | HistoryEvent::Status { .. }
            | HistoryEvent::Trial { .. }
            | HistoryEvent::Data(_)
            | HistoryEvent::AllHealed => {}
        }
    }
    let effective: BTreeSet<&str> = observed.keys().map(|fault| begun[fault]).collect();
    assert_eq!(effective, nemeses.split(',').collect(), "every nemesis has an observed effect");
    assert!(acknowledged.len() > 5, "{} submissions", acknowledged.len());

    // Every replica has each acknowledged submission in the entry that the response cited.
    for id in 1..=3 {
        let log: Vec<Committed> = lines(&dir.join(format!("log-{id}.jsonl")));
        let entries: BTreeMap<u64, String> =
            log.iter().map(|entry| (entry.index, entry.payload.to_string())).collect();
        for (job, index) in &acknowledged {
            assert!(entries[index].contains("SubmitJob"), "job {job}: {}", entries[index]);
        }
    }
    let summary: Value = serde_json::from_slice(&fs::read(dir.join("run.json")).unwrap()).unwrap();
    assert_eq!(summary["seed"], 3);
    assert_eq!(summary["submissions_acknowledged"], acknowledged.len());
    assert_eq!(summary["faults_met"], observed.len());
    assert_eq!(summary["never_met"], serde_json::json!([]));
    assert_eq!(summary["failures"], serde_json::json!([]));
    assert!(summary["faults"]["kill-leader"]["gap_ms"]["max"].as_f64() > Some(0.0), "{summary}");
    let end: End = serde_json::from_slice(&fs::read(dir.join("end.json")).unwrap()).unwrap();
    assert_eq!(end.replicas.len(), 3);
    assert_eq!(end.replicas.values().collect::<Vec<_>>()[0], &end.replicas[&3]);
    assert!(end.left_over.is_empty(), "{:?}", end.left_over);
    let witnesses: Vec<WitnessRecord> = lines(&dir.join("witness.jsonl"));
    let taken = |it: &&WitnessRecord| matches!(it.says, WitnessEvent::GpuTaken { .. });
    assert_eq!(witnesses.iter().find(taken), None);
    let ran: BTreeSet<u64> = witnesses.iter().map(|it| it.job).collect();
    assert!(ran.len() > 3, "jobs {ran:?} ran");
}

/// Builds the preload library in a private target directory, because testing only this package does not build it.
fn library() -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("preload");
    let built = Command::new(env!("CARGO"))
        .args(["build", "--quiet", "--package", "chaos-preload", "--target-dir"])
        .arg(&target)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .status()
        .expect("cargo runs");
    assert!(built.success(), "{built}");
    target.join("debug").join("libchaos_preload.so")
}

#[test]
fn preload_library_injects_disk_and_clock_faults() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let dir = root.path().join("run");
    let library = library();
    let nemeses = "slow-disk,failing-disk,clock-jump";
    let flags = ["--seed", "1", "--length", "14", "--clients", "3", "--nemeses", nemeses];
    let preload = ["--preload", library.to_str().expect("the path is UTF-8")];
    run(&dir, &[&flags[..], &preload[..]].concat());
    let summary: Value = serde_json::from_slice(&fs::read(dir.join("run.json")).unwrap()).unwrap();
    assert_eq!(summary["never_met"], serde_json::json!([]));
    let again = summary["again"].as_str().expect("a command");
    assert!(again.contains("run --loopback --short") && again.contains(nemeses), "{again}");
}
