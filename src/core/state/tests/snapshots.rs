//! Tests of which state of a job counts as its newest, and of jobs that become resumable.

use super::remote::{accept, reject};
use crate::model::{BlobKind, Downloads, Job, JobId, WorkerId};
use crate::state::testing::World;

/// Returns a cluster in which ann's job 1, which has an upload and these `options`, runs on `workers`.
fn running(options: &str, workers: &str) -> World {
    let mut world = World::default();
    accept(&mut world, "level 34; worker a layers; worker b layers; worker old gangs");
    accept(&mut world, &format!("job j user ann files code 1M {options}; place 1.0 on {workers}"));
    world
}

fn job(world: &World, id: u64) -> &Job {
    world.state.jobs.get(&JobId(id)).unwrap()
}

/// Says for each tree of a job's snapshot whether it is final.
fn snapshot(world: &World, id: u64) -> Vec<bool> {
    world.state.blobs_of(JobId(id), Some(BlobKind::Checkpoint)).map(|it| it.1.complete).collect()
}

fn downloads(world: &World, attempt: &str) -> Downloads {
    world.state.downloads(attempt.parse().unwrap(), WorkerId(1)).unwrap()
}

#[test]
fn a_job_becomes_resumable_unless_that_cannot_work() {
    let mut world = running("nodes 2", "a on b");
    accept(&mut world, "update 1 resumable; blob gang checkpoint 1.0.1 x 1M on a seq 1");
    accept(&mut world, "update 1 resumable");
    let spec = &job(&world, 1).spec;
    assert!(spec.remote().resumable && spec.remote().checkpoint_sync && spec.checkpoint.is_some());

    accept(&mut world, "job bare; job waiting files code 1M synced; update 3 resumable");
    reject(&mut world, "update 2 resumable", "no upload");
    let dir = job(&world, 3).spec.checkpoint.as_ref().and_then(|it| it.dir.as_deref());
    assert_eq!(dir, Some("checkpoints"));
    reject(&mut running("synced", "a"), "update 1 resumable", "already syncs");
    reject(&mut running("nodes 2", "a on old"), "update 1 resumable", "runs on old");
}

#[test]
fn a_resume_of_an_unfinished_job_gets_its_snapshot_later_unless_it_branches() {
    let mut world = running("resumable", "a");
    accept(&mut world, "blob checkpoint 1.0.1 early 1M");
    let resume = "user ann files code 1M resumable resume 1 output";
    accept(&mut world, &format!("job next {resume}; job branch {resume} from-snapshot"));
    assert_eq!((snapshot(&world, 2).len(), snapshot(&world, 3).len()), (0, 1));
    accept(&mut world, "blob checkpoint 1.0.1 last 2M seq 1 final; end 1.0.1 exit 1");
    reject(&mut world, "blob delete 1 all", "job 2");
    reject(&mut world, "blob delete 1 checkpoint", "job 2");
    accept(&mut world, "blob provide 2 from snapshot 1.0.1; blob delete 1 all; place 2.0 on a");
    let given = downloads(&world, "2.0.1");
    assert_eq!((given.checkpoints[0].size.0 >> 20, given.has_copied_checkpoints), (2, true));
}

#[test]
fn the_workers_files_count_only_if_all_are_whole_and_no_final_snapshot_is_stored() {
    for (mark, second, expected) in
        [("", "newer", true), ("", "", false), ("final", "newer", false)]
    {
        let mut world = running("resumable nodes 2", "a on b");
        accept(&mut world, &format!("blob gang checkpoint 1.0.1 x 1M and y 1M on a seq 1 {mark}"));
        accept(&mut world, &format!("end 1.0.1 on a ok newer; end 1.0.1 on b ok {second}"));
        accept(&mut world, "job next user ann files code 1M resumable resume 1 output");
        assert_eq!(job(&world, 2).awaits_end(), expected, "{mark} {second}");
        assert_eq!(snapshot(&world, 2).is_empty(), expected);
    }
}

#[test]
fn a_snapshot_is_no_longer_final_after_another_attempt() {
    let mut world = running("resumable", "a");
    accept(&mut world, "blob checkpoint 1.0.1 x 1M final; end 1.0.1 exit 1");
    assert_eq!(snapshot(&world, 1), [true]);
    accept(&mut world, "requeue 1; place 1.0 on a; end 1.0.2 ok");
    assert_eq!(snapshot(&world, 1), [false]);
}

#[test]
fn a_retry_prefers_its_last_worker_without_any_snapshot() {
    for (options, expected) in [("resumable", Some(WorkerId(2))), ("synced", None)] {
        let mut world = running(options, "b");
        accept(&mut world, "requeue 1; end 1.0.1 signal 15");
        let remote = job(&world, 1).spec.remote();
        assert_eq!(world.state.worker_with_data("1.0".parse().unwrap(), remote), expected);
    }
}

#[test]
fn the_warning_about_a_snapshot_lasts_until_the_next_is_stored() {
    let mut world = running("resumable", "a");
    accept(&mut world, "blob no-room 1.0.1 quota; blob log 1.0.1 text 1M");
    assert!(job(&world, 1).snapshot_warning().is_some_and(|it| it.ends_with(": quota")));
    accept(&mut world, "blob checkpoint 1.0.1 x 1M final; blob no-room 1.0.1 artifacts");
    assert_eq!(job(&world, 1).snapshot_warning(), None);
}

#[test]
fn added_artifacts_do_not_hide_the_output_files_from_an_input() {
    let mut world = running("", "a");
    accept(&mut world, "update 1 artifacts plots; blob artifacts 1.0.1 plots 1M; end 1.0.1 ok");
    accept(&mut world, "job eval user ann input 1");
    assert!(job(&world, 2).awaited_output().is_some());
    accept(&mut world, "blob attach 1.0.1 ann all 3M; blob provide 2 output-of 1; place 2.0 on a");
    assert_eq!(downloads(&world, "2.0.1").inputs[0].tree.size.0 >> 20, 3);
}
