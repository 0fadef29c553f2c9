//! Kills a worker's agent repeatedly while jobs start, run and exit.

use std::{collections::BTreeMap, env, fs, path::Path, thread::sleep, time::Duration};

use drigs_core::model::TaskState;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::{
    cluster::processes,
    lab::{Lab, lines, shell, wait_until},
};

const JOBS_PER_KILL: u64 = 3;

/// `DRIGS_KILLS` sets the number of kills, and `DRIGS_SEED` their timing.
#[test]
fn repeated_agent_kills_neither_lose_nor_repeat_jobs() {
    let kills =
        env_number("DRIGS_KILLS").unwrap_or(if test_support::is_extended() { 25 } else { 10 });
    let seed = env_number("DRIGS_SEED").unwrap_or(1);
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut lab = Lab::start(&["--workers", "1"]);
    let [started, stop] = ["started", "stop"].map(|name| lab.dir.path().join(name));
    let begin = format!("echo $DRIGS_ATTEMPT_ID >> '{}'", started.display());
    let lasting = format!("{begin}; while ! [ -e '{}' ]; do sleep 0.1; done", stop.display());
    let mut expected = BTreeMap::from([(lab.submit(shell("lasting", &lasting)), 0)]);
    for _ in 0..kills {
        let before = lines(&started).len();
        for _ in 0..JOBS_PER_KILL {
            let (code, length) = (rng.random_range(0..3), rng.random_range(0..400));
            let script = format!("{begin}; sleep 0.{length:03}; exit {code}");
            expected.insert(lab.submit(shell("short", &script)), code);
        }
        // Sometimes kill the agent before it has joined.
        if rng.random_bool(0.8) {
            wait_until("the agent starts a job", || lines(&started).len() > before);
        }
        // Randomize the moment of the kill.
        sleep(Duration::from_millis(rng.random_range(0..300)));
        lab.kill("worker-1");
        lab.restart("worker-1");
    }
    fs::write(stop, "").unwrap();

    let mut reported = Vec::new();
    for (job, code) in &expected {
        let state = if *code == 0 { TaskState::Completed } else { TaskState::Failed };
        lab.wait_for_state(*job, state);
        let task = lab.task(*job, 0);
        assert_eq!(task.ended.and_then(|ended| ended.exit_code), Some(*code), "job {job}");
        // An attempt interrupted before its start is a worker failure and never ran.
        reported.push(format!("{job}.0.{}", task.attempt));
    }
    let mut ran = lines(&started);
    ran.sort();
    reported.sort();
    assert_eq!(ran, reported, "each job ran once, as the attempt that was reported");

    let dir = lab.lab_dir().join("worker-1");
    wait_until("all attempts are archived", || {
        fs::read_dir(dir.join("attempts")).unwrap().count() == 0
    });
    wait_until("no shim is left, and one launcher at most", || {
        count_processes(&dir, "drigs-shim") == 0 && count_processes(&dir, "drigs-launcher") <= 1
    });
}

/// Counts the processes called `name` whose working directory is `dir`.
fn count_processes(dir: &Path, name: &str) -> usize {
    let here = processes().filter(|(_, _, cwd)| cwd == dir).map(|(pid, ..)| pid);
    let comm = |pid| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    here.filter(|pid| comm(*pid).trim_end() == name).count()
}

fn env_number(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().expect("a number"))
}
