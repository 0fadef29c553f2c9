//! Checks that the planner's caches are updated incrementally.

use super::Fixture;
use crate::scheduler::fleet::Cursor;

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
