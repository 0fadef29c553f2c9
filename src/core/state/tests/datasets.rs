//! Tests of datasets, pinned versions, the wait for workers that have the data, and results.

use super::remote::{accept, reject};
use crate::model::{Capabilities, Epoch, Job, JobId, Millis, Timestamp, WorkerId};
use crate::state::Command;
use crate::state::testing::World;

fn cluster() -> World {
    let mut world = World::default();
    accept(&mut world, "level 15; worker a capable; worker b capable");
    world
}

fn versions(world: &World) -> String {
    Vec::from_iter(world.state.all_datasets().map(|it| it.id.to_string())).join(" ")
}

fn job(world: &World, id: u64) -> &Job {
    world.state.jobs.get(&JobId(id)).unwrap()
}

#[test]
fn a_job_keeps_the_version_of_its_submission() {
    let mut world = cluster();
    reject(&mut world, "job j dataset d", "no dataset");
    accept(&mut world, "dataset create ann d k1 command a; job j dataset d");
    accept(&mut world, "dataset create ann d k2 command b; job j dataset d; job j dataset d@1");
    let used = [1, 2, 3].map(|id| job(&world, id).spec.project().datasets[0].to_string());
    assert_eq!(used, ["ann/d@1", "ann/d@2", "ann/d@1"]);
    reject(&mut world, "job j dataset d@3", "no dataset");
}

#[test]
fn a_retried_creation_makes_one_version_and_numbers_are_not_reused() {
    let mut world = cluster();
    accept(&mut world, "dataset create ann d k1 path /d; dataset create ann d k1 path /d");
    accept(&mut world, "dataset create ann d k2 path /e");
    assert_eq!(versions(&world), "ann/d@1 ann/d@2");
    accept(&mut world, "dataset delete ann d@2; dataset create ann d k3 path /f");
    assert_eq!(versions(&world), "ann/d@1 ann/d@3");
    accept(
        &mut world,
        "dataset delete ann d; dataset delete ann d; dataset create ann d k4 path /g",
    );
    assert_eq!(versions(&world), "ann/d@4");
    assert_eq!(world.state.datasets.len(), 1);
}

#[test]
fn others_use_only_shared_versions() {
    let mut world = cluster();
    accept(&mut world, "dataset create ann d k1 path /d shared; job j user bob dataset ann/d");
    accept(&mut world, "dataset create ann d k2 path /e; job j user bob dataset ann/d@1");
    accept(&mut world, "job j user bob dataset ann/d");
    let newest_shared = &world.state.jobs.values().last().unwrap().spec.project().datasets[0];
    assert_eq!(newest_shared.reference.version, Some(1));
    reject(&mut world, "job j user bob dataset ann/d@2", "no dataset");
    reject(&mut world, "job j user bob dataset d", "no dataset");
}

#[test]
fn a_dataset_and_its_files_stay_while_a_job_needs_them() {
    let mut world = cluster();
    accept(&mut world, "dataset create ann d k stored x 1M; job j dataset d; place 1.0 on a");
    reject(&mut world, "dataset delete ann d", "job 1");
    accept(&mut world, "end 1.0.1 exit 1");
    assert_eq!(world.state.blob_roots().count(), 1);
    accept(&mut world, "dataset delete ann d");
    assert_eq!(world.state.blob_roots().count(), 0);
    reject(&mut world, "requeue 1", "no dataset");
}

#[test]
fn package_versions_are_those_of_the_submission() {
    let mut world = cluster();
    accept(&mut world, "job j files x 1M project uv.lock key k");
    let submitted = world.now;
    world.advance(submitted + Millis::from_hours(1));
    accept(&mut world, "job j files x 1M project uv.lock key k");
    assert_eq!(world.state.counters.jobs_submitted, 1);
    let environment = job(&world, 1).spec.project().environment.clone();
    assert_eq!(environment.unwrap().resolve_at, Some(submitted));
}

#[test]
fn a_job_keeps_its_first_list_of_packages_and_later_jobs_find_the_last() {
    let mut world = World::default();
    accept(&mut world, "level 29; worker a capable");
    let capabilities = Capabilities::ALL | Capabilities::UV;
    world
        .apply(Command::SetCapabilities { worker: WorkerId(1), epoch: Epoch(1), capabilities })
        .unwrap();
    for (id, user) in [(1, "ann"), (2, "ann"), (3, "bob"), (4, "ann")] {
        world.advance(world.now + Millis(1));
        accept(&mut world, &format!("job j user {user} files x 1M project uv.lock"));
        assert_eq!(
            job(&world, id).spec.project().environment.as_ref().unwrap().resolve_at,
            Some(world.now)
        );
    }
    reject(&mut world, "resolved k a==0 1.0.1", "1.0.1");
    for id in [2, 1, 3] {
        accept(
            &mut world,
            &format!("place {id}.0 on a; resolved k a=={id} {id}.0.1; resolved k a==9 {id}.0.1"),
        );
        accept(
            &mut world,
            &format!("resolved large {} {id}.0.1; end {id}.0.1 exit 0", "a".repeat(256 << 10)),
        );
        assert_eq!(job(&world, id).package_lists().len(), 1);
    }
    let last =
        |id, key| world.state.last_package_list(job(&world, id), key).map(|it| it.lines.concat());
    assert_eq!(
        [last(4, "k"), last(1, "k"), last(4, "other")],
        [Some("a==2".into()), Some("a==1".into()), None]
    );
}

#[test]
fn the_wait_for_workers_with_the_data_is_bounded() {
    let mut world = cluster();
    accept(&mut world, "dataset create ann d k command a");
    (0..3).for_each(|_| accept(&mut world, "job j dataset d data-on 2"));
    accept(&mut world, "cancel 2; release 3");
    let due = world.now + Job::DATA_WAIT;
    let expired = |world: &World, at| Vec::from_iter(world.state.expired_data_waits(at));
    assert_eq!(expired(&world, Timestamp(due.0 - 1)), []);
    assert!(expired(&world, due).contains(&JobId(1)) && !expired(&world, due).contains(&JobId(3)));
    assert!(job(&world, 1).preferred.is_some());
    accept(&mut world, "end-data-wait 1; end-data-wait 1; end-data-wait 2");
    assert_eq!((&job(&world, 1).preferred, expired(&world, due)), (&None, vec![]));
}

#[test]
fn results_are_kept_from_their_level_on_and_up_to_their_limit() {
    for (level, value, is_kept) in
        [(15, "0.10".into(), true), (14, "1".into(), false), (15, "1".repeat(5000), false)]
    {
        let mut world = World::default();
        accept(&mut world, &format!("level {level}; worker a; worker b; job j nodes 2"));
        accept(&mut world, "place 1.0 on a on b");
        accept(&mut world, &format!("end 1.0.1 ok result loss {value}"));
        let attempt = world.state.live_attempt("1.0.1".parse().unwrap()).unwrap();
        let results = attempt.parts[0].ending().unwrap().results.as_ref();
        assert_eq!(results.map(|it| &it.values["loss"]), is_kept.then_some(&value), "{level}");
    }
}
