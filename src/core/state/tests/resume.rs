//! Tests of jobs that resume from another job's checkpoints.

use proptest::prelude::*;

use super::remote::{accept, reject};
use crate::model::{BlobKind, IndexSet, JobId, UserName, WorkerId};
use crate::state::testing::World;

/// Returns a cluster in which each task in `saved` of the finished array 1 has a checkpoint of its index plus 1 MiB.
fn cluster(saved: &[u32]) -> World {
    let mut world = World::default();
    accept(&mut world, "level 25; worker a capable; worker b capable; job old user ann array 0-5");
    for task in saved {
        let save = format!("blob checkpoint 1.{task}.1 t{task} {}M", task + 1);
        accept(&mut world, &format!("place 1.{task} on a; {save}; end 1.{task}.1 ok"));
    }
    accept(&mut world, "cancel 1");
    world
}

/// Lists a job's checkpoints as its tasks and their sizes in MiB.
fn checkpoints(world: &World, job: u64) -> Vec<(u32, u64)> {
    let blobs = world.state.blobs_of(JobId(job), Some(BlobKind::Checkpoint));
    blobs.map(|(key, it)| (key.task, it.tree.size.0 >> 20)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn each_task_continues_its_own_checkpoint_and_the_original_keeps_it(
        saved in prop::collection::btree_set(0..5_u32, 0..5),
        (first, last) in (0..4_u32, 3..8_u32),
        source in prop::option::of(0..5_u32),
    ) {
        let mut world = cluster(&Vec::from_iter(saved.iter().copied()));
        let (before, used) = (checkpoints(&world, 1), world.state.stored_by(&UserName::new("ann")));
        let task = source.map(|it| format!(" task {it}")).unwrap_or_default();
        let line = format!("job new user ann array {first}-{last} resume 1{task}");
        let from = |index| Some((index, source.unwrap_or(index))).filter(|it| saved.contains(&it.1));
        let expected = Vec::from_iter(
            IndexSet::from_range(first, last).iter().filter_map(from).map(|(index, it)| (index, u64::from(it) + 1)),
        );
        let Some(&(index, size)) = expected.first() else {
            reject(&mut world, &line, "no stored checkpoint");
            return Ok(());
        };
        accept(&mut world, &line);
        prop_assert_eq!(checkpoints(&world, 2), expected.clone());
        prop_assert_eq!(world.state.stored_by(&UserName::new("ann")), used);

        accept(&mut world, &format!("place 2.{index} on a"));
        let downloads = world.state.downloads(format!("2.{index}.1").parse().unwrap(), WorkerId(1));
        prop_assert_eq!(downloads.unwrap().checkpoints[0].size.0 >> 20, size);
        accept(&mut world, &format!("blob checkpoint 2.{index}.1 later 9M"));
        prop_assert_eq!(checkpoints(&world, 1), before);
        accept(&mut world, "blob delete 1 all");
        prop_assert_eq!(checkpoints(&world, 2), [&[(index, 9)], &expected[1..]].concat());
    }
}

#[test]
fn only_the_owner_resumes() {
    let mut world = cluster(&[0]);
    accept(&mut world, "grant 1 ann bob");
    reject(&mut world, "job new user bob resume 1", "no stored checkpoint");
}

#[test]
fn fewer_nodes_do_not_keep_the_checkpoints_of_the_others() {
    let mut world = World::default();
    accept(
        &mut world,
        "level 25; worker a capable; worker b capable; job old nodes 2; place 1.0 on a on b",
    );
    accept(&mut world, "blob checkpoint 1.0.1 x 1M on a; blob checkpoint 1.0.1 y 2M on b");
    accept(&mut world, "job new resume 1; place 2.0 on a");
    assert_eq!(checkpoints(&world, 2), [(0, 1), (0, 2)]);
    accept(&mut world, "blob checkpoint 2.0.1 z 3M");
    assert_eq!((checkpoints(&world, 1).len(), checkpoints(&world, 2)), (2, vec![(0, 3)]));
}

/// Returns a cluster in which attempt 1.0.1 of ann runs on two nodes.
fn gang() -> World {
    let mut world = World::default();
    accept(&mut world, "level 27; worker a capable; worker b capable");
    accept(&mut world, "job j user ann nodes 2; place 1.0 on a on b");
    world
}

#[test]
fn a_gangs_snapshot_replaces_the_whole_previous_one_and_only_that() {
    let mut world = gang();
    accept(&mut world, "blob gang checkpoint 1.0.1 a 1M and b 2M on a seq 1");
    accept(&mut world, "blob gang checkpoint 1.0.1 a 1M and b 2M on a seq 1");
    for sequence in [1, 3] {
        let late = format!("blob gang checkpoint 1.0.1 c 3M and d 4M on b seq {sequence}");
        reject(&mut world, &late, "another node");
    }
    assert_eq!(checkpoints(&world, 1), [(0, 1), (0, 2)]);
    accept(&mut world, "blob gang checkpoint 1.0.1 e 5M on b seq 2");
    assert_eq!(checkpoints(&world, 1), [(0, 5)]);
    accept(&mut world, "blob gang artifacts 1.0.1 f 1M and g 1M on a seq 1");
    accept(&mut world, "blob gang artifacts 1.0.1 h 1M on a seq 2");
    assert_eq!(world.state.blobs_of(JobId(1), Some(BlobKind::Artifacts)).count(), 2);
}

#[test]
fn a_part_outlives_its_node_but_not_its_attempt() {
    let mut world = gang();
    accept(&mut world, "blob part checkpoint 1.0.1 x 1M on b; blob part artifacts 1.0.1 y 2M on b");
    accept(&mut world, "end 1.0.1 on b ok");
    assert_eq!((world.state.blobs.len(), checkpoints(&world, 1)), (2, Vec::new()));
    accept(&mut world, "job next user ann; blob gang checkpoint 1.0.1 z 3M on a seq 1");
    accept(&mut world, "end 1.0.1 on a ok");
    assert_eq!((world.state.blobs.len(), checkpoints(&world, 1)), (1, vec![(0, 3)]));
}

#[test]
fn a_snapshot_of_one_node_replaces_that_of_several() {
    let mut world = gang();
    accept(&mut world, "blob gang checkpoint 1.0.1 a 1M and b 2M on a seq 1");
    accept(&mut world, "job new user ann resume 1; place 2.0 on a; blob checkpoint 2.0.1 z 3M");
    assert_eq!((checkpoints(&world, 1).len(), checkpoints(&world, 2)), (2, vec![(0, 3)]));
}
