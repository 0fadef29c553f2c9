//! Jobs whose agent, launcher or shim is killed, upgraded or restarted.

use std::{
    env,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use drigs_core::model::{EndReason, Millis};
use drigs_worker::{
    agent::supervisor::{Event, Supervisor},
    data::{
        attempt_dir::{DataDir, Ended, Exit, Found, FoundState, Launch, StopCause, Tree},
        contact::Contact,
    },
    system::{
        clock::{BootTime, boot_id},
        process::Process,
    },
};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::timeout;

use super::{Agent, WORKER, attempt, intent, is_announced, kill, processes_of, shell, wait_until};

/// When set, the test binary is an agent: see [`run_agent`].
const AGENT_DIR: &str = "DRIGS_TEST_AGENT_DIR";
/// The launches for that agent, as JSON lines.
const AGENT_LAUNCHES: &str = "DRIGS_TEST_AGENT_LAUNCHES";

fn recorded_exit(found: &[Found], job: u64) -> Option<&Exit> {
    found.iter().find(|found| found.attempt == attempt(job)).map(|found| match &found.state {
        FoundState::Ended(exit) => exit,
        other => panic!("expected an end, found {other:?}"),
    })
}

/// Waits for the final exit record. The shim first records the main process's exit, and then that no process is left.
fn wait_for_final_exit(root: &TempDir) {
    let record = DataDir::at(root.path()).attempt(attempt(1));
    wait_until("the final exit is recorded", || record.exit().is_some_and(|exit| exit.is_final()));
}

#[tokio::test]
async fn jobs_outlive_their_launcher_and_the_next_start_gets_a_new_one() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    agent.start(shell(1, "sleep 1000")).await;
    agent.started(1).await;
    for launcher in launchers(root.path()) {
        kill(launcher);
    }
    wait_until("the launcher is gone", || launchers(root.path()).is_empty());
    assert_eq!(agent.run(shell(2, "exit 5")).await.ended, Ended::Exit(5));
    agent.stop(1, intent(3_600_000)).await;
    assert_eq!(agent.ended(1).await.ended, Ended::Signal(15));
}

#[tokio::test]
async fn a_shim_stopped_by_its_job_is_resumed() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    assert_eq!(agent.run(shell(1, "kill -STOP $PPID; exit 3")).await.ended, Ended::Exit(3));

    agent.start(shell(2, "kill -STOP $PPID; exec sleep 1000")).await;
    let (shim, _) = agent.started(2).await;
    agent.stop(2, intent(3_600_000)).await;
    assert_eq!(agent.ended(2).await.ended, Ended::Signal(15));
    wait_until("all processes have exited", || !shim.is_alive());
}

/// A missing or corrupt `shim.json` must not make the job run twice.
#[tokio::test]
async fn a_claim_that_is_gone_or_damaged_ends_the_job_and_starts_none() {
    type Harm = fn(&Path);
    let harms: [(&str, Harm); 4] = [
        ("removed", |claim| fs::remove_file(claim).unwrap()),
        ("empty", |claim| fs::write(claim, "").unwrap()),
        ("torn", |claim| fs::write(claim, r#"{"boot_id":"x","sh"#).unwrap()),
        ("binary", |claim| fs::write(claim, [0xff; 100]).unwrap()),
    ];
    for (harm, harms) in harms {
        let root = TempDir::new().unwrap();
        let mut agent = Agent::open(root.path()).await;
        let job = shell(1, "sleep 1000");
        agent.start(job.clone()).await;
        agent.started(1).await;
        let dir = agent.dir(1).path().to_owned();
        agent.supervisor.close().await;
        harms(&dir.join("shim.json"));
        // Backdate the attempt by one minute.
        let path = dir.join("launch.json");
        let mut prepared: serde_json::Value =
            serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let at = prepared["prepared_at"].as_u64().unwrap();
        prepared["prepared_at"] = at.saturating_sub(60_000).into();
        fs::write(&path, prepared.to_string()).unwrap();

        let mut agent = Agent::open(root.path()).await;
        let state = &agent.found.iter().find(|it| it.attempt == attempt(1)).unwrap().state;
        assert_eq!(*state, FoundState::SupervisorLost { main: None }, "{harm}");
        agent.start(job.clone()).await;
        let exit = agent.ended(1).await;
        assert_eq!(exit.ended, Ended::SupervisorLost, "{harm}");
        assert_eq!(processes_of(&job), Vec::<i32>::new(), "{harm}");
    }
}

/// A power loss can leave any file empty. Without the nonce, the claim and the output identify the attempt's processes.
#[tokio::test]
async fn an_attempt_whose_launch_record_is_lost_ends_and_is_not_started_again() {
    let launch_alone: &[&str] = &["launch.json"];
    for (lost, kills_shim) in [
        (launch_alone, true),
        (&["launch.json", "shim.json"], true),
        (&["launch.json", "shim.json"], false),
    ] {
        let root = TempDir::new().unwrap();
        let mut agent = Agent::open(root.path()).await;
        let job = shell(1, "sleep 1000");
        agent.start(job.clone()).await;
        let (shim, main) = agent.started(1).await;
        let dir = agent.dir(1).path().to_owned();
        agent.supervisor.close().await;
        for file in lost {
            fs::write(dir.join(file), "").unwrap();
        }
        if kills_shim {
            kill(shim);
            wait_until("the shim is gone", || !shim.is_alive());
        }

        let mut agent = Agent::open(root.path()).await;
        agent.start(job.clone()).await;
        let exit = agent.ended(1).await;
        assert!(exit.is_final(), "{lost:?}: {exit:?}");
        assert!(exit.to_ending().reason.is_clusters_fault(), "{lost:?}: {exit:?}");
        wait_until("all processes have exited", || !main.is_alive() && !shim.is_alive());
        assert_eq!(processes_of(&job), Vec::<i32>::new(), "{lost:?}");
    }
}

#[tokio::test]
async fn an_end_that_cannot_be_recorded_is_recorded_later() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    agent.start(shell(1, "sleep 1000")).await;
    let (shim, main) = agent.started(1).await;
    // A directory at this path makes writing the exit record fail.
    let in_the_way = agent.dir(1).path().join("exit.json");
    fs::create_dir(&in_the_way).unwrap();
    kill(shim);
    assert!(matches!(agent.next().await, Event::ShimLost { .. }));
    wait_until("the job has died with its shim", || !main.is_alive());
    let event = timeout(Duration::from_secs(1), agent.next()).await;
    assert!(event.is_err(), "an end was reported before it was recorded: {event:?}");
    assert!(!main.is_alive());
    fs::remove_dir(&in_the_way).unwrap();
    assert_eq!(agent.ended(1).await.ended, Ended::SupervisorLost);
    assert_eq!(agent.run(shell(2, "exit 3")).await.ended, Ended::Exit(3), "other jobs start");
}

#[tokio::test]
async fn a_launcher_that_is_stopped_is_replaced_and_starts_nothing_twice() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    assert_eq!(agent.run(shell(1, "true")).await.ended, Ended::Exit(0));
    let stopped = launchers(root.path());
    for launcher in &stopped {
        launcher.signal(Signal::STOP).unwrap();
    }
    assert_eq!(agent.run(shell(2, "echo begun; exit 5")).await.ended, Ended::Exit(5));
    for launcher in &stopped {
        launcher.signal(Signal::CONT).unwrap();
    }
    wait_until("the old launcher has ended", || !stopped.iter().any(|it| it.is_alive()));
    assert_eq!(agent.output(2), "begun\n");
}

#[tokio::test]
async fn a_worker_without_a_launcher_fails_what_it_should_start() {
    let root = TempDir::new().unwrap();
    let opened = Supervisor::open_with(root.path(), Path::new("/bin/false")).await;
    let (supervisor, events, found) = opened.unwrap();
    let mut agent = Agent { supervisor, events, found };
    let Ended::WorkerFailed { message } = agent.run(shell(1, "true")).await.ended else {
        panic!("nothing can have started");
    };
    assert!(message.contains("cannot start the launcher"), "{message}");
}

#[tokio::test]
async fn an_upgraded_agent_gets_a_launcher_of_its_own_and_the_old_one_ends() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    agent.start(shell(1, "sleep 1000")).await;
    agent.started(1).await;
    agent.supervisor.close().await;
    let before = launchers(root.path());

    let upgraded = root.path().join("drigs-worker-2");
    fs::copy(WORKER, &upgraded).unwrap();
    let (supervisor, events, found) = Supervisor::open_with(root.path(), &upgraded).await.unwrap();
    let mut agent = Agent { supervisor, events, found };
    assert_eq!(agent.run(shell(2, "exit 5")).await.ended, Ended::Exit(5));
    assert!(before[0].is_alive(), "the old launcher waits for its last shim");
    agent.stop(1, intent(3_600_000)).await;
    assert_eq!(agent.ended(1).await.ended, Ended::Signal(15));
    wait_until("the old launcher has ended", || !before[0].is_alive());
}

/// Returns the launchers of a data directory. Only the process name distinguishes them from shims.
fn launchers(root: &Path) -> Vec<Process> {
    let root = root.canonicalize().unwrap();
    let cwd_and_name = |pid: i32| -> io::Result<(PathBuf, String)> {
        let name = fs::read_to_string(format!("/proc/{pid}/comm"))?;
        Ok((fs::read_link(format!("/proc/{pid}/cwd"))?, name))
    };
    let pids = fs::read_dir("/proc").unwrap().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let is_launcher = |pid: &i32| {
        cwd_and_name(*pid).is_ok_and(|(cwd, name)| cwd == root && name == "drigs-launcher\n")
    };
    pids.filter(is_launcher).filter_map(Process::with_pid).collect()
}

#[tokio::test]
async fn a_killed_shim_takes_its_job_along_and_is_reported() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let job = shell(1, "setsid sh -c 'trap \"\" TERM; sleep 1000; sleep 1000' & sleep 1000");
    agent.start(job.clone()).await;
    let (shim, main) = agent.started(1).await;
    wait_until("all processes have started", || processes_of(&job).len() >= 3);
    kill(shim);
    assert_eq!(agent.next().await, Event::ShimLost { attempt: attempt(1) });
    let exit = agent.ended(1).await;
    assert_eq!((exit.ended.clone(), &exit.tree), (Ended::SupervisorLost, &Tree::Empty));
    assert_eq!(exit.to_ending().reason, EndReason::SupervisorLost);
    assert_eq!(processes_of(&job), Vec::<i32>::new());
    assert!(!main.is_alive());
    assert_eq!(agent.dir(1).exit(), Some(exit));
}

/// The test that a child process runs to reach [`run_agent`].
const AGENT_HOST_TEST: &str = "supervision::crashes::report_29_a_stop_reaches_the_whole_tree_of_a_job_that_an_earlier_agent_started";

/// The body of a child process from [`spawn_agent`]: starts the launches and supervises them until it is killed.
async fn run_agent(root: &Path) {
    let launches = env::var(AGENT_LAUNCHES).unwrap();
    let mut agent = Agent::open(root).await;
    let launches: Vec<Launch> =
        launches.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    agent.supervisor.start(launches).await.unwrap();
    while agent.events.next().await.is_some() {}
}

fn spawn_agent(root: &Path, launches: &[Launch]) -> Child {
    let lines: Vec<String> =
        launches.iter().map(|launch| serde_json::to_string(launch).unwrap()).collect();
    Command::new(env::current_exe().unwrap())
        .args(["--exact", AGENT_HOST_TEST])
        .env(AGENT_DIR, root)
        .env(AGENT_LAUNCHES, lines.join("\n"))
        .stdout(Stdio::null())
        .spawn()
        .unwrap()
}

/// hashicorp/nomad#5593: processes could not be stopped after an agent restart.
#[tokio::test]
async fn report_29_a_stop_reaches_the_whole_tree_of_a_job_that_an_earlier_agent_started() {
    if let Some(root) = env::var_os(AGENT_DIR) {
        return run_agent(Path::new(&root)).await;
    }
    let root = TempDir::new().unwrap();
    let job = shell(1, "trap '' TERM; (setsid sleep 1000 &) ; env -i sleep 1000 & sleep 1000");
    let mut process = spawn_agent(root.path(), std::slice::from_ref(&job));
    wait_until("all processes have started", || processes_of(&job).len() >= 3);
    process.kill().unwrap();
    process.wait().unwrap();

    let mut agent = Agent::open(root.path()).await;
    let (shim, _) = agent.started(1).await;
    agent.stop(1, intent(100)).await;
    let exit = agent.ended(1).await;
    assert_eq!((exit.tree, processes_of(&job).len()), (Tree::Empty, 0));
    wait_until("the shim has gone", || !shim.is_alive());
}

/// hashicorp/nomad#10449: a job that had succeeded ran again after a restart of the agent.
#[tokio::test]
async fn report_31_an_agent_killed_while_jobs_run_and_end_finds_all_of_them_once() {
    let root = TempDir::new().unwrap();
    let gate = root.path().join("gate");
    let ends_later =
        shell(1, &format!("while [ ! -e {} ]; do sleep 0.01; done; exit 6", gate.display()));
    let runs_on = shell(2, "sleep 1000");
    let mut process = spawn_agent(root.path(), &[ends_later.clone(), runs_on.clone()]);
    wait_until("both jobs run", || {
        !processes_of(&ends_later).is_empty() && !processes_of(&runs_on).is_empty()
    });
    wait_until("the second job's start is recorded", || is_announced(root.path(), 2));
    process.kill().unwrap();
    process.wait().unwrap();
    File::create(&gate).unwrap();
    wait_until("the first has ended", || processes_of(&ends_later).is_empty());
    wait_for_final_exit(&root);

    let mut agent = Agent::open(root.path()).await;
    assert_eq!(recorded_exit(&agent.found, 1).unwrap().ended, Ended::Exit(6));
    assert!(matches!(agent.found[1].state, FoundState::Running { main: Some(_), .. }));
    assert_eq!(agent.found[1].launch.as_ref(), Some(&runs_on));
    agent.started(2).await;
    agent.stop(2, intent(3_600_000)).await;
    assert_eq!(agent.ended(2).await.ended, Ended::Signal(15));

    agent.supervisor.forget(vec![attempt(1)]).await.unwrap();
    agent.supervisor.forget(vec![attempt(2)]).await.unwrap();
    agent.supervisor.close().await;
    assert_eq!(Agent::open(root.path()).await.found.len(), 0);
}

#[tokio::test]
async fn without_agent_and_contact_the_shim_ends_its_job_in_time() {
    let root = TempDir::new().unwrap();
    let lost = Launch {
        lost_after: Some(Millis(5000)),
        grace: Millis::from_hours(1),
        ..shell(1, "trap '' TERM; while :; do sleep 0.01; done")
    };
    let kept = shell(2, "sleep 1000");
    let mut process = spawn_agent(root.path(), &[lost.clone(), kept.clone()]);
    wait_until("both jobs run", || {
        !processes_of(&lost).is_empty() && !processes_of(&kept).is_empty()
    });
    let mut contact = Contact::open(&DataDir::at(root.path()), &boot_id().unwrap()).unwrap();
    let last = BootTime::now();
    contact.record(last).unwrap();
    process.kill().unwrap();
    process.wait().unwrap();

    wait_until("the job is gone", || processes_of(&lost).is_empty());
    let gone_after = BootTime::now().since(last);
    // The job ignores SIGTERM, so `lost_grace` has replaced its own grace period of an hour.
    assert!(gone_after >= Millis(5000), "gone after {gone_after:?}");
    assert!(!processes_of(&kept).is_empty(), "the job without lost_after keeps running");

    wait_for_final_exit(&root);
    let mut agent = Agent::open(root.path()).await;
    let exit = recorded_exit(&agent.found, 1).unwrap().clone();
    assert_eq!(exit.stopped.as_ref().unwrap().cause, StopCause::LostContact);
    assert_eq!(exit.to_ending().reason, EndReason::NodeLost);
    agent.stop(2, intent(100)).await;
    agent.ended(2).await;
}

#[tokio::test]
async fn contact_keeps_a_job_alive() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let mut contact = Contact::open(agent.supervisor.dir(), &boot_id().unwrap()).unwrap();
    let job = Launch { lost_after: Some(Millis(5000)), ..shell(1, "sleep 8") };
    agent.start(job).await;
    let exit = loop {
        contact.record(BootTime::now()).unwrap();
        if let Ok(Some(Event::Ended { exit, .. })) =
            timeout(Duration::from_millis(50), agent.events.next()).await
        {
            break exit;
        }
    };
    assert_eq!((exit.ended, exit.stopped), (Ended::Exit(0), None));
}

#[tokio::test]
async fn a_start_cut_short_by_the_agents_death_never_happens() {
    let root = TempDir::new().unwrap();
    let agent = Agent::open(root.path()).await;
    let boot_id = boot_id().unwrap();
    assert!(agent.supervisor.dir().attempt(attempt(1)).create(shell(1, "true"), &boot_id).unwrap());
    agent.supervisor.close().await;

    let mut agent = Agent::open(root.path()).await;
    assert_eq!(agent.found[0].state, FoundState::NeverStarted);
    agent.supervisor.forget(vec![attempt(1)]).await.unwrap();
    assert_eq!(agent.run(shell(1, "exit 5")).await.ended, Ended::Exit(5));
}

#[tokio::test]
async fn after_a_reboot_nothing_is_taken_for_running() {
    let root = TempDir::new().unwrap();
    let agent = Agent::open(root.path()).await;
    let dir = agent.supervisor.dir().attempt(attempt(1));
    assert!(dir.create(shell(1, "true"), "another-boot").unwrap());
    agent.supervisor.close().await;
    for _ in 0..2 {
        let agent = Agent::open(root.path()).await;
        assert_eq!(recorded_exit(&agent.found, 1).unwrap().ended, Ended::Rebooted);
        agent.supervisor.close().await;
    }
}
