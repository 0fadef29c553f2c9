//! Tests of blob references, inputs, secrets, service names and worker capabilities.

use crate::model::{
    BlobChange, BlobCommit, BlobHash, BlobKey, BlobKind, BlobRef, Bytes, Downloads, Epoch, Files,
    JobId, JobSpec, Secret, TreeRef, WorkerId,
};
use crate::state::{Command, Rejection, State, SubmitJob, Target, testing::World};

fn cluster() -> World {
    let mut world = World::default();
    accept(&mut world, "level 9; worker a capable; worker b capable");
    world
}

/// Runs script lines that are separated by semicolons, and asserts that none is rejected.
#[track_caller]
pub(super) fn accept(world: &mut World, lines: &str) {
    for line in lines.split("; ") {
        let output = world.run(line);
        assert!(!output.contains(": NO, "), "{output}");
    }
}

#[track_caller]
pub(super) fn reject(world: &mut World, line: &str, reason: &str) {
    let output = world.run(line);
    assert!(output.contains(": NO, ") && output.contains(reason), "`{line}` gave: {output}");
}

/// Lists the stored uploads as `KIND ATTEMPT/NODE SIZE`.
fn stored(world: &World) -> String {
    let blobs = world.state.blobs.iter().map(|(key, blob)| {
        format!("{} {}/{} {}", key.kind, key.attempt_id(), key.node, blob.tree.size)
    });
    blobs.collect::<Vec<_>>().join(", ")
}

fn downloads(world: &World, attempt: &str) -> Downloads {
    world.state.downloads(attempt.parse().unwrap(), WorkerId(1)).unwrap()
}

/// Lists an attempt's inputs as `DIRECTORY SIZE`.
fn inputs(world: &World, attempt: &str) -> Vec<String> {
    downloads(world, attempt)
        .inputs
        .iter()
        .map(|it| format!("{} {}", it.directory, it.tree.size))
        .collect()
}

#[test]
fn a_deleted_job_is_listed_for_the_workers_until_it_is_requeued() {
    let mut world = crate::state::testing::World::default();
    let mut deleted_after = |lines: &[&str]| {
        lines.iter().for_each(|line| assert!(!world.run(line).contains(": NO,"), "{line}"));
        Vec::from_iter(world.state.counters.deleted_jobs.iter())
    };
    assert!(deleted_after(&["level 12", "job j", "cancel 1", "blob delete 1 all"]).is_empty());
    assert!(deleted_after(&["level 13", "blob delete 1 log"]).is_empty());
    assert_eq!(deleted_after(&["blob delete 1 all"]), [1]);
    assert!(deleted_after(&["requeue 1"]).is_empty());
}

#[test]
fn only_the_assigned_worker_commits() {
    let mut world = cluster();
    accept(&mut world, "job j artifacts; place 1.0 on a");
    reject(&mut world, "blob artifacts 1.0.1 x 1M on b", "has ended");
    reject(&mut world, "blob artifacts 1.0.1 x 1M epoch 2", "stale epoch");
    reject(&mut world, "blob files 1.0.1 x 1M", "cannot replace");
    accept(&mut world, "blob artifacts 1.0.1 x 1M; end 1.0.1 ok");
    reject(&mut world, "blob artifacts 1.0.1 y 2M", "has ended");
    assert_eq!(stored(&world), "artifacts 1.0.1/0 1M");
}

#[test]
fn garbage_collection_fences_new_references() {
    let mut world = cluster();
    accept(&mut world, "job j files x 1M key k; place 1.0 on a; blob gc 0");
    reject(&mut world, "blob gc 0", "garbage collection");
    reject(&mut world, "blob log 1.0.1 y 1M gc 0", "garbage collection");
    reject(&mut world, "job j files z 1M gc 0", "garbage collection");
    // A retried submission adds no reference, so its epoch does not matter.
    accept(&mut world, "job j files x 1M key k gc 0; anew");
    reject(&mut world, "blob gc 1", "garbage collection");
    assert_eq!(stored(&world), "files 1.0.0/0 1M");
}

#[test]
fn delayed_commit_does_not_replace_a_newer_one() {
    let mut world = cluster();
    accept(&mut world, "job j; place 1.0 on a; blob log 1.0.1 x 1M seq 1");
    accept(&mut world, "blob log 1.0.1 y 2M seq 2; blob log 1.0.1 x 1M seq 1");
    assert_eq!(stored(&world), "log 1.0.1/0 2M");
    assert_eq!(world.state.blob_roots().count(), 1);
}

#[test]
fn each_node_keeps_its_newest_checkpoint() {
    let mut world = cluster();
    accept(&mut world, "job j nodes 2; place 1.0 on a on b");
    accept(&mut world, "blob checkpoint 1.0.1 x 1M on a seq 9; blob checkpoint 1.0.1 y 2M on b");
    accept(&mut world, "end 1.0.1 NODE_LOST; end 1.0.1 NODE_LOST; place 1.0 on b on a");
    accept(&mut world, "blob checkpoint 1.0.2 z 3M on b");
    assert_eq!(stored(&world), "checkpoint 1.0.1/1 2M, checkpoint 1.0.2/0 3M");
    let sizes: Vec<Bytes> =
        downloads(&world, "1.0.2").checkpoints.iter().map(|it| it.size).collect();
    assert_eq!(sizes, [2, 3].map(Bytes::from_mib));
}

#[test]
fn quota_counts_identical_uploads_once() {
    let mut world = cluster();
    accept(&mut world, "set quota 10M; job j files x 6M; job j files x 6M");
    reject(&mut world, "job j files y 6M", "ann uses 6M of 10M");
    accept(&mut world, "job j files y 6M user bob; set quota 20M ann; job j files y 6M");
    accept(&mut world, "set quota none ann; set files 5M");
    reject(&mut world, "job j files z 1M", "ann uses 12M of 10M");
    reject(&mut world, "job j files x 6M", "the limit is 5M");
}

#[test]
fn checkpoint_can_be_replaced_above_the_quota() {
    let mut world = cluster();
    accept(&mut world, "job j; place 1.0 on a; blob checkpoint 1.0.1 x 6M");
    accept(&mut world, "set quota 1M; blob checkpoint 1.0.1 y 6M");
    reject(&mut world, "blob checkpoint 1.0.1 z 7M", "quota exceeded");
    assert_eq!(stored(&world), "checkpoint 1.0.1/0 6M");
}

#[test]
fn retention_starts_when_the_job_finishes() {
    let mut world = cluster();
    accept(&mut world, "set retention 1h; job j files x 1M; +2h; blob expire 1");
    reject(&mut world, "blob delete 1 all", "has not finished");
    accept(&mut world, "cancel 1; requeue 1; +2h; blob expire 1");
    accept(&mut world, "cancel 1; retire 1; +59m; blob expire 1");
    assert_eq!(stored(&world), "files 1.0.0/0 1M");
    assert_eq!(world.state.expired_jobs(world.now).next(), None);
    accept(&mut world, "+1m");
    assert_eq!(world.state.expired_jobs(world.now).next(), Some(JobId(1)));
    accept(&mut world, "blob expire 1");
    assert_eq!(stored(&world), "");
    reject(&mut world, "blob delete 2 all", "no job 2");
}

#[test]
fn requeue_needs_the_files() {
    let mut world = cluster();
    accept(&mut world, "job j files x 1M; job j inline 1K; cancel 1; cancel 2");
    accept(&mut world, "requeue 1; requeue 2; cancel 1; cancel 2");
    accept(&mut world, "blob delete 1 files; blob delete 2 all");
    reject(&mut world, "requeue 1", "have expired or were deleted");
    reject(&mut world, "requeue 2", "have expired or were deleted");
}

#[test]
fn inputs_pin_artifacts_of_a_retired_job() {
    let mut world = cluster();
    accept(&mut world, "job j artifacts; place 1.0 on a; blob artifacts 1.0.1 x 1M");
    accept(&mut world, "end 1.0.1 ok; retire 1; job next input 1; +31d; blob expire 1");
    reject(&mut world, "job j input 1 user bob", "another user");
    reject(&mut world, "blob delete 1 all", "an input of job 2");
    accept(&mut world, "place 2.0 on a");
    assert_eq!(inputs(&world, "2.0.1"), ["inputs/1 1M"]);
    accept(&mut world, "end 2.0.1 ok; blob expire 1");
    reject(&mut world, "requeue 2", "no stored artifacts");
    reject(&mut world, "job j input 1", "no stored artifacts");
}

#[test]
fn inputs_come_from_the_newest_attempt_of_each_task() {
    let mut world = cluster();
    accept(&mut world, "job j artifacts array 0-1; job all input 1; job one input 1 task 1");
    reject(&mut world, "place 2.0 on a", "not waiting");
    accept(&mut world, "place 1.0 on a; blob artifacts 1.0.1 x 1M; end 1.0.1 NODE_LOST");
    accept(&mut world, "place 1.0 on a; blob artifacts 1.0.2 y 2M; end 1.0.2 ok");
    accept(&mut world, "place 1.1 on a; blob artifacts 1.1.1 z 3M; end 1.1.1 ok");
    accept(&mut world, "place 2.0 on a; place 3.0 on a");
    assert_eq!(inputs(&world, "2.0.1"), ["inputs/1/0 2M", "inputs/1/1 3M"]);
    assert_eq!(inputs(&world, "3.0.1"), ["inputs/1 3M"]);
}

#[test]
fn invalid_inputs_are_rejected() {
    let mut world = cluster();
    accept(&mut world, "job plain; job sweep artifacts array 0-10000");
    reject(&mut world, "job j input 1", "without --artifacts");
    reject(&mut world, "job j input 2 user bob", "another user");
    reject(&mut world, "job j input 2 task 10001", "has no task");
    reject(&mut world, "job j input 2", "more than 10000");
    reject(&mut world, "job j input 3", "no such job");
}

#[test]
fn service_name_belongs_to_one_user_at_a_time() {
    let mut world = cluster();
    accept(&mut world, "job old service chat; job new service chat; cancel 1");
    reject(&mut world, "job j service chat user bob", "in use by job 2");
    accept(&mut world, "cancel 2; job j service chat user bob");
    reject(&mut world, "requeue 1", "in use by job 3");
}

#[test]
fn secrets_are_per_user_and_need_the_current_key() {
    let mut world = cluster();
    reject(&mut world, "secret put ann A k1", "encryption key");
    accept(&mut world, "secret key k1; secret put ann A k1; job j secret A; cancel 1");
    reject(&mut world, "secret key k2", "encryption key");
    reject(&mut world, "job j secret A user bob", "drigs secret set A");
    reject(&mut world, "secret delete bob A", "bob has no secret");
    accept(&mut world, "secret delete ann A");
    reject(&mut world, "requeue 1", "drigs secret set A");
    accept(&mut world, "secret put ann A k1; secret key k2 k1; set private true");
    assert!(world.state.secrets.is_empty() && world.state.settings().private_jobs);
}

#[test]
fn secrets_per_user_are_limited() {
    let mut world = cluster();
    accept(&mut world, "secret key k");
    for index in 0..Secret::MAX_PER_USER {
        accept(&mut world, &format!("secret put ann S{index} k"));
    }
    reject(&mut world, "secret put ann MORE k", "at most 100");
    accept(&mut world, "secret put ann S0 k; secret put bob MORE k");
}

#[test]
fn old_worker_gets_no_job_that_it_cannot_run() {
    let mut world = cluster();
    accept(&mut world, "worker old; job j artifacts");
    reject(&mut world, "place 1.0 on old", "not accepting");
    reject(&mut world, "upgrade old epoch 2", "stale epoch");
    accept(&mut world, "upgrade old; place 1.0 on old");
}

#[test]
fn rejected_unbook_keeps_expired_reservations() {
    let mut world = cluster();
    accept(&mut world, "book demo a for ann from 12h until 13h; +2h");
    reject(&mut world, "unbook other", "no reservation");
    reject(&mut world, "unbook demo", "no reservation");
    assert_eq!(world.state.rules().bookings.len(), 1);
}

#[test]
fn oldest_inline_files_are_evicted() {
    let mut state: State = cluster().state;
    let files = Some(Box::new(Files::new(vec![0; Files::MAX_SIZE.0 as usize].into())));
    let target = |job| Target::Job(JobId(job));
    for job in 1..=17 {
        let spec = JobSpec { files: files.clone(), ..JobSpec::default() };
        let submission = SubmitJob {
            preferred: Default::default(),
            fallback: None,
            spec,
            user: "ann".into(),
            key: format!("{job}").as_str().into(),
        };
        state.apply(Command::SubmitJob(Box::new(submission))).unwrap();
        state.apply(Command::CancelTasks { target: target(job), by: "ann".into() }).unwrap();
    }
    assert_eq!(
        state.apply(Command::RequeueTasks { target: target(1) }),
        Err(Rejection::FilesExpired(JobId(1)))
    );
    state.apply(Command::RequeueTasks { target: target(2) }).unwrap();
    state.check_invariants();
}

#[test]
fn full_table_evicts_logs_and_rejects_other_uploads() {
    let mut world = cluster();
    accept(&mut world, "job old; cancel 1; job j; place 2.0 on a");
    let mut state = world.state;
    let tree = TreeRef { root: BlobHash::of(b"x"), size: Bytes(1) };
    let blob = BlobRef {
        worker: None,
        owner: "ann".into(),
        tree,
        at: world.now,
        sequence: 0,
        complete: true,
        array: true,
    };
    let key = |kind, task| BlobKey { kind, task, ..BlobKey::files(JobId(1)) };
    let artifacts = (0..400_000).map(|task| key(BlobKind::Artifacts, task));
    let logs = (0..100_000).map(|task| key(BlobKind::Log, task));
    let mut rows: Vec<_> = artifacts.chain(logs).map(|key| (key, Box::new(blob.clone()))).collect();
    // The oldest log is the only one of another user.
    rows[400_000].1.owner = "bob".into();
    state.blobs.load(rows);
    state.rebuild();
    let (attempt, worker, epoch) = ("2.0.1".parse().unwrap(), WorkerId(1), Epoch(1));
    let commit = |kind| {
        Command::ChangeBlobs(BlobChange::Commit(BlobCommit {
            attempt,
            worker,
            epoch,
            kind,
            tree,
            sequence: 0,
            complete: true,
            gc_epoch: 0,
        }))
    };
    assert_eq!(state.apply(commit(BlobKind::Artifacts)), Err(Rejection::TooManyBlobs(400_000)));
    state.apply(commit(BlobKind::Log)).unwrap();
    assert_eq!(
        [0, 1, 2].map(|task| state.blobs.contains(&key(BlobKind::Log, task))),
        [true, false, true]
    );
    state.apply(Command::ChangeBlobs(BlobChange::Delete { job: JobId(1), kind: None })).unwrap();
    assert_eq!(state.blobs.len(), 490_000);
    state.apply(commit(BlobKind::Artifacts)).unwrap();
}

#[test]
fn restore_restarts_the_retention_period() {
    let mut world = cluster();
    accept(&mut world, "job j files x 1M; cancel 1; +90d; anew; +29d; blob expire 1");
    assert_eq!(stored(&world), "files 1.0.0/0 1M");
    accept(&mut world, "+1d; blob expire 1");
    assert_eq!(stored(&world), "");
}

#[test]
fn downgraded_worker_gives_up_the_jobs_that_it_cannot_run() {
    let mut world = cluster();
    accept(&mut world, "job j artifacts; job plain; place 1.0 on a; place 2.0 on a");
    accept(&mut world, "worker a; end 1.0.1 ok; end 2.0.1 ok");
    assert_eq!(world.state.pending().collect::<Vec<_>>(), [JobId(1)]);
}
