//! The rules of trials and probation, in paused time and without processes.

use tempfile::TempDir;
use tokio::time::advance;

use super::*;
use crate::{
    agent::crashes::CRASH_PERIOD,
    service::{
        Found::{self, Failed, Restarting, Running, Stopped},
        Service::{Controller, Worker},
    },
};

const SECOND: Duration = Duration::from_secs(1);

/// A machine that runs the program `old`, and has just started its daemons.
struct Machine {
    upgrade: Upgrade,
    daemons: Daemons,
    state: State,
    fault: Option<&'static str>,
    _dir: TempDir,
}

impl Machine {
    fn new() -> Machine {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout { root: dir.path().to_owned() };
        std::fs::create_dir_all(layout.agent_program().parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(layout.program("old"), layout.agent_program()).unwrap();
        let mut daemons = Daemons::new(&layout, true).unwrap();
        daemons.record(Controller, Stopped);
        daemons.record(Worker, Stopped);
        let state =
            State { program: "old".into(), controller_program: "old".into(), ..State::default() };
        Machine { upgrade: Upgrade::new(layout), daemons, state, fault: None, _dir: dir }
    }

    /// Orders the program `new`, whose download and check end in `fetched`.
    async fn order(&mut self, controller_only: bool, fetched: anyhow::Result<()>) -> Option<State> {
        let order = UpgradeOrder {
            id: 7,
            machine: uuid::Uuid::nil(),
            program: "new".into(),
            controller_only,
        };
        let task = AbortOnDropHandle::new(tokio::spawn(async { fetched }));
        self.upgrade.current = Some((order, Phase::Fetching(task)));
        self.round(Running, Running).await
    }

    /// Advances the clock by one second, and returns the state to store if the upgrade then ends.
    async fn round(&mut self, controller: Found, worker: Found) -> Option<State> {
        tokio::time::sleep(SECOND).await;
        self.daemons.record(Controller, controller);
        self.daemons.record(Worker, worker);
        self.upgrade.poll(&self.state, &self.daemons, self.fault, controller == Running).await
    }

    /// Restarts the daemons, and returns the seconds until the trial ends, and its outcome.
    async fn trial(&mut self, controller: Found, worker: Found) -> (u64, String) {
        let began = Instant::now();
        self.daemons.record(Controller, Stopped);
        self.daemons.record(Worker, Stopped);
        while began.elapsed() < 2 * TIMEOUT {
            if let Some(state) = self.round(controller, worker).await {
                return (began.elapsed().as_secs(), outcome(state));
            }
        }
        panic!("the trial does not end")
    }

    async fn passes(&self) -> bool {
        self.upgrade.pass(&self.state, &self.daemons).await.is_some()
    }
}

fn outcome(state: State) -> String {
    let error = state.upgrade.unwrap().error.unwrap_or_else(|| String::from("done"));
    format!("controller {}, worker {}: {error}", state.controller_program, state.program)
}

#[tokio::test(start_paused = true)]
async fn a_trial_keeps_the_new_program_only_if_both_daemons_work() {
    let restarts = "controller old, worker old: rolled back, because with the new program a daemon keeps restarting";
    let fault =
        "controller old, worker old: rolled back, because with the new program it is cut off";
    for (controller, worker, reported, seconds, expected) in [
        (Running, Running, None, 5, "controller new, worker new: done"),
        (Failed, Running, None, 3, restarts),
        (Running, Restarting, None, 3, restarts),
        (Running, Stopped, None, 121, restarts),
        (Running, Running, Some("it is cut off"), 121, fault),
    ] {
        let mut machine = Machine::new();
        assert!(machine.order(false, Ok(())).await.is_none());
        machine.fault = reported;
        assert_eq!(machine.trial(controller, worker).await, (seconds, expected.to_owned()));
        assert!(machine.upgrade.tried_state(&machine.state) == machine.state);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_controller_is_blamed_for_the_worker_only_if_that_worked_before() {
    for (fault, expected) in
        [(Some("the worker exits"), "controller new, worker old: done"), (None, "controller old, ")]
    {
        let mut machine = Machine::new();
        machine.fault = fault;
        assert!(machine.order(true, Ok(())).await.is_none());
        let (_, outcome) = machine.trial(Running, Failed).await;
        assert!(outcome.starts_with(expected), "{outcome}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_program_that_fails_its_check_is_never_tried() {
    let state = Machine::new().order(false, Err(anyhow::anyhow!("it hangs"))).await.unwrap();
    assert_eq!(outcome(state), "controller old, worker old: it hangs; nothing was restarted");
}

#[tokio::test(start_paused = true)]
async fn probation_begins_again_with_each_restart() {
    for found in [Stopped, Failed, Restarting] {
        let mut machine = Machine::new();
        advance(PROBATION - SECOND).await;
        assert!(!machine.passes().await);
        machine.daemons.record(Worker, found);
        advance(PROBATION - SECOND).await;
        assert!(!machine.passes().await);
        advance(SECOND).await;
        assert!(machine.passes().await);
    }
}

#[tokio::test(start_paused = true)]
async fn probation_does_not_end_during_an_upgrade() {
    let mut machine = Machine::new();
    advance(PROBATION).await;
    machine.state.controller_program = String::from("new");
    assert!(!machine.passes().await, "only the controller has the program");
    machine.state.program = String::from("new");
    assert!(!machine.passes().await, "the agent still runs the old program");
    let mut machine = Machine::new();
    advance(PROBATION).await;
    machine.order(false, Ok(())).await;
    assert!(!machine.passes().await, "a trial is in progress");
}

#[tokio::test(start_paused = true)]
async fn only_two_crashes_within_an_hour_make_a_daemon_crashing() {
    for (first, pause, is_crashing) in [
        (Failed, CRASH_PERIOD - SECOND, true),
        (Failed, CRASH_PERIOD, false),
        (Stopped, SECOND, false),
        // This is the exit that the next check reports.
        (Restarting, SECOND, false),
    ] {
        let mut daemons = Machine::new().daemons;
        daemons.record(Worker, first);
        advance(pause).await;
        daemons.record(Worker, Failed);
        let crashing: Vec<Service> = daemons.crashing().map(|(service, _)| service).collect();
        assert_eq!(crashing, Vec::from_iter(is_crashing.then_some(Worker)), "after {pause:?}");
    }
}
