//! The `fair-share` order.

use expect_test::expect;

use super::check;

#[test]
fn the_user_with_less_past_usage_goes_first() {
    check(
        "
        level 10
        policy fair-share
        worker a gpus 1xT4:16G
        job past user ann gpus 1
        follow
        +1h
        job second user ann gpus 1 prio 9
        job first user bob gpus 1
        explain 2
        end 1.0.1 ok
        plan
        ",
        expect![[""]],
    );
}

#[test]
fn running_attempts_count_and_old_usage_decays() {
    check(
        "
        level 10
        policy fair-share half-life 1d
        worker a gpus 2xT4:16G
        job old user ann gpus 2
        follow
        +4h
        end 1.0.1 ok
        +2d
        job running user bob gpus 1
        follow
        job next user ann gpus 1
        job next user bob gpus 1
        +1h
        plan
        +2h
        plan
        ",
        expect![[""]],
    );
}

#[test]
fn users_without_usage_take_turns_by_weight() {
    check(
        "
        level 10
        policy fair-share
        worker a cpus 64 gpus 6xT4:16G
        user bob weight 2
        job many user ann gpus 1 array 0-9
        job many user bob gpus 1 array 0-9
        plan
        ",
        expect![[""]],
    );
}

#[test]
fn queues_are_ranked_before_their_users() {
    check(
        "
        level 10
        policy fair-share
        worker a gpus 1xT4:16G
        queue lab weight 3
        job past user ann gpus 1 queue lab
        follow
        +2h
        end 1.0.1 ok
        job past user bob gpus 1
        follow
        +1h
        job new user cy gpus 1
        job again user ann gpus 1 queue lab
        explain 3
        end 2.0.1 ok
        plan
        ",
        expect![[""]],
    );
}

#[test]
fn the_dominant_resource_decides() {
    check(
        "
        level 10
        policy fair-share
        worker a cpus 8 gpus 4xT4:16G
        job cpus user ann cpus 6
        job gpus user bob gpus 2
        follow
        start 1.0.1
        +1h
        end 1.0.1 ok
        end 2.0.1 ok
        job next user ann gpus 4
        job next user bob gpus 4
        plan
        ",
        expect![[""]],
    );
}
