//! The past usage that the `fair-share` order depends on.

use crate::level::SHARED_CLUSTER_LEVEL;
use crate::model::{PastUsage, QueueName, ResourceTime, ShareKey, Timestamp, UserName};
use crate::state::{
    shares::MAX_SHARE_KEYS,
    testing::{World, parse_command},
};

fn run(world: &mut World, script: &str) {
    for line in script.split("; ") {
        let output = world.run(line);
        assert!(!output.contains("NO,"), "{output}");
    }
}

/// Returns a cluster at `level` in which ann has just used two GPUs for an hour.
fn after_one_job(level: u32) -> World {
    let mut world = World::default();
    run(&mut world, &format!("level {level}; worker a gpus 2xT4:16G; job one user ann gpus 2"));
    run(&mut world, "place 1.0 on a gpu 0,1; start 1.0.1; +1h; end 1.0.1 ok");
    world
}

/// Returns each user's GPU hours after decay, such as `ann 2.00`.
fn gpu_hours(world: &World) -> String {
    let half_life = world.state.policy().half_life();
    let show = |(key, past): (&ShareKey, &PastUsage)| {
        format!("{} {:.2}", key.user, half_life.decay(past, world.now).milli_gpus as f64 / 3.6e9)
    };
    world.state.shares.iter().map(show).collect::<Vec<_>>().join(", ")
}

#[test]
fn usage_halves_with_every_half_life_and_then_expires() {
    let mut world = after_one_job(SHARED_CLUSTER_LEVEL);
    assert_eq!(gpu_hours(&world), "ann 2.00");
    run(&mut world, "+7d");
    assert_eq!(gpu_hours(&world), "ann 1.00");
    run(&mut world, "job two user ann gpus 1; place 2.0 on a gpu 0; +1h; end 2.0.1 exit 1");
    assert_eq!(gpu_hours(&world), "ann 1.99");
    run(&mut world, "+140d; job three user bob gpus 1; place 3.0 on a gpu 0; +1h; end 3.0.1 ok");
    assert_eq!(gpu_hours(&world), "bob 1.00");
}

#[test]
fn a_new_half_life_applies_from_the_change_on() {
    let mut world = after_one_job(SHARED_CLUSTER_LEVEL);
    run(&mut world, "+7d; policy fair-share half-life 1d");
    assert_eq!(gpu_hours(&world), "ann 1.00");
    run(&mut world, "+1d");
    assert_eq!(gpu_hours(&world), "ann 0.50");
}

#[test]
fn earlier_feature_levels_have_no_fair_share() {
    let world = after_one_job(SHARED_CLUSTER_LEVEL - 1);
    assert_eq!(gpu_hours(&world), "");
}

#[test]
fn the_least_recently_charged_user_is_forgotten_at_the_size_limit() {
    let mut state = after_one_job(SHARED_CLUSTER_LEVEL).state;
    let key = |user: &str| ShareKey { queue: QueueName::default(), user: UserName::from(user) };
    for number in 1..MAX_SHARE_KEYS as u64 {
        let past = PastUsage { at: Timestamp(number), usage: ResourceTime::default() };
        state.shares.insert(key(&format!("user{number}")), past);
    }
    for line in ["job two user bob gpus 1", "place 2.0 on a gpu 0", "end 2.0.1 ok"] {
        state.advance(Timestamp(state.counters.now.0 + 1000));
        state.apply(parse_command(line, &state)).unwrap();
    }
    assert_eq!(state.shares.len(), MAX_SHARE_KEYS);
    let is_kept = ["ann", "bob", "user1", "user2"].map(|user| state.shares.contains(&key(user)));
    assert_eq!(is_kept, [true, true, false, true]);
}
