//! Checks that the planner's caches are updated incrementally.

use super::Fixture;
use crate::{
    scheduler::{Planner, fleet::Cursor},
    state::testing::parse_command,
};

#[test]
fn a_cache_refreshed_every_round_needs_no_full_reload() {
    let mut fixture = Fixture::default();
    fixture.run("worker a cpus 1");
    fixture.run("job long array 0-999");
    let mut cursor = Cursor::default();
    let mut max = 0;
    for index in 0..1000 {
        assert!(fixture.run("follow").starts_with(&format!("1.{index} -> a\n")));
        fixture.run(&format!("start 1.{index}.1"));
        fixture.run("+1m");
        fixture.run(&format!("end 1.{index}.1 ok"));
        let planner = fixture.planner.borrow();
        let changes =
            planner.fleet.changes(&mut cursor).expect("the change log still covers the cursor");
        max = max.max(changes.len());
    }
    assert!(max <= 4, "one end and one start logged {max} changes");
}

#[test]
fn a_vram_measurement_reloads_only_the_worker_of_its_gpu() {
    let mut fixture = Fixture::default();
    let mut cursor = Cursor::default();
    let mut reloaded = |fixture: &mut Fixture, line: &str| -> Vec<usize> {
        fixture.run(line);
        fixture.run("plan");
        let planner = fixture.planner.borrow();
        planner.fleet.changes(&mut cursor).unwrap().iter().map(|(slot, _)| *slot).collect()
    };
    for name in ["a", "b", "c"] {
        reloaded(&mut fixture, &format!("worker {name} gpus 2xT4:16G"));
    }
    assert_eq!(reloaded(&mut fixture, "foreign-use b 0 4G"), [1]);
    assert_eq!(reloaded(&mut fixture, "foreign-use a 1 4G"), [0]);
    assert_eq!(reloaded(&mut fixture, "foreign-use b 0 8G"), [1]);
    assert!(reloaded(&mut fixture, "foreign-use b 0 8G").is_empty());
    assert_eq!(reloaded(&mut fixture, "worker d gpus 2xT4:16G").last(), Some(&3));
    assert_eq!(reloaded(&mut fixture, "foreign-use d 0 4G"), [3]);
    // Remove the first and the last measurement.
    fixture.vram.pop_first();
    fixture.vram.pop_last();
    assert_eq!(reloaded(&mut fixture, "+1s"), [0, 3]);
}

#[test]
fn a_queue_with_thousands_of_classes_causes_no_rebuild() {
    let mut fixture = Fixture::default();
    fixture.run("worker a cpus 1 mem 16G");
    let view = fixture.view();
    // The fixture would check the whole state after each of these commands.
    let state = &mut fixture.world.state;
    for size in 1..=5000 {
        let command = parse_command(&format!("job any mem {size}M key key-{size}"), state);
        state.apply(command).unwrap();
    }
    let mut planner = Planner::default();
    // Each round changes the cached worker. A rebuild would reset the count of its changes.
    let versions = [(); 2].map(|()| {
        assert_eq!(planner.plan(state, &view, 1).placements.len(), 1);
        planner.fleet.node(0).version
    });
    assert!(versions[1] > versions[0], "{versions:?}");
}
