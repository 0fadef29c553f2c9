//! Tests of who owns a personal worker.

use super::remote::{accept, reject};
use crate::level::{FLOOR, PRIVACY_LEVEL};
use crate::model::{Tenancy, TokenName};
use crate::state::testing::{World, parse_command};

fn cluster(script: &str) -> World {
    let mut world = World::default();
    accept(&mut world, &format!("level {PRIVACY_LEVEL}; {script}"));
    world
}

/// Returns those of ann and bob whose jobs `apply` places on worker `a`.
fn users_of_a(world: &mut World) -> String {
    let is_placed = |user: &&str| {
        accept(world, &format!("job j user {user}"));
        let job = world.state.counters.jobs_submitted;
        let is_placed = !world.run(&format!("place {job}.0 on a")).contains(": NO, ");
        accept(
            world,
            &if is_placed { format!("end {job}.0.1 ok") } else { format!("cancel {job}") },
        );
        is_placed
    };
    Vec::from_iter(["ann", "bob"].into_iter().filter(is_placed)).join(" ")
}

#[test]
fn a_worker_is_shared_only_if_it_and_its_token_allow_that() {
    const FOR_ALL: &str = "join t secret; enrol 1 t own";
    const FOR_ANN: &str = "join t secret uses 2 owner ann; enrol 2 t other; enrol 1 t own";
    const SECRET: &str = "+1s";
    for (token, worker, users) in [
        (FOR_ALL, "", "ann bob"),
        (FOR_ALL, "personal", ""),
        (FOR_ALL, "owner bob", "bob"),
        (FOR_ANN, "", "ann"),
        (FOR_ANN, "personal", "ann"),
        (FOR_ANN, "owner ann", "ann"),
        (SECRET, "", "ann bob"),
        (SECRET, "owner bob", "bob"),
    ] {
        let mut world = cluster(&format!("{token}; worker a uuid 1 {worker}"));
        assert_eq!(users_of_a(&mut world), users, "{token}; {worker}");
    }
}

#[test]
fn a_worker_cannot_shed_the_owner_in_its_token() {
    let mut world = cluster("join t secret owner ann; enrol 1 t own; worker a uuid 1 personal");
    reject(&mut world, "worker a uuid 1 owner bob", "only for the jobs of ann");
    accept(&mut world, "revoke t; worker a uuid 1 epoch 2");
    assert_eq!(users_of_a(&mut world), "ann");
    accept(&mut world, "silence a; forget a; worker a uuid 1");
    assert_eq!(users_of_a(&mut world), "ann");
}

#[test]
fn a_users_token_enrols_only_new_workers_and_their_own() {
    let mut world =
        cluster("worker a uuid 1; worker b uuid 2 owner bob; worker c uuid 3 owner ann");
    accept(&mut world, "join t secret owner ann; enrol 3 t own; enrol 4 t own");
    reject(&mut world, "enrol 1 t own", "knows this worker as a");
    reject(&mut world, "enrol 2 t own", "knows this worker as b");
}

#[test]
fn a_worker_that_becomes_personal_keeps_its_running_jobs() {
    let mut world = cluster("worker a; job j user bob; place 1.0 on a; start 1.0.1");
    accept(&mut world, "worker a owner ann");
    assert_eq!(world.run("end 1.0.1 ok").lines().last(), Some("job 1 finished: COMPLETED"));
    assert_eq!(users_of_a(&mut world), "ann");
}

#[test]
fn a_new_user_does_not_get_the_workers_of_a_removed_one() {
    let mut world = cluster("worker a owner ann; worker b owner bob");
    accept(&mut world, "join ann secret owner ann; join bob secret owner bob; join all secret");
    accept(&mut world, "enrol 1 ann own; enrol 2 bob own; enrol 3 all own; enrol 4 all own");
    accept(&mut world, "worker c uuid 3 owner ann; worker d uuid 4; remove-user ann");
    let of_worker = |uuid| TokenName::of_worker(uuid::Uuid::from_u128(uuid));
    let left = Vec::from_iter(world.state.tokens.keys().cloned());
    assert_eq!(left, ["all".into(), "bob".into(), of_worker(2), of_worker(4)]);
    assert_eq!(world.state.worker_named("b").unwrap().1.tenancy, Tenancy::Owned("bob".into()));
    assert_eq!(users_of_a(&mut world), "");
    accept(&mut world, "token ann new; worker a owner ann epoch 2");
    assert_eq!(users_of_a(&mut world), "");
    accept(&mut world, "worker a owner bob");
    assert_eq!(users_of_a(&mut world), "bob");
}

#[test]
fn owners_need_their_feature_level() {
    let world = World::default();
    let level = |line| parse_command(line, &world.state).level();
    assert_eq!(["worker a", "join t secret"].map(level), [FLOOR; 2]);
    let personal = ["worker a personal", "worker a owner ann", "join t secret owner ann"];
    assert_eq!(personal.map(level), [PRIVACY_LEVEL; 3]);
}
