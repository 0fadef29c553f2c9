//! Tests of output files that are stored after the fact.

use super::remote::{accept, reject};
use crate::model::{BlobKind, Bytes, Downloads, JobId, UserName, WorkerId};
use crate::state::testing::World;

/// Returns a cluster in which ann's job 1 has ended without artifacts.
fn cluster(level: u32) -> World {
    let mut world = World::default();
    accept(&mut world, &format!("level {level}; worker a capable; job old user ann files code 1M"));
    accept(&mut world, "place 1.0 on a; end 1.0.1 ok");
    world
}

fn waiting(world: &World) -> Vec<u64> {
    world.state.awaiting_output().map(|it| it.0).collect()
}

fn downloads(world: &World, attempt: &str) -> Downloads {
    world.state.downloads(attempt.parse().unwrap(), WorkerId(1)).unwrap()
}

#[test]
fn a_job_waits_for_the_output_files_that_it_reads_and_keeps_them_from_deletion() {
    reject(&mut cluster(27), "job new user ann input 1", "artifacts");
    let mut world = cluster(28);
    reject(&mut world, "job new user bob input 1", "another user");
    accept(&mut world, "job new user ann input 1; blob await 2 away");
    assert_eq!(waiting(&world), [2]);
    assert!(world.state.jobs.get(&JobId(2)).unwrap().is_blocked());
    accept(
        &mut world,
        "blob attach 1.0.1 ann some 2M partial; blob attach 1.0.1 ann all 3M; blob attach 1.0.1 ann late 4M partial",
    );
    accept(&mut world, "blob provide 2; place 2.0 on a");
    assert_eq!(downloads(&world, "2.0.1").inputs[0].tree.size, Bytes::from_mib(3));
    reject(&mut world, "blob delete 1 output", "job 2");
    accept(&mut world, "end 2.0.1 ok; blob delete 1 all");
    reject(&mut world, "blob attach 1.0.1 ann all 3M", "deleted");
}

#[test]
fn a_resumed_job_gets_its_own_reference_to_its_owners_files_only() {
    let mut world = cluster(28);
    accept(&mut world, "job new user ann resume 1 output; job other user bob resume 1 output");
    reject(&mut world, "blob provide 2 from 1.0.1", "deleted");
    accept(&mut world, "blob attach 1.0.1 ann all 3M");
    reject(&mut world, "blob provide 3 from 1.0.1", "deleted");
    accept(&mut world, "blob refuse 3 private; blob provide 2 from 1.0.1; blob delete 1 all");
    assert!(waiting(&world).is_empty() && world.state.jobs.get(&JobId(3)).unwrap().is_finished());
    assert_eq!(world.state.blobs_of(JobId(2), Some(BlobKind::Output)).count(), 1);
    assert_eq!(world.state.stored_by(&UserName::new("ann")), Bytes::from_mib(3));
    accept(&mut world, "requeue 3");
    assert_eq!(waiting(&world), [3]);
}

#[test]
fn a_later_attempt_learns_only_of_files_that_were_left() {
    for (end, expected) in [("exit 1", false), ("exit 1 has-output", true)] {
        let mut world = cluster(28);
        accept(
            &mut world,
            &format!("job new user ann files code 1M; place 2.0 on a; end 2.0.1 {end}"),
        );
        accept(&mut world, "requeue 2; place 2.0 on a");
        assert_eq!(downloads(&world, "2.0.2").has_earlier_output, expected);
    }
}

#[test]
fn a_job_that_starts_early_reads_the_originals_directory_until_its_files_are_stored() {
    let resumed = "job new user ann resume 1 output";
    let mut world = cluster(37);
    let is_blocked = |world: &World| world.state.jobs.get(&JobId(2)).unwrap().is_blocked();
    accept(&mut world, &format!("{resumed}; blob early 2 1.0.1 a"));
    assert!(!is_blocked(&world));
    accept(&mut world, "place 2.0 on a; blob await 2 storing");
    assert!(is_blocked(&world) && waiting(&world) == [2]);
    let early = downloads(&world, "2.0.1");
    assert_eq!(early.local_output, "1.0.1".parse().ok());
    assert_eq!(early.original_files.map(|it| it.size), Some(Bytes::from_mib(1)));
    reject(&mut world, "blob delete 1 all", "job 2");

    accept(&mut world, "blob attach 1.0.1 ann all 3M; blob provide 2 from 1.0.1");
    let stored = downloads(&world, "2.0.1");
    assert_eq!((stored.local_output, stored.outputs.len()), (None, 1));

    accept(&mut world, &format!("{resumed}; blob early 3 1.0.1 a; cancel 3; requeue 3"));
    assert!(world.state.jobs.get(&JobId(3)).unwrap().is_blocked());
}
