//! Measures how many attempts of `true` one worker runs per second, including their records on disk.
//!
//! `cargo bench --bench launch [-- ATTEMPTS [AT_A_TIME]]`

use std::{collections::BTreeMap, path::Path, time::Instant};

use drigs_core::model::{AttemptId, JobId, Millis, TaskId};
use drigs_worker::{
    agent::supervisor::{Event, Supervisor},
    data::attempt_dir::{Ended, Held, Hooks, Launch},
};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut numbers = std::env::args().filter_map(|argument| argument.parse::<u64>().ok());
    let attempts = numbers.next().unwrap_or(200);
    let at_a_time = numbers.next().unwrap_or(8);
    let root = tempfile::TempDir::new().expect("cannot create a temporary directory");
    let program = Path::new(env!("CARGO_BIN_EXE_drigs-worker"));
    let opened = Supervisor::open_with(root.path(), program).await;
    let (supervisor, mut events, _) = opened.expect("the directory is free");

    let began = Instant::now();
    let (mut started, mut ended, mut running) = (0, 0, 0);
    while ended < attempts {
        let batch = (at_a_time - running).min(attempts - started);
        let launches = (started + 1..=started + batch).map(launch).collect();
        supervisor.start(launches).await.expect("the supervisor runs");
        (started, running) = (started + batch, running + batch);
        loop {
            let event = events.next().await.expect("the supervisor runs");
            let Event::Ended { attempt, exit } = event else { continue };
            assert_eq!(exit.ended, Ended::Exit(0));
            supervisor.forget(vec![attempt]).await.expect("the attempt exists");
            (ended, running) = (ended + 1, running - 1);
            break;
        }
    }
    let took = began.elapsed();
    let rate = attempts as f64 / took.as_secs_f64();
    println!("{attempts} attempts, {at_a_time} at a time: {took:.2?}, {rate:.0} per second");
}

fn launch(job: u64) -> Launch {
    Launch {
        scratch: Default::default(),
        port_guard: None,
        hides_gpus: false,
        dirs: None,
        setup: None,
        attempt: AttemptId { task: TaskId { job: JobId(job), index: 0 }, number: 1 },
        nonce: format!("bench-{job}"),
        argv: vec!["true".to_owned()],
        env: BTreeMap::from([("PATH".to_owned(), "/usr/bin:/bin".to_owned())]),
        working_dir: "/".to_owned(),
        preferred_dir: None,
        umask: 0o022,
        time_limit: Some(Millis::from_secs(60)),
        lost_after: Some(Millis::from_hours(1)),
        run_lease: None,
        stop_signal: 15,
        grace: Millis::from_secs(30),
        lost_grace: Millis::from_secs(5),
        container: None,
        apptainer: None,
        held: Held::default(),
        log_limit: 64 << 20,
        stall_after: None,
        checkpoints: None,
        files: None,
        ranks: Vec::new(),
        portion: None,
        groups: Vec::new(),
        account: None,
        hooks: Hooks::default(),
        steps: None,
        stdio: None,
    }
}
