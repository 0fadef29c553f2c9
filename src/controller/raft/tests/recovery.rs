//! Tests of log compaction, snapshot transfer and storage corruption.

use std::{fs, os::unix::fs::FileExt as _, time::Duration};

use tokio::sync::oneshot;

use crate::raft::{
    Fatal, Status, offline,
    tests::harness::{Cluster, Node, short_log, submission, threads, wait_until},
};
use drigs_core::model::{JobId, UserName};
use drigs_core::state::{Command, Target};

/// Submits jobs until every running replica has purged its log past `index`, since any of them may lead next.
async fn purge_beyond(cluster: &Cluster, index: u64) {
    let kept = |node: &Node| node.raft.status().purged.is_none_or(|purged| purged <= index);
    while cluster.nodes.values().any(kept) {
        cluster.submit(50).await;
    }
}

#[tokio::test(start_paused = true)]
async fn keep_log_preserves_every_entry() {
    let mut cluster = Cluster::new(1);
    cluster.tune = |config| {
        config.checkpoint_every = 20;
        config.keep_entries = 5;
        config.keep_log = true;
    };
    cluster.start(1).await;
    cluster.leader().await;
    let jobs = cluster.submit(400).await;
    wait_until("the state is durable", async || cluster.raft(1).status().snapshot > Some(300))
        .await;
    let status = cluster.raft(1).status();
    assert_eq!(status.purged, None);
    cluster.stop(1).await;

    let (mut next, mut submitted) = (0, 0);
    offline::read_log(&cluster.path(1), |entry| {
        assert_eq!(entry.index, next);
        next += 1;
        let commands = entry.batch.into_iter().flat_map(|batch| batch.commands);
        submitted += commands.filter(|it| matches!(it, Command::SubmitJob(_))).count();
        Ok(())
    })
    .unwrap();
    assert_eq!((Some(next - 1), submitted), (status.applied, jobs.len()));
    cluster.start(1).await;
    assert_eq!(cluster.raft(1).status().applied, status.applied, "read_log altered the state");
}

#[tokio::test(start_paused = true)]
async fn the_log_is_purged_and_replicas_start_again() {
    let mut cluster = Cluster::tuned(3, short_log).await;
    purge_beyond(&cluster, 10).await;
    cluster.converge().await;
    let before = cluster.raft(1).read(Clone::clone);
    cluster.stop_all().await;
    for id in 1..=3 {
        cluster.start(id).await;
        assert_eq!(cluster.raft(id).members().borrow().len(), 3);
        cluster.raft(id).read(|state| assert!(*state == before));
        wait_until("the purge position is loaded", async || {
            cluster.raft(id).status().purged.is_some()
        })
        .await;
    }
    cluster.submit(5).await;
    cluster.converge().await;
}

/// Large jobs can fill a disk long before the entry count triggers compaction.
#[tokio::test(start_paused = true)]
async fn log_is_compacted_by_size() {
    const LIMIT: u64 = 1 << 20;
    let mut cluster = Cluster::new(1);
    cluster.tune = |config| (config.checkpoint_bytes, config.keep_bytes) = (LIMIT, LIMIT);
    cluster.start(1).await;
    cluster.leader().await;
    let mut command = submission();
    let Command::SubmitJob(job) = &mut command else { panic!("{command:?}") };
    job.spec.env.insert(String::from("LARGE"), "x".repeat(100 << 10));
    let mut peak = 0;
    for _ in 0..100 {
        cluster.propose(command.clone()).await;
        peak = cluster.raft(1).status().log_bytes.max(peak);
    }
    // On a busy machine, compaction keeps up with these 10 MiB, so the peak can be far lower.
    assert!(peak > LIMIT, "the log never exceeded the limit: {peak}");
    let small = |now: &Status| now.log_bytes < 3 * LIMIT && now.purged.is_some();
    wait_until("the log is compacted", async || small(&cluster.raft(1).status())).await;
    let kept = cluster.raft(1).status();
    assert!(kept.purged <= kept.snapshot, "{kept:?}");
    assert!(kept.log_bytes > LIMIT / 2, "recent entries must be retained: {kept:?}");
    cluster.stop(1).await;
    cluster.start(1).await;
    assert_eq!(cluster.raft(1).status().log_bytes, kept.log_bytes, "size after a restart");
}

#[tokio::test(start_paused = true)]
async fn lagging_follower_receives_a_snapshot() {
    let mut cluster = Cluster::tuned(3, short_log).await;
    let lagging = cluster.follower().await;
    cluster.submit(5).await;
    let last_index = cluster.raft(lagging).status().last_log.unwrap();
    cluster.stop(lagging).await;
    purge_beyond(&cluster, last_index + 10).await;
    cluster.start(lagging).await;
    cluster.converge().await;
    wait_until("the follower installs a snapshot", async || {
        cluster.raft(lagging).status().purged > Some(last_index)
    })
    .await;
    assert_eq!(
        fs::read_link(cluster.path(lagging).join("state.db")).unwrap().as_os_str(),
        "state-2.db"
    );
    assert!(!cluster.path(lagging).join("state-1.db").exists(), "the old file was left behind");

    // The follower keeps working and restarts from the installed snapshot.
    cluster.submit(5).await;
    cluster.stop(lagging).await;
    cluster.start(lagging).await;
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn new_member_receives_a_snapshot() {
    let mut cluster = Cluster::tuned(3, short_log).await;
    purge_beyond(&cluster, 10).await;
    let address = cluster.start_new(4).await;
    cluster.add(4, &address).await;
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn corruption_error_names_the_file() {
    for (file, what) in [("log.db", "log.db is damaged"), ("state-1.db", "state-1.db is damaged")] {
        let mut cluster = Cluster::started(1).await;
        cluster.submit(200).await;
        cluster.stop(1).await;
        let path = cluster.path(1).join(file);
        let length = fs::metadata(&path).unwrap().len();
        let open = fs::OpenOptions::new().write(true).open(&path).unwrap();
        for page in 2..length / 4096 {
            open.write_all_at(&[0xA5; 2048], page * 4096).unwrap();
        }
        let error = cluster.try_start(1).await.unwrap_err().to_string();
        assert!(error.contains(what), "{error}");
        assert!(error.contains("drigs cluster replace"), "{error}");
    }
}

/// Corrupts the database pages that hold job rows, and removes the clean-shutdown marker.
fn damage_jobs(cluster: &Cluster, id: u64) {
    fs::remove_file(cluster.path(id).join("CLEAN")).unwrap();
    let path = cluster.path(id).join("state-1.db");
    let content = fs::read(&path).unwrap();
    let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
    let row = b"\"command\":[\"true\"]";
    let mut damaged = 0;
    for (page, bytes) in content.chunks(4096).enumerate() {
        if bytes.windows(row.len()).any(|window| window == row) {
            file.write_all_at(&[0xA5; 64], page as u64 * 4096).unwrap();
            damaged += 1;
        }
    }
    assert!(damaged > 1, "no page holds a job");
}

#[tokio::test(start_paused = true)]
async fn integrity_check_of_a_large_state_is_deferred() {
    let mut cluster = Cluster::started(1).await;
    let ids = cluster.submit(200).await;
    let by = UserName::from("someone");
    let cancel = |id: &JobId| Command::CancelTasks { target: Target::Job(*id), by: by.clone() };
    cluster.raft(1).propose(ids.iter().map(cancel).collect()).await.unwrap();
    let retire = Command::RetireJobs { jobs: ids.into_iter().collect() };
    cluster.raft(1).propose(vec![retire]).await.unwrap();
    cluster.stop(1).await;
    damage_jobs(&cluster, 1);

    cluster.tune = |config| {
        config.most_checked = 0;
        config.check_after = Duration::ZERO;
    };
    cluster.start(1).await;
    let fatal = cluster.await_fatal(1).await;
    assert_eq!(fatal.exit_code, Fatal::STORAGE);
    assert!(fatal.message.contains("state-1.db is damaged"), "{}", fatal.message);
    assert!(fatal.message.contains("drigs cluster replace"), "{}", fatal.message);
    cluster.stop(1).await;

    // A small database is checked at startup, so the replica does not start.
    cluster.tune = |_| ();
    let error = cluster.try_start(1).await.unwrap_err().to_string();
    assert!(error.contains("state-1.db is damaged"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn damaged_active_job_prevents_startup() {
    let mut cluster = Cluster::started(1).await;
    cluster.submit(200).await;
    cluster.stop(1).await;
    damage_jobs(&cluster, 1);
    cluster.tune = |config| config.most_checked = 0;
    let error = cluster.try_start(1).await.unwrap_err().to_string();
    assert!(error.contains("state-1.db is damaged"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn missing_or_invalid_database_is_reported() {
    for file in ["log.db", "state-1.db"] {
        let mut cluster = Cluster::started(1).await;
        cluster.stop(1).await;
        for (content, expected) in [
            ("not a database, but long enough to be read as one", "is damaged"),
            // A filesystem that loses unsynced data can leave an empty file.
            ("", "the file is empty"),
        ] {
            fs::write(cluster.path(1).join(file), content).unwrap();
            let error = cluster.try_start(1).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        fs::remove_file(cluster.path(1).join(file)).unwrap();
        let error = cluster.try_start(1).await.unwrap_err().to_string();
        assert!(error.contains("the file is missing"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_leader_hands_over() {
    let cluster = Cluster::tuned(3, threads).await;
    let old = cluster.leader().await;
    let raft = cluster.raft(old).clone();
    let ((hold, held), (release, released)) =
        (oneshot::channel(), std::sync::mpsc::channel::<()>());
    // Holding the state's read lock blocks the applier, as a hung disk does.
    let reader = std::thread::spawn({
        let raft = raft.clone();
        move || raft.read(|_| (hold.send(()), released.recv()))
    });
    held.await.unwrap();
    tokio::spawn(async move { raft.propose(vec![submission()]).await });
    let leads = |id| id != old && cluster.raft(id).leadership().borrow().is_me;
    wait_until("another controller leads", async || (1..=3).any(leads)).await;
    drop(release);
    assert!(reader.join().is_ok());
    cluster.submit(1).await;
    cluster.converge().await;
}

#[tokio::test]
async fn stalled_state_machine_is_fatal() {
    let mut cluster = Cluster::new(1);
    cluster.tune = |config| {
        threads(config);
        config.applies_within = Duration::from_millis(500);
    };
    cluster.start(1).await;
    cluster.leader().await;
    cluster.submit(1).await;
    let (raft, fatals) = (cluster.raft(1).clone(), cluster.nodes[&1].fatals.clone());
    let (hold, held) = oneshot::channel();
    // Holding the state's read lock blocks the applier.
    let reader = std::thread::spawn({
        let raft = raft.clone();
        move || {
            raft.read(|_| {
                hold.send(()).unwrap();
                while fatals.lock().unwrap().is_empty() {
                    std::thread::sleep(Duration::from_millis(5));
                }
            });
        }
    });
    held.await.unwrap();
    let proposing = tokio::spawn(async move { raft.propose(vec![submission()]).await });
    let fatal = cluster.await_fatal(1).await;
    assert_eq!(fatal.exit_code, Fatal::CORE);
    assert!(fatal.message.contains("nothing was applied after entry"), "{}", fatal.message);
    reader.join().unwrap();
    proposing.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn disk_failure_is_fatal() {
    let cluster = Cluster::started(1).await;
    cluster.submit(1).await;
    // Simulate a disk failure by making every log append fail.
    crate::store::break_log(&cluster.path(1).join("log.db"));
    let proposed = cluster.raft(1).propose(vec![super::harness::submission()]).await;
    assert!(proposed.is_err());
    let fatal = cluster.await_fatal(1).await;
    assert_eq!(fatal.exit_code, Fatal::STORAGE);
    assert!(fatal.message.contains("log.db"), "{}", fatal.message);
    assert_eq!(cluster.nodes[&1].fatals.lock().unwrap().len(), 1, "only one error is reported");
}
