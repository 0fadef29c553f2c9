//! Dependencies on starts, single tasks, corresponding tasks and job names.

use expect_test::expect;

use crate::state::testing::check;

#[test]
fn after_waits_for_a_start_or_an_end() {
    check(
        "level 10
        worker a
        job source array 0-2
        job any when after:1
        job second when after:1.1
        job third when after:1.2
        place 1.0 on a
        place 2.0 on a
        start 1.0.1
        place 1.1 on a
        start 1.1.1
        cancel 1.2
        job late when after:1
        place 5.0 on a",
        expect![""],
    );
}

#[test]
fn a_job_can_wait_for_one_task() {
    check(
        "level 10
        worker a
        job source array 0-2
        job missing when afterok:1.3
        job ok when afterok:1.1
        job not-ok when afternotok:1.1
        job any when afterany:1.0
        job chained when afterok:3.0
        place 1.1 on a
        end 1.1.1 ok
        cancel 1.0
        job late when afterok:1.0
        show",
        expect![""],
    );
}

#[test]
fn aftercorr_releases_and_fails_single_tasks() {
    check(
        "level 10
        worker a
        job source array 0-2
        job wide array 0-3 when aftercorr:1
        job next array 0-2 when aftercorr:1
        place 1.0 on a
        place 1.1 on a
        end 1.0.1 ok
        end 1.1.1 exit 1
        place 2.2 on a
        place 2.0 on a
        requeue-in 2 failed
        requeue-in 1 failed
        requeue-in 2 failed
        cancel-in 2 queued
        show
        cancel-in 2 pending
        end 2.0.1 ok",
        expect![""],
    );
}

#[test]
fn singletons_of_one_user_and_name_run_in_turn() {
    check(
        "level 10
        job a when singleton
        job a when singleton
        job a when singleton
        job a user bob when singleton
        job b when singleton
        cancel 2
        show
        cancel 1
        requeue 1
        cancel 3",
        expect![""],
    );
}

#[test]
fn the_tasks_of_an_archived_job_count_only_if_all_succeeded() {
    check(
        "level 10
        worker a
        job good
        job bad
        place 1.0 on a
        end 1.0.1 ok
        cancel 2
        retire 1 2
        job a when afterok:1.0 when aftercorr:1 when after:2 when afterany:2.0
        job b when afterok:2.0
        show",
        expect![""],
    );
}
