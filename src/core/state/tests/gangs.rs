//! Tests of gangs: attempts on several workers that are placed and ended as a unit.

use expect_test::expect;

use crate::level::{COORDINATED_GANGS, ENDING_FIELDS};
use crate::model::{EndReason, Ending, Timestamp};
use crate::state::testing::{World, check, parse_command};
use crate::state::{Command, Event};

const THREE: &str = "worker a cpus 4 gpus 4xA100:80G
    worker b cpus 4 gpus 4xA100:80G
    worker c cpus 4 gpus 4xA100:80G
    job gang nodes 3 gpus 4 retry 1
    job small gpus 1
    place 1.0 on a gpu 0,1,2,3 on b gpu 0,1,2,3 on c gpu 0,1,2,3
    start 1.0.1 on b
    start 1.0.1 on a
    start 1.0.1 on c
";

fn check_three(then: &str, expected: expect_test::Expect) {
    check(&format!("{THREE}{then}"), expected);
}

#[test]
fn a_gang_is_placed_whole_or_not_at_all() {
    check(
        "worker a cpus 4
         worker b cpus 4
         job gang nodes 2 cpus 4
         job small
         place 2.0 on b
         place 1.0 on a on b
         show
         end 2.0.1 ok
         place 1.0 on a on b
         place 1.0 on a on b
         show",
        expect![[r#"
            2.0.1 placed
            place 1.0 on a on b: NO, worker w2 does not have enough free resources for task 1.0
            job 1 gang: QUEUED, queued 0
            job 2 small: SCHEDULED
            task 2.0: SCHEDULED as 1 on b
            worker a w1 e1: 4/4 CPUs, 16G/16G memory
            worker b w2 e1: 3/4 CPUs, 16G/16G memory
            2.0.1 ended: SUCCESS
            task 2.0 finished: SUCCESS
            job 2 finished: COMPLETED
            1.0.1 placed
            place 1.0 on a on b: NO, task 1.0 cannot be assigned to a worker, because it is not waiting to be scheduled
            job 1 gang: SCHEDULED
            job 2 small: COMPLETED, completed 0
            task 1.0: SCHEDULED as 1 on a on b ranks 1..2
            worker a w1 e1: 0/4 CPUs, 16G/16G memory
            worker b w2 e1: 0/4 CPUs, 16G/16G memory
        "#]],
    );
}

/// Like a manual requeue, vacating a worker uses no retry.
#[test]
fn vacating_a_worker_requeues_the_gang() {
    check_three(
        "job other gpus 1
         vacate b
         vacate b
         end 1.0.1 on b exit 75
         end 1.0.1 on a ok
         end 1.0.1 on c exit 75
         show",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            start 1.0.1 on a: nothing
            start 1.0.1 on c: nothing
            1.0.1 must stop
            vacate b: nothing
            end 1.0.1 on b exit 75: nothing
            end 1.0.1 on a ok: nothing
            1.0.1 ended: EXIT 75
            task 1.0 waits again
            job 1 gang: QUEUED
            job 2 small: QUEUED, queued 0
            job 3 other: QUEUED, queued 0
            task 1.0: QUEUED
            worker a w1 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker b w2 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker c w3 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
        "#]],
    );
}

#[test]
fn a_gang_ends_when_all_of_it_has_ended() {
    check_three(
        "end 1.0.1 on a ok
         place 2.0 on a gpu 0
         end 1.0.1 on a ok
         end 1.0.1 on b ok
         show
         end 1.0.1 on c ok
         show",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            start 1.0.1 on a: nothing
            start 1.0.1 on c: nothing
            end 1.0.1 on a ok: nothing
            2.0.1 placed
            end 1.0.1 on a ok: NO, attempt 1.0.1 has ended or was replaced
            end 1.0.1 on b ok: nothing
            job 1 gang: RUNNING
            job 2 small: SCHEDULED
            task 1.0: RUNNING as 1 on a gpu 0 gpu 1 gpu 2 gpu 3 ended SUCCESS on b gpu 0 gpu 1 gpu 2 gpu 3 ranks 1..2 ended SUCCESS on c gpu 0 gpu 1 gpu 2 gpu 3 ranks 2..3 running
            task 2.0: SCHEDULED as 1 on a gpu 0
            worker a w1 e1: 3/4 CPUs, 16G/16G memory, gpu 0 0B/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker b w2 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker c w3 e1: 3/4 CPUs, 16G/16G memory, gpu 0 0B/80G, gpu 1 0B/80G, gpu 2 0B/80G, gpu 3 0B/80G
            1.0.1 ended: SUCCESS
            task 1.0 finished: SUCCESS
            job 1 finished: COMPLETED
            job 1 gang: COMPLETED, completed 0
            job 2 small: SCHEDULED
            task 2.0: SCHEDULED as 1 on a gpu 0
            worker a w1 e1: 3/4 CPUs, 16G/16G memory, gpu 0 0B/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker b w2 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker c w3 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
        "#]],
    );
}

#[test]
fn a_failed_part_stops_the_gang() {
    check_three(
        "end 1.0.1 on b exit 7
         show
         end 1.0.1 on a GANG_FAILED
         end 1.0.1 on c signal 9
         show
         +1m
         place 1.0 on a gpu 0 on b gpu 0 on c gpu 0
         end 1.0.2 on c OUT_OF_MEMORY_GPU
         end 1.0.2 on a ok
         end 1.0.2 on b GANG_FAILED
         show",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            start 1.0.1 on a: nothing
            start 1.0.1 on c: nothing
            1.0.1 must stop
            job 1 gang: RUNNING
            job 2 small: QUEUED, queued 0
            task 1.0: RUNNING as 1 on a gpu 0 gpu 1 gpu 2 gpu 3 running on b gpu 0 gpu 1 gpu 2 gpu 3 ranks 1..2 ended EXIT 7 on c gpu 0 gpu 1 gpu 2 gpu 3 ranks 2..3 running, stopping (GangFailed)
            worker a w1 e1: 3/4 CPUs, 16G/16G memory, gpu 0 0B/80G, gpu 1 0B/80G, gpu 2 0B/80G, gpu 3 0B/80G
            worker b w2 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker c w3 e1: 3/4 CPUs, 16G/16G memory, gpu 0 0B/80G, gpu 1 0B/80G, gpu 2 0B/80G, gpu 3 0B/80G
            end 1.0.1 on a GANG_FAILED: nothing
            1.0.1 ended: EXIT 7
            task 1.0 waits again
            job 1 gang: QUEUED
            job 2 small: QUEUED, queued 0
            task 1.0: QUEUED not before 12:00:00.500, 1 own failures, 0 others
            worker a w1 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker b w2 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker c w3 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            1.0.2 placed
            1.0.2 must stop
            end 1.0.2 on a ok: nothing
            1.0.2 ended: OUT_OF_MEMORY_GPU
            task 1.0 finished: OUT_OF_MEMORY_GPU
            job 1 finished: FAILED
            job 1 gang: FAILED, failed 0, first failure 0 OUT_OF_MEMORY_GPU
            job 2 small: QUEUED, queued 0
            worker a w1 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker b w2 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker c w3 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
        "#]],
    );
}

#[test]
fn a_lost_part_is_the_clusters_fault() {
    check_three(
        "silence b
         +1h
         giveup 1.0.1 on b
         show
         end 1.0.1 on a GANG_FAILED
         end 1.0.1 on c GANG_FAILED
         show",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            start 1.0.1 on a: nothing
            start 1.0.1 on c: nothing
            worker b is unreachable
            1.0.1 must stop
            job 1 gang: RUNNING
            job 2 small: QUEUED, queued 0
            task 1.0: RUNNING as 1 on a gpu 0 gpu 1 gpu 2 gpu 3 running on b gpu 0 gpu 1 gpu 2 gpu 3 ranks 1..2 ended NODE_LOST (its worker was out of touch for too long) on c gpu 0 gpu 1 gpu 2 gpu 3 ranks 2..3 running, stopping (GangFailed)
            worker a w1 e1: 3/4 CPUs, 16G/16G memory, gpu 0 0B/80G, gpu 1 0B/80G, gpu 2 0B/80G, gpu 3 0B/80G
            worker b w2 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G unreachable since 12:00:00
            worker c w3 e1: 3/4 CPUs, 16G/16G memory, gpu 0 0B/80G, gpu 1 0B/80G, gpu 2 0B/80G, gpu 3 0B/80G
            end 1.0.1 on a GANG_FAILED: nothing
            1.0.1 ended: NODE_LOST (its worker was out of touch for too long)
            task 1.0 waits again
            job 1 gang: RECOVERING
            job 2 small: QUEUED, queued 0
            task 1.0: RECOVERING, 0 own failures, 1 others, avoids b
            worker a w1 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker b w2 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G unreachable since 12:00:00
            worker c w3 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
        "#]],
    );
}

#[test]
fn user_requests_override_gang_failure() {
    check_three(
        "requeue 1
         end 1.0.1 on a signal 15
         show
         end 1.0.1 on b signal 15
         end 1.0.1 on c signal 15
         show",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            start 1.0.1 on a: nothing
            start 1.0.1 on c: nothing
            1.0.1 must stop
            end 1.0.1 on a signal 15: nothing
            job 1 gang: RUNNING
            job 2 small: QUEUED, queued 0
            task 1.0: RUNNING as 1 on a gpu 0 gpu 1 gpu 2 gpu 3 ended SIGNAL 15 on b gpu 0 gpu 1 gpu 2 gpu 3 ranks 1..2 running on c gpu 0 gpu 1 gpu 2 gpu 3 ranks 2..3 running, stopping (Requeue)
            worker a w1 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker b w2 e1: 3/4 CPUs, 16G/16G memory, gpu 0 0B/80G, gpu 1 0B/80G, gpu 2 0B/80G, gpu 3 0B/80G
            worker c w3 e1: 3/4 CPUs, 16G/16G memory, gpu 0 0B/80G, gpu 1 0B/80G, gpu 2 0B/80G, gpu 3 0B/80G
            end 1.0.1 on b signal 15: nothing
            1.0.1 ended: SIGNAL 15
            task 1.0 waits again
            job 1 gang: QUEUED
            job 2 small: QUEUED, queued 0
            task 1.0: QUEUED
            worker a w1 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker b w2 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker c w3 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
        "#]],
    );
    check_three(
        "cancel 1
         end 1.0.1 on a signal 15
         end 1.0.1 on b signal 15
         end 1.0.1 on c ok
         show",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            start 1.0.1 on a: nothing
            start 1.0.1 on c: nothing
            1.0.1 must stop
            end 1.0.1 on a signal 15: nothing
            end 1.0.1 on b signal 15: nothing
            1.0.1 ended: SIGNAL 15
            task 1.0 finished: USER 15
            job 1 finished: CANCELLED
            job 1 gang: CANCELLED, cancelled 0
            job 2 small: QUEUED, queued 0
            worker a w1 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker b w2 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker c w3 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
        "#]],
    );
}

#[test]
fn two_lost_workers_are_given_up_one_by_one() {
    check_three(
        "silence a
         silence c
         +1h
         giveup 1.0.1 on a
         giveup 1.0.1 on b
         giveup 1.0.1 on a
         giveup 1.0.1 on c
         forget a
         end 1.0.1 on b GANG_FAILED
         show",
        expect![[r#"
            1.0.1 placed
            1.0.1 started
            start 1.0.1 on a: nothing
            start 1.0.1 on c: nothing
            worker a is unreachable
            worker c is unreachable
            1.0.1 must stop
            giveup 1.0.1 on b: NO, worker w2 is connected, so its attempts cannot be marked as lost
            giveup 1.0.1 on a: NO, attempt 1.0.1 is not active on worker w1
            giveup 1.0.1 on c: nothing
            worker w1 forgotten
            1.0.1 ended: NODE_LOST (its worker was out of touch for too long)
            task 1.0 waits again
            job 1 gang: RECOVERING
            job 2 small: QUEUED, queued 0
            task 1.0: RECOVERING, 0 own failures, 1 others, avoids w1, avoids c
            worker b w2 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G
            worker c w3 e1: 4/4 CPUs, 16G/16G memory, gpu 0 80G/80G, gpu 1 80G/80G, gpu 2 80G/80G, gpu 3 80G/80G unreachable since 12:00:00
        "#]],
    );
}

/// Ranks that lose a peer exit with code 1, often before the peer's own failure is reported.
#[test]
fn a_gang_reports_its_root_cause() {
    let ends = "end 1.0.1 on a exit 1
         end 1.0.1 on b signal 9
         end 1.0.1 on c GANG_FAILED";
    let outcome = |level: &str| {
        let mut world = World::default();
        let printed = format!("{level}\n{THREE}{ends}")
            .lines()
            .map(|line| world.run(line.trim()))
            .collect::<String>();
        printed.lines().find(|line| line.starts_with("1.0.1 ended")).expect("ended").to_owned()
    };
    assert_eq!(outcome("level 3"), "1.0.1 ended: EXIT 1");
    assert_eq!(outcome("level 4"), "1.0.1 ended: SIGNAL 9");
}

#[test]
fn the_message_comes_from_the_node_with_the_cause() {
    let message = |level: u32, endings: [Ending; 3]| {
        let mut world = World::default();
        format!("level {level}\n{THREE}").lines().for_each(|line| _ = world.run(line.trim()));
        let mut events = Vec::new();
        for (worker, given) in ["a", "b", "c"].into_iter().zip(endings) {
            world.run("+1s");
            let mut command = parse_command(&format!("end 1.0.1 on {worker} ok"), &world.state);
            let Command::EndPart { ending, .. } = &mut command else { unreachable!() };
            *ending = given;
            events = world.apply(command).unwrap();
        }
        let ended = events.into_iter().find_map(|it| match it {
            Event::AttemptEnded(_, ending) => Some((ending.reason, ending.message?)),
            _ => None,
        });
        ended.unwrap()
    };
    let with = |reason, text: &str| Ending {
        exit_code: Some(1),
        message: Some(text.to_owned()),
        ..Ending::new(reason, Timestamp(0))
    };
    let (exit, timeout) = (EndReason::Exit, EndReason::Timeout);
    let victim = || Ending { blames_peer: true, ..with(exit, "closed") };
    let stopped = || with(EndReason::GangFailed, Ending::GRACE_ENDED);
    let late = || Ending { failed_before_stop: true, ..with(EndReason::GangFailed, "cause") };
    let cut_short = format!("limit; {}", Ending::GRACE_ENDED);
    for (endings, reason, before, after) in [
        ([victim(), stopped(), with(exit, "cause")], exit, "closed", "cause"),
        ([victim(), stopped(), late()], exit, "closed", "cause"),
        ([victim(), stopped(), victim()], exit, "closed", "closed"),
        ([victim(), late(), with(exit, "own")], exit, "closed", "own"),
        (["limit", "limit", &cut_short].map(|it| with(timeout, it)), timeout, "limit", &cut_short),
    ] {
        assert_eq!(message(COORDINATED_GANGS - 1, endings.clone()), (reason, before.to_owned()));
        assert_eq!(message(COORDINATED_GANGS, endings), (reason, after.to_owned()));
    }

    let grace = crate::model::Millis::from_secs(5);
    let killed = Ending { grace_ended: Some(grace), ..with(timeout, "reworded") };
    let endings = |last| [with(timeout, "limit"), with(timeout, "limit"), last];
    let described = format!("limit; {}", Ending::describe_grace_end(grace));
    assert_eq!(message(ENDING_FIELDS, endings(killed.clone())).1, described);
    assert_eq!(message(ENDING_FIELDS - 1, endings(killed)).1, "limit");
    assert_eq!(message(ENDING_FIELDS, endings(with(timeout, &cut_short))).1, "limit");
}

#[test]
fn a_busy_rendezvous_port_uses_no_retry() {
    check(
        "level 4
         worker a cpus 4
         job one
         place 1.0 on a
         end 1.0.1 RENDEZVOUS
         place 1.0 on a
         end 1.0.2 exit 1",
        expect![[r#"
            feature level 4
            1.0.1 placed
            1.0.1 ended: RENDEZVOUS
            task 1.0 waits again
            1.0.2 placed
            1.0.2 ended: EXIT 1
            task 1.0 finished: EXIT 1
            job 1 finished: FAILED
        "#]],
    );
}
