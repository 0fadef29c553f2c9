//! Tests of shared variables, consumed input and the contents of datasets.

use super::remote::accept;
use crate::level::SHELL_LEVEL;
use crate::model::submit_context::SEALED_VARIABLES;
use crate::model::{DatasetChange, DatasetId, JobId};
use crate::state::Command;
use crate::state::testing::{World, parse_command};

fn cluster(level: u32) -> World {
    let mut world = World::default();
    accept(&mut world, &format!("level {level}; worker a capable"));
    world
}

/// Submits a job with these encrypted variables, and returns what the newest job has stored.
fn submit(world: &mut World, options: &str, sealed: &str) -> String {
    let Command::SubmitJob(mut job) = parse_command(&format!("job j {options}"), &world.state)
    else {
        panic!("not a submission")
    };
    job.spec.env.insert(SEALED_VARIABLES.to_owned(), sealed.to_owned());
    world.apply(Command::SubmitJob(job)).unwrap();
    world.state.jobs.values().last().unwrap().spec.env[SEALED_VARIABLES].clone()
}

#[test]
fn a_users_jobs_store_equal_variables_once() {
    let mut world = cluster(SHELL_LEVEL);
    assert_eq!(submit(&mut world, "user ann", "k:a:first"), "k:a:first");
    assert_eq!(submit(&mut world, "user ann", "k:b:other"), "k:b:other");
    assert_eq!(submit(&mut world, "user bob", "k:a:bobs"), "k:a:bobs");
    for _ in 0..300 {
        assert_eq!(submit(&mut world, "user ann", "k:a:again"), "k:a:@1");
    }
}

#[test]
fn a_repeated_submission_may_have_another_ciphertext() {
    let mut world = cluster(SHELL_LEVEL);
    submit(&mut world, "key once", "k:a:first");
    assert_eq!(submit(&mut world, "key once", "k:b:second"), "k:a:first");
}

#[test]
fn a_task_that_has_consumed_input_is_not_retried() {
    for (level, has_consumed, is_finished) in
        [(SHELL_LEVEL, true, true), (SHELL_LEVEL, false, false), (SHELL_LEVEL - 1, true, false)]
    {
        let mut world = cluster(level);
        accept(&mut world, "job j retry 3; place 1.0 on a");
        let mut end = parse_command("end 1.0.1 exit 1", &world.state);
        let Command::EndPart { ending, .. } = &mut end else { panic!("not an end") };
        ending.is_final = has_consumed;
        world.apply(end).unwrap();
        assert_eq!(world.state.jobs.get(&JobId(1)).unwrap().is_finished(), is_finished);
    }
}

#[test]
fn the_first_contents_of_a_dataset_stay() {
    let mut world = cluster(SHELL_LEVEL);
    accept(&mut world, "dataset create ann d key path /d");
    let id = DatasetId { owner: "ann".into(), name: "d".into(), version: 1 };
    for contents in ["first", "second"] {
        let change = DatasetChange::RecordContents { id: id.clone(), contents: contents.into() };
        world.apply(Command::ChangeDatasets(change)).unwrap();
        assert_eq!(world.state.datasets.get(&id).unwrap().contents, "first");
    }
}
