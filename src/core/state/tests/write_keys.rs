//! A write takes effect at most once, and never after a later write of its client.

use proptest::prelude::*;
use uuid::Uuid;

use super::remote::accept;
use crate::state::testing::{World, parse_command, property_config};
use crate::state::{Batch, Command, Conflict, Outcome, WriteKey};

fn world() -> World {
    let mut world = World::default();
    accept(&mut world, "level 23; worker a; job j; job k");
    world.run("told");
    world
}

fn key(id: u64, client: u128, number: u64) -> WriteKey {
    WriteKey { id: Uuid::from_u128(id.into()), client: Uuid::from_u128(client), number }
}

fn send(world: &mut World, key: WriteKey, script: &str) -> Outcome {
    let commands = script.split_terminator(';').map(|it| parse_command(it, &world.state)).collect();
    world.apply(Command::Keyed { key, commands })
}

/// etcd-io/etcd#18424 and sofastack/sofa-jraft#1053: a retry overwrote another client's later write.
#[test]
fn a_repeat_undoes_nothing_at_any_age() {
    let mut world = world();
    send(&mut world, key(1, 1, 0), "drain a").unwrap();
    send(&mut world, key(2, 2, 0), "resume a").unwrap();
    accept(&mut world, "+400d");
    assert_eq!(send(&mut world, key(1, 1, 0), "drain a"), Ok(Vec::new()));
    assert!(world.state.worker_named("a").unwrap().1.is_ready());
    assert_eq!(world.run("told").lines().count(), 2);
}

/// CurvineIO/curvine#676 and akiradeveloper/sorock#317: the retry of a successful deletion failed.
#[test]
fn a_repeated_deletion_succeeds() {
    let mut world = world();
    accept(&mut world, "token ann secret");
    for client in [1, 1, 2] {
        send(&mut world, key(1, client, 0), "revoke ann").unwrap();
    }
    assert!(send(&mut world, key(2, 1, 1), "revoke ann").is_err());
}

/// rabbitmq/ra#145: commands arrive out of sequence.
#[test]
fn an_overtaken_write_applies_only_if_it_is_sent_again() {
    let mut world = world();
    send(&mut world, key(2, 1, 2), "hold 2").unwrap();
    assert_eq!(send(&mut world, key(1, 1, 1), "hold 1"), Err(Conflict::Superseded.into()));
    assert_eq!(send(&mut world, key(1, 2, 1), "hold 1").unwrap().len(), 1);
}

#[test]
fn a_write_that_has_failed_does_not_succeed_later() {
    let mut world = world();
    assert!(send(&mut world, key(1, 1, 0), "revoke ann").is_err());
    send(&mut world, key(1, 1, 0), "").unwrap();
    accept(&mut world, "token ann secret");
    assert_eq!(send(&mut world, key(1, 1, 0), "revoke ann"), Err(Conflict::Superseded.into()));
}

/// buildbuddy-io/buildbuddy#12143: the parts of a batch differed between its tries.
#[test]
fn the_commands_of_a_write_apply_once_together() {
    let mut world = world();
    send(&mut world, key(1, 1, 0), "cancel 9;cancel 1").unwrap();
    accept(&mut world, "requeue 1");
    send(&mut world, key(1, 1, 0), "cancel 1;cancel 2").unwrap();
    assert!(world.state.jobs.values().all(|job| !job.is_finished()));
}

#[test]
fn only_the_newest_keys_outlast_a_day() {
    let World { mut state, now, .. } = world();
    let commands =
        (0..10_100).map(|client| Command::Keyed { key: key(0, client, 0), commands: Vec::new() });
    state.apply_batch(Batch { at: now, commands: commands.collect() });
    assert_eq!(state.keys.len(), 10_102);
    state.advance(now + crate::model::Millis::from_hours(25));
    assert_eq!(state.keys.len(), 10_000);
}

proptest! {
    #![proptest_config(property_config("write_keys", 32))]

    #[test]
    fn copies_in_any_order_apply_as_an_increasing_sequence(copies in prop::collection::vec((0..2_usize, 1..9_u64, 0..3_u32), 1..30)) {
        let (mut world, mut latest) = (world(), [0; 2]);
        for (client, number, days) in copies {
            accept(&mut world, &format!("+{days}d"));
            let key = key(number * 2 + client as u64, client as u128, number);
            let outcome = send(&mut world, key, &format!("prio {} {number}", client + 1));
            prop_assert_eq!(outcome.is_ok_and(|events| !events.is_empty()), number > latest[client]);
            latest[client] = latest[client].max(number);
        }
    }
}
