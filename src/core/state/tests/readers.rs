//! Tests of read access to other users' jobs.

use super::remote::{accept, reject};
use crate::model::{JobId, Readers, WorkerId};
use crate::state::{Rejection, testing::World};

/// Returns a cluster in which ann's jobs 1 and 2 have stored artifacts.
fn cluster() -> World {
    let mut world = World::default();
    accept(&mut world, "level 25; worker a capable");
    for job in 1..=2 {
        accept(&mut world, &format!("job j user ann artifacts files code 1M; place {job}.0 on a"));
        accept(&mut world, &format!("blob artifacts {job}.0.1 t{job} 2M; end {job}.0.1 ok"));
    }
    world
}

fn trees(world: &World, job: u64, user: &str) -> Vec<u64> {
    let trees = world.state.granted_trees(JobId(job), &user.into());
    trees.iter().map(|(_, it)| it.tree.size.0 >> 20).collect()
}

#[test]
fn a_grant_opens_one_job_to_one_user_without_its_submitted_files() {
    let mut world = cluster();
    reject(&mut world, "job k user bob input 1", "private");
    accept(&mut world, "grant 1 ann bob; job k user bob input 1");
    let all = [(1, "bob"), (2, "bob"), (1, "cy")].map(|(job, user)| trees(&world, job, user));
    assert_eq!(all, [vec![2], vec![], vec![]]);
    reject(&mut world, "job k user bob input 2", "private");
    reject(&mut world, "job k user cy input 1", "private");
    reject(&mut world, "grant 9 ann bob", "9");
    accept(&mut world, "grant 2 ann *; job k user cy input 2");
}

#[test]
fn a_revocation_also_ends_the_access_of_a_submitted_job() {
    let mut world = cluster();
    accept(&mut world, "grant 1 ann bob; job k user bob input 1; place 3.0 on a");
    let download = |world: &World| world.state.downloads("3.0.1".parse().unwrap(), WorkerId(1));
    assert_eq!(download(&world).unwrap().inputs.len(), 1);
    assert_eq!(world.state.granted_inputs(JobId(3)).len(), 1);
    reject(&mut world, "blob delete 1 all", "3");
    accept(&mut world, "ungrant 1 ann bob");
    assert_eq!(download(&world), Err(Rejection::InputOfOthers(JobId(1))));
    assert!(world.state.granted_inputs(JobId(3)).is_empty());
    accept(&mut world, "blob delete 1 all");
}

#[test]
fn the_removal_of_a_user_ends_both_directions() {
    let mut world = cluster();
    accept(&mut world, "job k user bob; cancel 3; grant 3 bob ann; grant 1 ann bob");
    accept(&mut world, "grant 2 ann bob; grant 2 ann cy; remove-user bob");
    let readers = Readers { owner: "ann".into(), users: ["cy".into()].into() };
    assert_eq!(world.state.counters.readers, [(JobId(2), readers)].into());
}

#[test]
fn the_limit_applies_to_each_owner() {
    let mut world = cluster();
    for number in 0..Readers::MAX_PER_OWNER {
        accept(&mut world, &format!("grant 1 ann u{number}"));
    }
    reject(&mut world, "grant 2 ann bob", "drigs revoke 1");
    accept(&mut world, "grant 1 ann u0; job k user bob; grant 3 bob ann");
    accept(&mut world, "ungrant 1 ann u0; grant 2 ann bob");
}
