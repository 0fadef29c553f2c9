//! Tests of services that sleep, and of model names.

use super::remote::{accept, reject};
use crate::model::{JobId, TaskState};
use crate::state::testing::World;

fn running() -> World {
    let mut world = World::default();
    accept(&mut world, "level 16; worker a capable; job j array 0-2 service s sleeps 1m");
    accept(&mut world, "place 1.0 on a; start 1.0.1");
    world
}

fn status(world: &World) -> TaskState {
    let job = world.state.jobs.get(&JobId(1)).unwrap();
    world.state.counts(JobId(1), job, world.now).summary()
}

#[test]
fn a_task_that_is_asleep_is_not_placed() {
    let mut world = running();
    assert!(world.run("place 1.1 on a").contains(": NO,"));
    assert!(world.run("stop-asleep 1.0.1").contains(": NO,"));
    accept(&mut world, "sleep 1 0; stop-asleep 1.0.1; end 1.0.1 exit 1");
    assert_eq!(status(&world), TaskState::Pending);
    assert!(world.run("place 1.0 on a").contains(": NO,"));
    accept(&mut world, "wake 1 0-1");
    assert_eq!(status(&world), TaskState::Queued);
    accept(&mut world, "place 1.0 on a; place 1.1 on a");
}

#[test]
fn a_server_that_exits_cleanly_when_stopped_can_wake_again() {
    let mut world = running();
    accept(&mut world, "sleep 1 0; stop-asleep 1.0.1; wake 1 0; end 1.0.1 exit 0; place 1.0 on a");
}

#[test]
fn cancelling_ends_tasks_that_are_asleep_or_stopping() {
    let mut world = running();
    accept(&mut world, "sleep 1 0; stop-asleep 1.0.1; cancel 1; end 1.0.1 exit 1");
    assert_eq!(status(&world), TaskState::Cancelled);
    assert!(world.run("wake 1 0").contains(": NO,"));
}

#[test]
fn a_model_name_belongs_to_one_user() {
    let mut world = running();
    accept(&mut world, "job j service a serves m; job j service b serves m");
    reject(&mut world, "job j service c serves m user bob", "belongs to job 2");
    accept(&mut world, "cancel 2; cancel 3; job j service c serves m user bob");
}

#[test]
fn going_to_sleep_restores_the_retries() {
    let mut world = World::default();
    accept(&mut world, "level 16; worker a capable; job j service s sleeps 1m retry 1");
    for first in [1, 3] {
        accept(&mut world, &format!("place 1.0 on a; end 1.0.{first} exit 1; +1m; place 1.0 on a"));
        let second = first + 1;
        accept(
            &mut world,
            &format!("sleep 1 0; stop-asleep 1.0.{second}; end 1.0.{second} exit 1"),
        );
        accept(&mut world, "wake 1 0");
    }
}
