//! Checks that the planner's caches are updated incrementally.

use super::Stage;
use crate::scheduler::fleet::Read;

#[test]
fn who_looks_in_every_round_never_has_to_read_all_workers_again() {
    let mut stage = Stage::default();
    stage.run("worker a cpus 1");
    stage.run("job long array 0-999");
    let mut read = Read::default();
    let mut most = 0;
    for index in 0..1000 {
        assert!(stage.run("follow").starts_with(&format!("1.{index} -> a\n")));
        stage.run(&format!("start 1.{index}.1"));
        stage.run("+1m");
        stage.run(&format!("end 1.{index}.1 ok"));
        let planner = stage.planner.borrow();
        let changes =
            planner.fleet.changes(&mut read).expect("the change log still covers the cursor");
        most = most.max(changes.len());
    }
    assert!(most <= 4, "one end and one start logged {most} changes");
}
