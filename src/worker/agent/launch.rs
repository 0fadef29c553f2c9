//! Converts an assignment from the leader into a launch record: the command, environment and limits with which a job starts.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use super::{health::Health, startup::find_cgroups};
use crate::model::{Assignment, Backend, EndReason, Ending, LostAfter, Millis};
use crate::worker::{
    account::{Accounts, Refusal},
    attempt_dir::{DataDir, Launch, outcome_now},
    cgroup::Groups,
    config::Config,
    driver::{Limits, Work, checkpoints::Checkpoints, docker, gang, gpu_env::Visibility, native},
    gpu::{Gpus, guard::Mode},
};

pub struct LaunchBuilder {
    pub docker: docker::Monitor,
    pub groups: Arc<Groups>,
    config: Arc<Config>,
    dir: DataDir,
    accounts: Accounts,
    /// The address that this worker advertises to other workers.
    own_address: Option<IpAddr>,
    /// Maximum time between the stop signal and SIGKILL when a job is stopped because the worker lost contact with the leader.
    /// The limit ensures that the job is gone before the controllers restart it elsewhere.
    max_lost_grace: Millis,
}

impl LaunchBuilder {
    pub async fn new(config: Arc<Config>, dir: DataDir, docker: docker::Monitor) -> Self {
        LaunchBuilder {
            docker,
            groups: find_cgroups(&dir, config.limits).await,
            accounts: Accounts::new(config.name.clone(), config.run_as.clone()),
            config,
            dir,
            own_address: None,
            max_lost_grace: Millis(0),
        }
    }

    /// Stores the worker's address, and sets how long a job may take to stop after the worker loses contact with the leader.
    ///
    /// That limit is half of `lease`, the worker's heartbeat timeout. The controllers' own timeout is twice `lease`, so the job
    /// is stopped before they give up on the worker.
    pub fn begin_session(&mut self, own_address: IpAddr, lease: Millis) {
        self.own_address = Some(own_address);
        self.max_lost_grace = Millis(lease.0 / 2);
    }

    pub fn backends(&self) -> BTreeSet<Backend> {
        let mut backends = BTreeSet::from([Backend::Native, Backend::Distributed]);
        backends.extend(self.docker.current().map(|_| Backend::Docker));
        backends
    }

    /// Builds the command, environment and limits with which an assigned attempt starts. If it cannot start here, returns the
    /// failure to report. For example, it may have been placed before the controllers learned that a GPU or Docker is gone.
    pub async fn build(
        &mut self,
        assignment: &Assignment,
        gpus: &Gpus,
        health: &mut Health,
    ) -> Result<Launch, Ending> {
        let Assignment { attempt, spec, slice, user, .. } = assignment;
        if let Some(gpu) = gpus.removed(&slice.gpus) {
            return Err(outcome_now(EndReason::NodeLost, &format!("{gpu} was removed")));
        }
        let mut work = match self.accounts.of(user.as_ref()).await {
            Ok(account) => Work { account, ..self.work(assignment) },
            Err(Refusal::Never(error)) => return Err(outcome_now(EndReason::StartFailed, &error)),
            Err(Refusal::NotNow(error)) => {
                health.start_failed(*attempt, &error);
                return Err(outcome_now(EndReason::NodeLost, &error));
            }
        };
        if let Some(outcome) = gang::obstacle(assignment, work.gang.as_ref()) {
            return Err(outcome);
        }
        // Restrict the job to its own GPUs where possible, which changes their indices inside the job.
        let snapshot = gpus.now();
        let is_enforced = self.config.vram_guard == Mode::Enforce;
        let minors = snapshot.minors_of(&work.gpus).filter(|_| is_enforced);
        let is_restricted = spec.uses_container()
            || minors.is_some_and(|minors| self.groups.restrict_gpus(*attempt, &minors));
        let visible = if is_restricted { Visibility::OwnGpus } else { Visibility::AllGpus };
        work.gpu_indices = self.config.gpu_ids.indices(&work.gpus, &snapshot, visible);

        let no_docker =
            || outcome_now(EndReason::NodeLost, "Docker is not responding on the worker");
        let launch = match spec.container.as_ref().filter(|_| spec.uses_container()) {
            Some(container) => {
                self.docker.current().ok_or_else(no_docker)?.launch(&work, container)
            }
            None => native::launch(&work),
        };
        Ok(self.groups.confine(Launch { hooks: self.config.hooks.clone(), ..launch }))
    }

    fn work(&self, assignment: &Assignment) -> Work {
        let Assignment { spec, slice, .. } = assignment;
        let dir = self.dir.attempt(assignment.attempt);
        Work {
            attempt: assignment.attempt,
            epoch: slice.epoch,
            worker: self.config.name.to_string(),
            user: assignment.user.as_ref().map(ToString::to_string),
            account: None,
            argv: spec.command.clone(),
            env: spec.env.clone(),
            working_dir: match &spec.files {
                Some(_) => Some(dir.files().to_string_lossy().into_owned()),
                None => spec.working_dir.clone(),
            },
            files: spec.files.as_deref().cloned(),
            gpus: slice.gpus.iter().map(|grant| grant.gpu.to_string()).collect(),
            gpu_indices: None,
            vram: slice.gpus.iter().find_map(|grant| grant.share),
            cpus: slice.cpus,
            memory: slice.memory,
            limits: Limits {
                time: spec.time_limit,
                lost_after: match assignment.lost_after {
                    LostAfter::After(length) => Some(length),
                    LostAfter::Keep => None,
                },
                stop_signal: spec.stop.signal,
                grace: spec.stop.grace,
                lost_grace: spec.stop.grace.min(self.max_lost_grace),
                log: self.config.log_limit,
                stall: spec.distribution.as_ref().and_then(|it| it.stall_after),
            },
            checkpoints: Checkpoints::of(assignment),
            gang: gang::Gang::of(assignment, self.own_address),
        }
    }
}
