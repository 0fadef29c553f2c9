//! A job's uploads stay until the cluster has worked for the retention period, and no longer.

use proptest::prelude::*;

use super::remote::accept;
use crate::model::{JobId, Millis};
use crate::state::testing::{World, property_config};

/// With this retention period, a gap counts as one minute.
const PERIOD_SECONDS: u64 = 16 * 60;

fn with_result(level: u32) -> World {
    let mut world = World::default();
    accept(&mut world, &format!("level {level}; set retention 16m; job j files x 1M; cancel 1"));
    world
}

/// Lets time pass, and then acts as an otherwise idle leader.
fn lead(world: &mut World, seconds: u64) {
    world.now = world.now + Millis::from_secs(seconds);
    for job in Vec::from_iter(world.state.expiry_checks(world.now)) {
        world.advance(world.now);
        accept(world, &format!("blob expire {job}"));
    }
}

fn is_stored(world: &World, job: u64) -> bool {
    world.state.blobs_of(JobId(job), None).next().is_some()
}

#[test]
fn a_preview_counts_what_a_lower_retention_deletes() {
    for minutes in 1..=5 {
        let mut world = with_result(crate::level::OUTPUT_DELETION);
        for job in 2..=4 {
            accept(&mut world, &format!("job j files f{job} {job}M; cancel {job}"));
            lead(&mut world, 60);
        }
        accept(&mut world, "job unfinished files z 9M; blob delete 3 all");
        let totals = |world: &World| {
            let size = world.state.storage_totals().map(|(_, it)| it.0).sum::<u64>();
            (world.state.retained_jobs.len() as u64, size)
        };
        let before = totals(&world);
        let (jobs, size) = world.state.expiring_under(Millis::from_secs(60 * minutes), world.now);
        accept(&mut world, &format!("set retention {minutes}m"));
        lead(&mut world, 0);
        assert_eq!(
            (jobs > 0, totals(&world)),
            (minutes <= 3, (before.0 - jobs, before.1 - size.0))
        );
    }
}

/// Tr3kkR/Yuzu#2348 and #2361: one wrong reading of the clock deleted everything, without a record.
#[test]
fn a_jump_postpones_the_expiry_which_is_one_event() {
    let mut world = with_result(22);
    lead(&mut world, 365 * 86_400);
    accept(&mut world, "job later files y 1M; cancel 2");
    let left =
        [1, 2].map(|job| world.state.expires_at(JobId(job), world.now).unwrap().since(world.now));
    assert_eq!(left, [15 * 60, 16 * 60].map(Millis::from_secs));
    (0..15).for_each(|_| lead(&mut world, 60));
    assert_eq!([is_stored(&world, 1), is_stored(&world, 2)], [false, true]);
    assert_eq!(world.run("told").matches("EXPIRED").count(), 1);
}

#[test]
fn an_upgrade_or_a_restore_after_a_shutdown_grants_one_whole_period() {
    for (level, step) in [(20, "level 22"), (22, "anew")] {
        let mut world = with_result(level);
        lead(&mut world, 120 * 86_400);
        accept(&mut world, &format!("+1s; {step}"));
        (0..15).for_each(|_| lead(&mut world, 60));
        assert!(is_stored(&world, 1), "{step}");
        lead(&mut world, 60);
        assert!(!is_stored(&world, 1), "{step}");
    }
}

proptest! {
    #![proptest_config(property_config("retention", 32))]

    #[test]
    fn only_working_time_counts(gaps in prop::collection::btree_map(0..90_u64, 60..400_000_000_u64, 0..6)) {
        let (mut world, mut allowance) = (with_result(22), 0);
        for round in 0..PERIOD_SECONDS / 10 {
            if let Some(gap) = gaps.get(&round) {
                lead(&mut world, *gap);
                allowance += 60;
            }
            prop_assert!(is_stored(&world, 1) || round * 10 + allowance >= PERIOD_SECONDS);
            lead(&mut world, 10);
        }
        prop_assert!(!is_stored(&world, 1));
    }
}
