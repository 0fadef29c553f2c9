//! Shims that supervise several short tasks of an array, one after the other.

use std::collections::BTreeMap;

use drigs_core::model::{AttemptId, EndReason, JobId, TaskId};
use drigs_worker::{
    agent::supervisor::Event,
    data::{
        attempt_dir::{Ended, Exit, Launch},
        output,
    },
    system::process::Process,
};
use tempfile::TempDir;

use super::{Agent, intent, launch, shell, wait_until};

/// Upper limit of tasks that run until a shim is reused. On a busy machine, most tasks take too long for that.
const MAX_TASKS: u32 = 2000;

fn task(job: u64, index: u32) -> AttemptId {
    AttemptId { task: TaskId { job: JobId(job), index }, number: 1 }
}

async fn ended(agent: &mut Agent, id: AttemptId) -> Exit {
    loop {
        if let Event::Ended { attempt, exit } = agent.next().await
            && attempt == id
        {
            return exit;
        }
    }
}

fn shim_of(agent: &Agent, id: AttemptId) -> Process {
    let (claim, _) = agent.supervisor.dir().attempt(id).claimed().unwrap().unwrap();
    claim.shim.unwrap()
}

/// Runs tasks of job 1 until one gets the shim of an earlier one, and checks the result of each. Returns the shims' latest tasks.
async fn run_until_reuse(agent: &mut Agent) -> BTreeMap<Process, AttemptId> {
    let mut shims = BTreeMap::new();
    for index in 1..=MAX_TASKS {
        let attempt = task(1, index);
        agent.start(Launch { attempt, ..launch(1, &["echo", &index.to_string()]) }).await;
        let exit = ended(agent, attempt).await;
        assert_eq!((exit.ended, exit.stopped), (Ended::Exit(0), None));
        let printed = output::read(&agent.supervisor.dir().attempt(attempt), 0, 100).unwrap();
        assert_eq!(printed.bytes, format!("{index}\n").into_bytes());
        if shims.insert(shim_of(agent, attempt), attempt).is_some() {
            return shims;
        }
    }
    panic!("no shim was reused for {MAX_TASKS} tasks");
}

#[tokio::test]
async fn a_shim_is_reused_only_within_its_job_and_exits_when_idle() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let shims = run_until_reuse(&mut agent).await;
    let other = task(2, 1);
    agent.start(Launch { attempt: other, ..shell(2, "exit 3") }).await;
    assert_eq!(ended(&mut agent, other).await.ended, Ended::Exit(3));
    assert!(!shims.contains_key(&shim_of(&agent, other)));
    wait_until("the idle shims have exited", || !shims.keys().any(|shim| shim.is_alive()));
}

#[tokio::test]
async fn a_stop_of_a_finished_task_does_not_reach_the_next_task_of_its_shim() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let shims = run_until_reuse(&mut agent).await;
    let long = task(1, MAX_TASKS + 1);
    agent.start(Launch { attempt: long, ..launch(1, &["sleep", "1000"]) }).await;
    let Event::Started { attempt, shim, .. } = agent.next().await else {
        panic!("the long task must report its start")
    };
    assert_eq!(attempt, long);
    for finished in shims.into_values() {
        agent.supervisor.stop(finished, intent(0)).await.unwrap();
    }
    agent.supervisor.stop(long, intent(3_600_000)).await.unwrap();
    let exit = ended(&mut agent, long).await;
    assert_eq!((exit.to_ending().reason, exit.ended), (EndReason::User, Ended::Signal(15)));
    wait_until("the shim has exited", || !shim.is_alive());
}
