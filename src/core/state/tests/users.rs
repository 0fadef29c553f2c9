//! Tests of what belongs to a user: names, limits and removal.

use super::remote::{accept, reject};
use crate::level::{PRIVACY_LEVEL, REQUESTS_LEVEL};
use crate::model::{Hold, JobId, Lineage};
use crate::state::{
    Command, MAX_UNFINISHED_JOBS, State,
    testing::{World, parse_command},
};

/// Each script gives the user `$` one kind of data. `#` is the next job.
const OWNED: [&str; 8] = [
    "token $ secret-#-$",
    "secret put $ KEY k",
    "dataset create $ study k1 stored tree 1M; dataset create $ web k2 command curl shared",
    "job j user $ artifacts gpus 1 files code 1M; place #.0 on a gpu 0; start #.0.1; +1h; blob artifacts #.0.1 x 1M; end #.0.1 ok",
    "job j user $ artifacts; place #.0 on a; blob log #.0.1 x 1M; end #.0.1 exit 1; retire #",
    "user $ max-gpus 1; set quota 1G $",
    "queue queue-# for $",
    "job j user $ service chat serves model-#; cancel #",
];

fn cluster() -> World {
    let mut world = World::default();
    accept(&mut world, "level 18; worker a capable gpus 1xT4:16G; secret key k");
    world
}

/// Counts the user's name in all of the state, except in the records that remain by design.
fn mentions(state: &State, user: &str) -> usize {
    let mut state = state.clone();
    state.counters.removed_users.clear();
    (state.keys, state.feed) = Default::default();
    state.rebuild();
    format!("{state:?}").matches(&format!("\"{user}\"")).count()
}

#[test]
fn a_name_stays_known_until_its_removal_which_retires_the_uid() {
    for (level, is_private) in [(PRIVACY_LEVEL - 1, false), (PRIVACY_LEVEL, true)] {
        let mut world = World::default();
        accept(&mut world, &format!("level {level}; token ann secret; revoke ann"));
        assert_eq!(mentions(&world.state, "ann") > 0, is_private);
        if is_private {
            accept(&mut world, "role ann viewer");
        }
        world.apply(Command::RemoveUser { user: "ann".into() }).unwrap();
        assert_eq!(mentions(&world.state, "ann"), 0);
        assert!(world.state.counters.removed_users.values().all(|it| it.retires_uid == is_private));
    }
}

#[test]
fn a_removal_leaves_nothing_of_its_user_and_all_of_the_others() {
    let pairs = (0..OWNED.len()).map(|it| [OWNED[it], OWNED[(it + 3) % OWNED.len()]].to_vec());
    for scripts in pairs.chain([OWNED.to_vec()]) {
        let mut world = cluster();
        for user in ["bob", "zoe"] {
            for script in &scripts {
                let next = (world.state.counters.jobs_submitted + 1).to_string();
                accept(&mut world, &script.replace('$', user).replace('#', &next));
            }
        }
        let others = mentions(&world.state, "bob");
        assert!(mentions(&world.state, "zoe") > 0 && others > 0, "{scripts:?}");
        accept(&mut world, "book demo a for zoe; remove-user zoe");
        assert_eq!(mentions(&world.state, "zoe"), 0, "{:?}", world.state);
        assert_eq!(mentions(&world.state, "bob"), others, "{scripts:?}");
    }
}

#[test]
fn a_removal_waits_for_the_jobs_and_opens_no_queue() {
    let mut world = cluster();
    accept(&mut world, "queue own for ann; job j queue own");
    reject(&mut world, "remove-user ann", "has unfinished jobs");
    accept(&mut world, "cancel 1; remove-user ann; remove-user ann");
    reject(&mut world, "job j queue own", "own");
    reject(&mut world, "job j queue own user bob", "own");
}

#[test]
fn jobs_become_private_once_and_a_later_choice_stays() {
    for before in ["+1s", "level 31", "level 31; set private true", "level 32; set private false"] {
        let mut world = World::default();
        accept(&mut world, &format!("{before}; level 33"));
        assert!(world.state.settings().private_jobs, "{before}");
        accept(&mut world, "set private false");
        reject(&mut world, "level 33", "33");
        assert!(!world.state.settings().private_jobs, "{before}");
    }
    let mut world = World::default();
    accept(&mut world, "level 32");
    assert!(!world.state.settings().private_jobs, "old logs replay unchanged");
}

#[test]
fn only_a_new_cluster_starts_with_protection() {
    assert!(cluster().state.settings().protection);
    let mut world = World::default();
    accept(&mut world, "level 16; level 18");
    assert!(!world.state.settings().protection);
    accept(&mut world, "set protection true");
    assert!(world.state.settings().protection);
}

#[test]
fn service_names_are_per_user_and_model_names_stay_with_theirs() {
    let mut world = cluster();
    accept(&mut world, "job j service lab serves smol; job j service lab user bob; cancel 1");
    reject(&mut world, "job j service s serves smol user bob", "was served by ann");
    accept(&mut world, "requeue 1; cancel 1; remove-user ann");
    reject(&mut world, "job j service s serves smol", "was served by ann (removed)");
    accept(&mut world, "set release-model smol; job j service s serves smol user bob");
}

#[test]
fn large_jobs_reach_the_limit_of_only_their_user() {
    let mut state = cluster().state;
    state.indexes.unfinished.insert("ann".into(), MAX_UNFINISHED_JOBS - 300);
    let mut apply = |line: &str| {
        let mut command = parse_command(line, &state);
        if let Command::SubmitJob(job) = &mut command {
            job.spec.command = vec!["x".repeat(99 * 10_240)];
        }
        state.apply(command).is_ok()
    };
    assert!((0..3).all(|_| apply("job j")));
    assert!(!apply("job j") && apply("job j user bob"));
    assert!(apply("cancel 1") && apply("job j") && !apply("job j"));
    assert!(apply("set protection false") && apply("job j"));
}

#[test]
fn stored_artifacts_end_only_the_hold_for_room() {
    for (by, stays) in [(Hold::FOR_ROOM, false), ("ann", true)] {
        let mut world = cluster();
        accept(&mut world, "job j artifacts array 0-9; place 1.0 on a");
        world.apply(Command::HoldJob { job: JobId(1), by: by.into() }).unwrap();
        let is_held = |world: &World| world.state.jobs.get(&JobId(1)).unwrap().hold.is_some();
        accept(&mut world, "blob log 1.0.1 x 1M");
        assert!(is_held(&world));
        accept(&mut world, "blob artifacts 1.0.1 y 1M");
        assert_eq!(is_held(&world), stays);
    }
}

#[test]
fn what_jobs_cause_is_no_request_of_a_user() {
    let now = REQUESTS_LEVEL;
    for (level, by, automatic) in
        [(now, Hold::FOR_ROOM, 2), (now, "ann", 0), (now - 1, Hold::FOR_ROOM, 0)]
    {
        let mut world = cluster();
        accept(&mut world, "job j artifacts array 0-9; place 1.0 on a");
        let (mut state, job) = (world.state.clone(), JobId(1));
        state.counters.feature_level = level;
        state.counters.lab.lineage = Some(Lineage::default());
        let upload = parse_command("blob artifacts 1.0.1 y 1M", &state);
        for command in
            [upload, Command::HoldJob { job, by: by.into() }, Command::ReleaseJob { job }]
        {
            state.apply(command).unwrap();
        }
        assert_eq!(state.counters.lab.automatic, automatic, "{level}, {by}");
    }
}

#[test]
fn a_job_that_filled_a_disk_is_not_retried() {
    let mut world = cluster();
    accept(&mut world, "job j retry 3; place 1.0 on a; end 1.0.1 DISK_FULL");
    assert!(world.state.jobs.get(&JobId(1)).unwrap().is_finished());
}

#[test]
fn a_job_that_is_crowded_out_runs_again_a_limited_number_of_times() {
    for (length, attempts) in [("+1m", 17), ("+1h", 5)] {
        let mut world = cluster();
        accept(&mut world, "level 24; job j");
        for attempt in 1..=attempts {
            let end = format!("end 1.0.{attempt} DISK_FULL blameless no-room");
            accept(
                &mut world,
                &format!("+1h; place 1.0 on a; start 1.0.{attempt}; {length}; {end}"),
            );
        }
        assert!(world.state.jobs.get(&JobId(1)).unwrap().is_finished());
    }
}

#[test]
fn a_task_that_lacks_room_names_the_shortage_and_keeps_what_it_needs() {
    use crate::model::{EndReason::*, TaskId, TaskStatus};
    let ends = ["NODE_LOST no-room", "NODE_LOST no-room needs-memory", "NODE_LOST"];
    for (level, expected) in [
        (27, [(NodeLost, false); 3]),
        (28, [(DiskFull, false), (OutOfMemoryHost, true), (NodeLost, true)]),
    ] {
        let mut world = cluster();
        accept(&mut world, &format!("level {level}; job j"));
        for ((number, end), expected) in (1..).zip(ends).zip(expected) {
            accept(&mut world, &format!("+1h; place 1.0 on a; end 1.0.{number} {end}"));
            let task = world.state.tasks.get(&TaskId { job: JobId(1), index: 0 }).unwrap();
            let TaskStatus::Queued { last: Some(last), .. } = &task.status else { panic!("{end}") };
            assert_eq!((last.reason, task.needed_room.is_some()), expected, "{level}: {end}");
            assert_eq!((task.failures, task.last_run()), (0, 0));
        }
    }
}

#[test]
fn a_removal_separates_the_datasets_of_two_people_even_if_time_goes_back() {
    let mut world = cluster();
    accept(&mut world, "level 23; +100h");
    let mut last = None;
    for _ in 0..3 {
        accept(&mut world, "dataset create ann web k command curl");
        let created_at = world.state.all_datasets().next().map(|it| it.created_at);
        let to = world.now.before(crate::model::Millis::from_hours(1));
        world.apply(crate::state::Command::SetTimeBack { to }).unwrap();
        accept(&mut world, "remove-user ann");
        let at = world.state.counters.removed_users.values().next().map(|it| it.at);
        assert!(last < created_at && created_at <= at, "{last:?} {created_at:?} {at:?}");
        last = at;
    }
}
