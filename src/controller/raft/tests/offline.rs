//! Tests of backup, restore and recovery.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, time::Duration};

use openraft::EntryPayload;

use crate::blocking::BlockingExecutor;
use crate::raft::{
    Fatal, Raft, offline,
    tests::harness::{Cluster, submission, threads, wait_until},
    types::{Encoded, Entry},
    wire,
};
use crate::store::{DataDir, LogDb, Recovery};
use drigs_client::api::offline::RestoreRequest;
use drigs_core::state::Command;

async fn save(raft: &Raft, file: &Path) {
    let (mut chunks, mut bytes) = (raft.backup().expect("no backup is running"), Vec::new());
    while let Some(chunk) = chunks.recv().await {
        bytes.extend_from_slice(&chunk.unwrap());
    }
    fs::write(file, bytes).unwrap();
}

fn request(file: &Path, into: &Cluster) -> RestoreRequest {
    RestoreRequest {
        file: file.to_owned(),
        data_dir: into.path(1),
        id: 1,
        address: into.peers[&1].clone(),
        adopt_workers: true,
    }
}

#[tokio::test(start_paused = true)]
async fn restore_creates_a_new_cluster_with_the_same_jobs() {
    let cluster = Cluster::started(3).await;
    let jobs = cluster.submit(20).await;
    cluster.converge().await;
    let follower = cluster.follower().await;
    let file = cluster.dir.path().join("backup");
    save(cluster.raft(follower), &file).await;
    let view = offline::inspect(&file).unwrap();
    assert_eq!((view.jobs_submitted, view.controller), (20, follower));
    assert_eq!(view.state_hash, cluster.raft(follower).status().state_hash);

    let mut other = Cluster::new(1);
    let restored = offline::restore(&request(&file, &other)).unwrap();
    let again = offline::restore(&request(&file, &other)).unwrap_err().to_string();
    assert!(again.contains("is not empty"), "{again}");
    other.start(1).await;
    let later = other.submit(1).await;
    let raft = other.raft(1);
    assert_eq!(raft.cluster_id(), restored.cluster_id);
    assert!(raft.adopts(&view.cluster_id) && !raft.adopts("another"));
    assert!(raft.status().term > 1 << 40, "an earlier leader could have had this term");
    raft.read(|state| assert!(jobs.iter().all(|job| state.jobs.contains(job))));
    assert!(later[0].0 > 1_000_000, "job ID {} could collide with a lost job", later[0]);

    let address = other.start_new(2).await;
    other.add(2, &address).await;
    other.converge().await;
    other.stop(1).await;
    other.start(1).await;
    other.submit(3).await;
    other.converge().await;
}

/// The data directory may be a mount point, or created by systemd under a parent that the controller cannot write.
#[tokio::test(start_paused = true)]
async fn restore_uses_an_existing_directory() {
    let cluster = Cluster::started(1).await;
    cluster.submit(3).await;
    let file = cluster.dir.path().join("backup");
    save(cluster.raft(1), &file).await;
    let mut other = Cluster::new(1);
    let dir = other.path(1);
    fs::create_dir(&dir).unwrap();
    fs::create_dir(dir.join("lost+found")).unwrap();
    let inode = |path: &Path| std::os::unix::fs::MetadataExt::ino(&fs::metadata(path).unwrap());
    let before = inode(&dir);

    // A controller cannot start from a partial restore, and the next restore cleans it up.
    let begun = DataDir::begin_restoration(&dir, 1).unwrap();
    fs::write(dir.join("state-1.db"), "half").unwrap();
    drop(begun);
    let refused = other.try_start(1).await.unwrap_err().to_string();
    assert!(refused.contains("`drigs cluster restore` again"), "{refused}");
    let spelled = dir.join(".").join("");
    offline::restore(&RestoreRequest { data_dir: spelled, ..request(&file, &other) }).unwrap();
    assert_eq!(inode(&dir), before, "the directory was replaced");
    assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o777, 0o700);
    other.start(1).await;
    other.submit(1).await;

    fs::write(cluster.dir.path().join("mine"), "kept").unwrap();
    let taken = RestoreRequest { data_dir: cluster.dir.path().into(), ..request(&file, &other) };
    let refused = offline::restore(&taken).unwrap_err().to_string();
    assert!(refused.contains("is not empty"), "{refused}");
}

#[tokio::test]
async fn stalled_backup_download_times_out() {
    let cluster = Cluster::tuned(1, |config| {
        threads(config);
        config.reader_patience = Duration::from_millis(50);
    })
    .await;
    // Make the backup larger than the send buffer, even after compression.
    for _ in 0..80 {
        let words = (0..2000).map(|_| uuid::Uuid::new_v4().to_string());
        let Command::SubmitJob(mut job) = submission() else { unreachable!() };
        job.spec.command = words.collect();
        cluster.propose(Command::SubmitJob(job)).await;
    }
    let raft = cluster.raft(1);
    let mut stalled = raft.backup().unwrap();
    assert!(raft.backup().is_none(), "only one backup runs at a time");
    wait_until("another backup can start", async || raft.backup().is_some()).await;
    let mut end = None;
    while let Some(chunk) = stalled.recv().await {
        end = Some(chunk);
    }
    let reason = end.unwrap().unwrap_err().to_string();
    assert!(reason.contains("stopped reading"), "{reason}");
    let copies = || {
        let names = fs::read_dir(cluster.path(1)).unwrap().flatten().map(|it| it.file_name());
        names.filter(|name| name.to_string_lossy().starts_with("incoming-")).count()
    };
    wait_until("the temporary copy is removed", async || copies() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn damaged_backups_are_rejected() {
    let cluster = Cluster::started(1).await;
    cluster.submit(3).await;
    let file = cluster.dir.path().join("backup");
    save(cluster.raft(1), &file).await;
    let valid = fs::read(&file).unwrap();
    offline::inspect(&file).unwrap();
    for offset in (0..valid.len()).step_by(97).chain(valid.len() - 64..valid.len()) {
        let mut bytes = valid.clone();
        bytes[offset] ^= 0x10;
        fs::write(&file, bytes).unwrap();
        let reason = offline::inspect(&file).unwrap_err().to_string();
        assert!(reason.contains("is not a valid backup"), "byte {offset}: {reason}");
    }
    for length in [0, 5, 40, valid.len() / 2, valid.len() - 1] {
        fs::write(&file, &valid[..length]).unwrap();
        let reason = offline::inspect(&file).unwrap_err().to_string();
        assert!(reason.contains("is not a valid backup"), "cut to {length}: {reason}");
    }
    fs::write(&file, [&valid[..], b"x"].concat()).unwrap();
    assert!(offline::inspect(&file).is_err());
    let mut other = Cluster::new(1);
    assert!(offline::restore(&request(&file, &other)).is_err());
    assert!(!other.path(1).exists(), "the failed restore left files behind");
    fs::write(&file, &valid).unwrap();
    offline::restore(&request(&file, &other)).unwrap();
    other.start(1).await;
    other.leader().await;
}

#[tokio::test(start_paused = true)]
async fn recovery_evicts_the_other_controllers() {
    let mut cluster = Cluster::started(3).await;
    let jobs = cluster.submit(10).await;
    cluster.converge().await;
    let old = cluster.raft(1).cluster_id();
    cluster.stop(1).await;
    // The other two controllers keep running, unknown to the operator.
    cluster.leader().await;
    let term = cluster.raft(2).status().term;

    let survivor = offline::survey(&cluster.path(1)).unwrap();
    assert_eq!((survivor.controller, survivor.others.len()), (1, 2));
    assert!(survivor.last_written_at.is_some());
    let wrong = offline::recover(&cluster.path(1), "another").unwrap_err().to_string();
    assert!(wrong.contains(&old), "{wrong}");
    let recovered = offline::recover(&cluster.path(1), &old).unwrap();
    assert_eq!((recovered.generation, &recovered.survivor), (2, &survivor));

    cluster.start(1).await;
    for zombie in [2, 3] {
        cluster.await_eviction(zombie, "was recovered without controller").await;
        cluster.stop(zombie).await;
        let again = cluster.try_start(zombie).await.unwrap_err().to_string();
        assert!(again.contains("was recovered without controller"), "{again}");
    }
    assert_eq!(cluster.leader().await, 1);
    let raft = cluster.raft(1);
    assert_eq!(raft.cluster_id(), recovered.cluster_id);
    assert!(raft.status().term > term.max(1 << 40));
    raft.read(|state| assert!(jobs.iter().all(|job| state.jobs.contains(job))));
    assert_eq!(raft.status().members.len(), 1);

    for id in [4, 5] {
        let address = cluster.start_new(id).await;
        cluster.add(id, &address).await;
    }
    cluster.submit(5).await;
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn superseded_controller_does_not_start() {
    let mut cluster = Cluster::started(3).await;
    cluster.submit(3).await;
    let old = cluster.raft(1).cluster_id();
    cluster.stop_all().await;
    offline::recover(&cluster.path(1), &old).unwrap();
    cluster.start(1).await;
    cluster.leader().await;
    let term = cluster.raft(1).status().term;
    for zombie in [2, 3] {
        let refused = cluster.try_start(zombie).await.unwrap_err().to_string();
        assert!(refused.contains("was recovered without controller"), "{refused}");
    }
    assert_eq!(cluster.raft(1).status().term, term);
}

#[tokio::test(start_paused = true)]
async fn interrupted_recovery_resumes() {
    let mut cluster = Cluster::started(1).await;
    let jobs = cluster.submit(3).await;
    let old = cluster.raft(1).cluster_id();
    cluster.stop(1).await;
    let before = offline::survey(&cluster.path(1)).unwrap();
    let begun = Recovery { cluster_id: format!("{old}-g2-00000001"), term: 1 << 40 };
    let dir = DataDir::open(&cluster.path(1), 1).unwrap();
    dir.begin_recovery(&begun).unwrap();
    drop(dir);
    let refused = cluster.try_start(1).await.unwrap_err().to_string();
    assert!(refused.contains("cluster recover"), "{refused}");
    let survey = offline::survey(&cluster.path(1)).unwrap();
    assert_eq!(survey.last_index, before.last_index);
    assert!(survey.begun);
    let recovered = offline::recover(&cluster.path(1), &old).unwrap();
    assert_eq!(recovered.cluster_id, begun.cluster_id);
    cluster.start(1).await;
    cluster.submit(1).await;
    cluster.raft(1).read(|state| assert!(jobs.iter().all(|job| state.jobs.contains(job))));
    cluster.stop(1).await;
    // A second recovery starts the next generation.
    let third = offline::recover(&cluster.path(1), &begun.cluster_id).unwrap();
    assert_eq!(third.generation, 3);
    cluster.start(1).await;
    cluster.submit(1).await;
    assert!(cluster.raft(1).status().term > 2 << 40);
}

#[tokio::test(start_paused = true)]
async fn backups_are_kept_by_count() {
    let cluster = Cluster::started(1).await;
    let dir = cluster.dir.path().join("snapshots");
    let raft = cluster.raft(1);
    let mut last = None;
    for _ in 0..5 {
        cluster.submit(1).await;
        wait_until("the job is stored", async || raft.status().applied == raft.status().last_log)
            .await;
        last = raft.keep_backup(dir.clone(), 2).await.unwrap();
    }
    assert_eq!(raft.keep_backup(dir.clone(), 2).await.unwrap(), None, "nothing has changed");
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 2);
    let last = last.unwrap();
    offline::inspect(&last).unwrap();
    assert_eq!(fs::metadata(&last).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test(start_paused = true)]
async fn unknown_command_stops_the_replica() {
    let mut cluster = Cluster::started(1).await;
    cluster.submit(3).await;
    cluster.stop(1).await;
    let survivor = offline::survey(&cluster.path(1)).unwrap();
    // Append a command of an unknown kind, followed by a submission.
    let unknown = EntryPayload::Normal(Encoded(vec![0x12, 0x03, 0xBA, 0x3E, 0x00].into()));
    let behind =
        drigs_client::rpc::convert::encode_commands(&[crate::raft::tests::harness::submission()]);
    let behind = EntryPayload::Normal(Encoded(behind.into()));
    let entries = [unknown, behind].into_iter().zip(survivor.last_index + 1..);
    let records = entries.map(|(payload, index)| {
        let log_id = wire::log_id(survivor.last_term, index);
        wire::record(&Entry { log_id, payload })
    });
    let log = cluster.path(1).join("log.db");
    let (log, _) =
        LogDb::open(&log, 1 << 20, &BlockingExecutor::Threads, std::sync::Arc::new(|_: &_| ()))
            .unwrap();
    log.append(records.collect(), Box::new(|written| written.unwrap()));
    log.close();

    cluster.start(1).await;
    let fatal = cluster.await_fatal(1).await;
    assert_eq!(fatal.exit_code, Fatal::IDENTITY, "{}", fatal.message);
    let entry = format!("log entry {} requires a newer DRIGS", survivor.last_index + 1);
    assert!(fatal.message.contains(&entry), "{}", fatal.message);
    cluster.raft(1).read(|state| assert_eq!(state.jobs.len(), 3, "the unknown entry was skipped"));
}

#[tokio::test(start_paused = true)]
async fn an_offline_backup_includes_committed_entries_that_the_state_database_lacks() {
    let mut cluster = Cluster::started(1).await;
    cluster.submit(2).await;
    cluster.stop(1).await;
    let (database, old) = (cluster.path(1).join("state-1.db"), cluster.dir.path().join("old.db"));
    std::fs::copy(&database, &old).unwrap();
    cluster.start(1).await;
    cluster.submit(3).await;
    cluster.stop(1).await;
    std::fs::copy(&old, &database).unwrap();
    let view = offline::backup(&cluster.path(1), &cluster.dir.path().join("backup")).unwrap();
    assert_eq!((view.jobs_submitted, view.entries_beyond), (5, 0));
}
