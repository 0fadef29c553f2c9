//! Turns an admitted assignment into a launch, and tracks whether this worker can start jobs.

use std::{io, sync::Arc};

use crate::agent::attempts::lifecycle::Step;
use crate::agent::config::Config;
use crate::agent::gpu::Gpus;
use crate::agent::health::Health;
use crate::agent::launch::LaunchBuilder;
use crate::agent::pressure::Pressure;
use crate::agent::staging::{Draft, Failure, Staged};
use crate::agent::supervisor::Supervisor;
use crate::data::attempt_dir::{DataDir, Ended, Exit, Launch, outcome_now};
use crate::system::account::Account;
use drigs_client::spawn_blocking;
use drigs_core::model::{Assignment, AttemptId, EndReason, Ending};

pub struct Starter {
    pub builder: LaunchBuilder,
    config: Arc<Config>,
    dir: DataDir,
    boot_id: String,
    health: Health,
}

impl Starter {
    pub fn new(config: Arc<Config>, dir: DataDir, boot_id: String, builder: LaunchBuilder) -> Self {
        Starter { builder, config, dir, boot_id, health: Health::default() }
    }

    /// Returns the failure that keeps this worker from starting jobs, if there is one.
    pub fn problem(&self) -> Option<&str> {
        self.health.problem()
    }

    /// Returns the account under which an attempt runs, after checking that its home has space.
    pub async fn account(
        &mut self,
        assignment: &Assignment,
        pressure: &mut Pressure,
    ) -> Result<Option<Account>, Ending> {
        let account = self.builder.account(assignment, &mut self.health).await?;
        if pressure.has_low_home() {
            pressure.check_home(&assignment.spec, account.clone()).await?;
        }
        Ok(account)
    }

    /// Returns the settings with which to start an attempt. `staged` is its download, if it has one.
    pub async fn build(
        &mut self,
        assignment: &Assignment,
        staged: Option<&Staged>,
        pressure: &mut Pressure,
        gpus: &Gpus,
    ) -> Result<Launch, Ending> {
        // A download has already checked the home.
        if staged.is_none() && pressure.has_low_home() {
            self.account(assignment, pressure).await?;
        }
        self.builder.build(assignment, staged, gpus, &mut self.health).await
    }

    /// Makes the download in `draft` the directory of the attempt.
    pub async fn create_dir(
        &self,
        attempt: AttemptId,
        launch: Launch,
        draft: Arc<Draft>,
    ) -> Result<(), Failure> {
        let (dir, boot_id) = (self.dir.attempt(attempt), self.boot_id.clone());
        let created = spawn_blocking(move || {
            dir.create_from(draft.path(), launch, &boot_id).and_then(|()| draft.take_over())
        })
        .await;
        created.map_err(io::Error::from).flatten().map_err(|error| {
            Failure::Worker(format!("cannot write to {}: {error}", self.dir.attempts().display()))
        })
    }

    /// Returns the outcome of an attempt that could not start. Marks the worker unhealthy if it is at fault.
    pub fn on_failure(&mut self, attempt: AttemptId, failure: Failure) -> Ending {
        match failure {
            Failure::Job(message) => outcome_now(EndReason::StartFailed, &message),
            Failure::Cluster(message) => outcome_now(EndReason::NodeLost, &message),
            Failure::NoRoom(cause) => {
                let name = &self.config.name;
                let message = format!(
                    "{cause}; worker {name} cannot make room for all of the job's data, so free space there, for example with `drigs storage delete JOB`"
                );
                Ending { lacks_room: true, ..outcome_now(EndReason::NodeLost, &message) }
            }
            Failure::Worker(message) => {
                self.health.start_failed(attempt, &message);
                outcome_now(EndReason::NodeLost, &message)
            }
        }
    }

    /// Marks the worker healthy, because a job has started.
    pub fn on_start(&mut self) {
        self.health = Health::default();
    }

    /// Updates the worker's health from the exit of an attempt that had reached `step`.
    pub fn on_exit(&mut self, attempt: AttemptId, exit: &Exit, step: Option<Step>) {
        // A short attempt reports no start, so its end is the proof that this worker can start jobs.
        if matches!(exit.ended, Ended::Exit(_)) && step == Some(Step::Starting) {
            self.on_start();
        }
        if let Ended::WorkerFailed { message } = &exit.ended {
            self.health.start_failed(attempt, message);
            self.builder.docker.recheck();
        }
    }

    pub fn is_probe_due(&self) -> bool {
        self.health.is_probe_due()
    }

    /// Probes the disk, so that no job has to fail to show that it is still full. Returns whether the worker is healthy again.
    pub async fn probe(&mut self, supervisor: &Supervisor) -> bool {
        match supervisor.probe().await {
            Ok(()) => {
                // The failure may have been caused by deleted cgroups.
                self.builder.repair_cgroups().await;
                self.health.probe_succeeded();
            }
            Err(reason) => self.health.back_off(reason),
        }
        self.problem().is_none()
    }
}
