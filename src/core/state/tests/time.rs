//! Setting the time back leaves the jobs, workers and logins as they would be without the jump.

use proptest::prelude::*;

use super::remote::accept;
use crate::model::{JobId, Millis};
use crate::state::testing::{NOON, World, property_config};
use crate::state::{Batch, Command};

const YEAR: Millis = Millis::from_hours(365 * 24);

fn after(script: &str) -> World {
    let mut world = World::default();
    accept(&mut world, &format!("level 23; {script}"));
    world
}

fn set_back(world: &mut World, length: Millis) {
    world.apply(Command::SetTimeBack { to: world.now.before(length) }).unwrap();
}

/// cockroachdb/cockroach#7423: a time that was read before the clock went back was used afterwards.
#[test]
fn an_entry_from_before_the_return_does_not_repeat_the_jump() {
    let mut world = after("+365d");
    let at = world.now;
    set_back(&mut world, YEAR);
    world.state.apply_batch(Batch { at, commands: Vec::new() });
    assert_eq!(world.state.counters.now, NOON);
    assert_eq!(world.run("told").matches("CLOCK").count(), 1);
}

#[test]
fn only_a_recorded_gap_explains_an_earlier_time() {
    let mut world = after("+365d");
    (0..100).for_each(|_| accept(&mut world, "+1h"));
    let explains = |world: &World| {
        [YEAR, Millis(27 * YEAR.0)].map(|it| world.state.counters.time_shifts.explains(it))
    };
    assert_eq!(explains(&world), [true, false]);
    set_back(&mut world, YEAR);
    assert_eq!(explains(&world), [false, false]);
}

#[test]
fn a_lab_that_began_in_the_future_keeps_the_lifetimes_of_its_logins() {
    let mut world = World::default();
    accept(&mut world, "+365d; level 23; token ann secret for 1h; job j");
    set_back(&mut world, YEAR);
    assert_eq!(
        world.state.tokens.values().next().unwrap().expires_at,
        Some(NOON + Millis::from_hours(1))
    );
    assert_eq!(world.state.jobs.get(&JobId(1)).unwrap().submitted_at, NOON);
}

/// palantir/atlasdb#3425: cleanup stood still after the clock went back.
#[test]
fn the_return_changes_no_age_of_job_data() {
    let mut world = after("job j files x 1M; cancel 1; +365d");
    let left =
        |world: &World| world.state.expires_at(JobId(1), world.now).unwrap().since(world.now);
    let before = left(&world);
    set_back(&mut world, YEAR);
    accept(&mut world, "+1s");
    assert_eq!(left(&world).0, before.0 - 1000);
}

#[test]
fn a_chosen_key_is_valid_for_the_rest_of_its_day() {
    let mut world = after("job j; cancel 1 key nightly; requeue 1; +365d");
    set_back(&mut world, YEAR);
    accept(&mut world, "+23h");
    assert_eq!(world.run("cancel 1 key nightly"), "cancel 1 key nightly: nothing\n");
    accept(&mut world, "+2h");
    assert_eq!(world.run("cancel 1 key nightly"), "job 1 finished: CANCELLED\n");
}

const STEPS: [&str; 12] = [
    "worker a; worker b",
    "token ann first for 180d; token bob second for 1s",
    "job long",
    "place 1.0 on a",
    "start 1.0.1",
    "job flaky retry 2; place 2.0 on b; start 2.0.1; end 2.0.1 exit 3",
    "job done files x 1M",
    "hold 3",
    "cancel 3",
    "drain b",
    "silence b",
    "token eve third for 1h",
];

proptest! {
    #![proptest_config(property_config("time", 32))]

    /// sidekiq-scheduler/sidekiq-scheduler#283 and quartznet/quartznet#3148: nothing was due after the clock went back.
    #[test]
    fn jumps_leave_no_trace(jumps in prop::collection::btree_map(0..STEPS.len(), 1..80_000_u64, 1..4)) {
        let (mut jumped, mut right) = (after("+1s"), after("+1s"));
        for (index, step) in STEPS.iter().enumerate() {
            accept(&mut jumped, &format!("+{}h; {step}; +5m", jumps.get(&index).unwrap_or(&0)));
            accept(&mut right, &format!("{step}; +5m"));
        }
        set_back(&mut jumped, Millis::from_hours(jumps.values().sum()));
        prop_assert_eq!(jumped.now, right.now);
        let [jumped, right] = [jumped.state, right.state].map(|it| (it.jobs, it.tasks, it.workers, it.tokens, it.blobs));
        prop_assert_eq!(jumped, right);
    }
}
