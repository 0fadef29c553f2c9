//! Worker settings that apply to every job: prolog, epilog, user and resource limits.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt},
    path::{Path, PathBuf},
};

use drigs_core::model::{EndReason, Files, Millis};
use drigs_worker::{
    data::{
        attempt_dir::{Ended, Hooks, JobFiles, Launch, StopCause},
        settings::checkpoints::Checkpoints,
    },
    system::account::Account,
};
use tempfile::TempDir;
use test_support::wait::wait_until_async;

use super::{Agent, attempt, intent, is_announced, kill, processes_of, shell, wait_until};

fn script(dir: &Path, name: &str, text: &str) -> Option<String> {
    let path = dir.join(name);
    fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    Some(path.to_str().unwrap().to_owned())
}

fn with_hooks(launch: Launch, prolog: Option<String>, epilog: Option<String>) -> Launch {
    let mut launch = launch;
    launch.env.insert("DRIGS_JOB_ID".to_owned(), "7".to_owned());
    launch.env.insert("SECRET".to_owned(), "x".to_owned());
    Launch { hooks: Hooks { prolog, epilog, patience: Millis(20_000) }, ..launch }
}

#[tokio::test]
async fn a_prolog_comes_first_and_an_epilog_last() {
    let [root, dir] = [(); 2].map(|()| TempDir::new().unwrap());
    let log = dir.path().join("told");
    let log_command = |who: &str| {
        format!(
            "echo {who} $DRIGS_JOB_ID $SECRET $DRIGS_END_REASON $DRIGS_EXIT_CODE >> {}",
            log.display()
        )
    };
    let mut agent = Agent::open(root.path()).await;
    let hooks = |name: &str| script(dir.path(), name, &log_command(name));
    let job = shell(1, &format!("echo job >> {}; exit 3", log.display()));
    let exit = agent.run(with_hooks(job, hooks("prolog"), hooks("epilog"))).await;
    assert_eq!((exit.ended, exit.epilog), (Ended::Exit(3), None));
    assert_eq!(fs::read_to_string(&log).unwrap(), "prolog 7\njob\nepilog 7 EXIT 3\n");
}

#[tokio::test]
async fn a_prolog_that_fails_is_the_workers_fault_and_the_job_does_not_start() {
    let [root, dir] = [(); 2].map(|()| TempDir::new().unwrap());
    let mut agent = Agent::open(root.path()).await;
    let mut failure = async |job, prolog: Option<String>, timeout_ms| {
        let program = prolog.clone().unwrap();
        let mut launch = with_hooks(shell(job, "echo started"), prolog, None);
        launch.hooks.patience = Millis(timeout_ms);
        let exit = agent.run(launch).await;
        assert_eq!(exit.to_ending().reason, EndReason::NodeLost);
        assert!(!agent.dir(job).output().exists());
        match exit.ended {
            Ended::WorkerFailed { message } => message.replace(&program, "FILE"),
            other => panic!("{other:?}"),
        }
    };
    let failing = script(dir.path(), "sick", "echo GPU 3 is gone >&2; exit 4");
    assert_eq!(
        failure(1, failing, 20_000).await,
        "the prolog FILE failed with exit code 4: GPU 3 is gone"
    );
    let slow = script(dir.path(), "slow", "trap '' TERM; sleep 1000; sleep 1000");
    assert_eq!(failure(2, slow, 300).await, "the prolog FILE took longer than 300ms");
    let gone = Some(String::from("/no/such"));
    assert_eq!(
        failure(3, gone, 300).await,
        "the prolog FILE failed to start: `FILE` was not found"
    );
}

#[tokio::test]
async fn a_job_that_never_starts_has_an_epilog_too() {
    let [root, dir] = [(); 2].map(|()| TempDir::new().unwrap());
    let mut agent = Agent::open(root.path()).await;
    let began = dir.path().join("began");
    let slow = script(dir.path(), "slow", &format!("touch {}; sleep 1000", began.display()));
    let ended = dir.path().join("ended");
    let epilog = format!("echo $DRIGS_END_REASON > {}", ended.display());
    let epilog = script(dir.path(), "epilog", &epilog);
    // The stop waits for neither the prolog's timeout nor the grace period.
    let hour = Millis::from_hours(1);
    let mut launch = with_hooks(shell(1, "echo started"), slow, epilog.clone());
    launch.hooks.patience = hour;
    agent.start(launch).await;
    wait_until_async("the prolog begins", async || began.exists()).await;
    agent.stop(1, intent(hour.0)).await;
    let exit = agent.ended(1).await;
    assert_eq!(exit.ended, Ended::NeverStarted);
    assert_eq!(exit.stopped.unwrap().cause, StopCause::Intent(EndReason::User));
    assert!(!agent.dir(1).output().exists());
    assert_eq!(fs::read_to_string(&ended).unwrap(), "USER\n");

    let mut missing = with_hooks(shell(2, ""), None, epilog);
    missing.argv = vec![String::from("no-such-program")];
    agent.run(missing).await;
    assert_eq!(fs::read_to_string(&ended).unwrap(), "START_FAILED\n");
}

#[tokio::test]
async fn a_failed_epilog_is_reported_and_keeps_the_result() {
    let [root, dir] = [(); 2].map(|()| TempDir::new().unwrap());
    let mut agent = Agent::open(root.path()).await;
    let bad = script(dir.path(), "bad", "exit 9");
    let exit = agent.run(with_hooks(shell(1, "exit 0"), None, bad)).await;
    let ending = exit.to_ending();
    assert_eq!((ending.reason, ending.exit_code), (EndReason::Success, Some(0)));
    let message = ending.message.unwrap();
    assert!(message.ends_with("bad failed with exit code 9"), "{message}");
}

#[tokio::test]
async fn an_epilog_runs_without_the_agent() {
    let [root, dir] = [(); 2].map(|()| TempDir::new().unwrap());
    let mut agent = Agent::open(root.path()).await;
    let [gate, done] = ["gate", "done"].map(|name| dir.path().join(name));
    let waits = shell(1, &format!("while [ ! -e {} ]; do sleep 0.01; done", gate.display()));
    let epilog = script(dir.path(), "epilog", &format!("touch {}", done.display()));
    agent.start(with_hooks(waits, None, epilog)).await;
    agent.started(1).await;
    agent.supervisor.close().await;
    fs::write(&gate, "").unwrap();
    wait_until("the epilog has run", || done.exists());
}

#[tokio::test]
async fn a_job_runs_as_the_user_that_it_is_given() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skip("needs root");
    }
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let account = Account::find("daemon").unwrap().expect("the user `daemon` exists");
    let id = format!("{} {}", account.uid, account.gid);
    let as_daemon = |job, script| Launch { account: Some(account.clone()), ..shell(job, script) };
    // The job can open /dev/stdout, but not root's files.
    let script = "echo $(id -u) $(id -g); echo again >> /dev/stdout; cat /etc/shadow; exit 3";
    let exit = agent.run(as_daemon(1, script)).await;
    let output = agent.output(1);
    assert_eq!(exit.ended, Ended::Exit(3), "{output}");
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(lines[..2], [id.as_str(), "again"]);
    assert!(lines[2].contains("ermission denied"), "{output}");

    // Another user's processes are also found and killed when their shim dies.
    let job = as_daemon(2, "setsid sleep 1000 & sleep 1000");
    agent.start(job.clone()).await;
    let (shim, main) = agent.started(2).await;
    wait_until("all processes have started", || processes_of(&job).len() >= 3);
    kill(shim);
    assert_eq!(agent.ended(2).await.ended, Ended::SupervisorLost);
    assert!(!main.is_alive() && processes_of(&job).is_empty());
}

/// The prolog runs first, as the worker's user, and must not cause the directory to be created as that user.
#[tokio::test]
async fn the_checkpoint_directory_belongs_to_the_jobs_user() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skip("needs root");
    }
    let [root, dir] = [(); 2].map(|()| TempDir::new().unwrap());
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let saved = dir.path().join("saved");
    let mut agent = Agent::open(root.path()).await;
    let account = Account::find("daemon").unwrap().expect("the user `daemon` exists");
    let uid = account.uid;
    let path = Some(saved.display().to_string());
    let interval = Millis(1000);
    let checkpoints = Checkpoints { interval, dir: path.clone(), outside: path, notice: None };
    let job = shell(1, &format!("touch {}/1", saved.display()));
    let job = Launch { account: Some(account), checkpoints: Some(checkpoints), ..job };
    let prolog = script(dir.path(), "prolog", "true");
    let exit = agent.run(with_hooks(job, prolog, None)).await;
    assert_eq!(exit.ended, Ended::Exit(0), "{}", agent.output(1));
    assert_eq!(fs::metadata(&saved).unwrap().uid(), uid);
}

fn packed(name: &str, text: &str) -> bytes::Bytes {
    let mut archive = tar::Builder::new(zstd::Encoder::new(Vec::new(), 1).unwrap());
    let mut header = tar::Header::new_gnu();
    header.set_size(text.len() as u64);
    header.set_mode(0o600);
    archive.append_data(&mut header, name, text.as_bytes()).unwrap();
    archive.into_inner().unwrap().finish().unwrap().into()
}

/// Returns the paths below `dir` that other users can read or write, except jobs' uploaded files.
fn open_to_others(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap().flatten().filter(|entry| entry.file_name() != "files") {
        let metadata = entry.metadata().unwrap();
        if metadata.is_dir() {
            found.extend(open_to_others(&entry.path()));
        }
        let is_socket = !metadata.is_dir() && !metadata.is_file();
        if !is_socket && metadata.permissions().mode() & 0o066 != 0 {
            found.push(entry.path());
        }
    }
    found
}

/// The job must not be able to read the worker's records next to its files.
#[tokio::test]
async fn uploaded_files_belong_to_the_jobs_user() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skip("needs root");
    }
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let account = Account::find("daemon").unwrap();
    let with_files = |job, script| {
        let files = Files::new(packed("project/word", "as it was\n"));
        let dir = agent.supervisor.dir().attempt(attempt(job));
        Launch {
            files: Some(JobFiles { files, owner: account.clone() }),
            working_dir: dir.files().display().to_string(),
            account: account.clone(),
            ..shell(job, script)
        }
    };
    let script =
        "cat project/word; echo new > project/word; mkdir $PWD/out; ls .. || cat ../launch.json";
    let launches = [
        with_files(1, script),
        with_files(2, "while [ ! -e go ]; do sleep 0.01; done; cat project/word"),
    ];
    let files = Path::new(&launches[1].working_dir).to_owned();
    agent.supervisor.start(launches.into()).await.unwrap();
    assert!(matches!(agent.ended(1).await.ended, Ended::Exit(1)), "{}", agent.output(1));
    let output = agent.output(1);
    assert!(output.starts_with("as it was\n"), "{output}");
    assert_eq!(output.matches("ermission denied").count(), 2, "{output}");

    // The files stay accessible after an agent restart.
    wait_until_async("the second job has started", async || is_announced(root.path(), 2)).await;
    agent.supervisor.close().await;
    let mut agent = Agent::open(root.path()).await;
    agent.started(2).await;
    assert_eq!(open_to_others(root.path()), Vec::<PathBuf>::new());
    fs::write(files.join("go"), "").unwrap();
    assert_eq!(
        (agent.ended(2).await.ended, agent.output(2)),
        (Ended::Exit(0), "as it was\n".into())
    );
}

#[tokio::test]
async fn a_job_gets_default_rlimits_and_oom_score() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    agent.run(shell(1, "ulimit -Sc; cat /proc/self/oom_score_adj; ulimit -Hn; ulimit -Sn")).await;
    let output = agent.output(1);
    let numbers: Vec<u64> = output.lines().map(|line| line.parse().unwrap_or(u64::MAX)).collect();
    assert_eq!(numbers[..2], [0, 1000], "{output}");
    assert!(numbers[3] >= numbers[2].min(65_536), "{output}");
}
