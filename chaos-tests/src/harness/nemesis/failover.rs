//! Faults of a worker's machine under fast failover. Each hits a probe job that has a run lease and that can move to the spare
//! worker. The nemeses check what becomes of the job and the worker; the checkers find overlapping attempts.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use drigs_client::api::{Api as _, Consistency, TaskView, WorkerView};
use drigs_core::model::{JobId, TaskState};
use rand::RngExt as _;
use rustix::process::Signal;
use tokio::{task::block_in_place, time::sleep};

use super::{
    injection::Injection,
    network::{self, both_ways},
    probe::{self, Running},
};
use crate::{
    harness::{
        hosts::Host,
        machine::Machine,
        network::{Effect, RuleGuard},
        process::{children, is_running, send},
    },
    history::{HistoryEvent, WITH_CGROUPS, WITHOUT_CGROUPS},
};

/// What happens to the machine. The README describes each fault under the name of its nemesis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    HungDisk,
    ReadOnlyDisk,
    FullDisk,
    Suspend,
    Isolate,
    Sigcont,
    KillRunningShim,
    KillPausedShim,
    KillAgentAndShim,
}

/// Longer than the run lease, which is three quarters of the failover timeout.
const PAST_THE_LEASE: Duration = Duration::from_secs(26);
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(200);
const WORKER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A worker under a fault, and the first attempt of its probe job.
struct Victim<'a, 'b> {
    injection: &'a mut Injection<'b>,
    host: Host,
    machine: &'b Machine,
    job: JobId,
    first: Running,
    /// The process that logs the heartbeats. It is a child of the job's main process.
    witness: u32,
    partition: Option<RuleGuard>,
}

/// Starts a probe job on the injection's worker, injects `fault`, heals it, and waits until the worker has recovered.
pub async fn inject(injection: &mut Injection<'_>, fault: Fault) -> anyhow::Result<()> {
    let mut victim = Victim::prepare(injection).await?;
    let kind = if victim.machine.has_cgroups { WITH_CGROUPS } else { WITHOUT_CGROUPS };
    let target =
        format!("{}, {kind}, under {}", victim.injection.describe(victim.host), victim.job);
    victim.injection.begin(&target);
    let result = match fault {
        Fault::HungDisk => victim.hang_disk().await,
        Fault::ReadOnlyDisk => victim.make_disk_read_only().await,
        Fault::FullDisk => victim.fill_disk().await,
        Fault::Suspend => victim.suspend().await,
        Fault::Isolate => victim.isolate().await,
        Fault::Sigcont => victim.send_sigcont().await,
        Fault::KillRunningShim => victim.kill_running_shim().await,
        Fault::KillPausedShim => victim.kill_paused_shim().await,
        Fault::KillAgentAndShim => victim.kill_agent_and_shim().await,
    };
    let recovered = victim.recover().await;
    result.and(recovered).map_err(|error| error.context(target))
}

impl<'a, 'b> Victim<'a, 'b> {
    async fn prepare(injection: &'a mut Injection<'b>) -> anyhow::Result<Self> {
        let (host, machine) = injection.own_machine()?;
        // An attempt gets a run lease only if another worker could take it.
        wait_for_status(injection, injection.world.cluster.spare(), "READY").await?;
        let view = wait_for_status(injection, host, "READY").await?;
        let tracking = view.confinement.unwrap_or_default().how;
        let uses_cgroups = tracking.starts_with("control groups");
        ensure!(uses_cgroups == machine.has_cgroups, "{} tracks jobs with {tracking}", view.name);
        // Best-fit placement prefers the worker to the larger spare, unless the clients' jobs fill it.
        let deadline = Instant::now() + probe::TIMEOUT;
        let mut tries = 0;
        loop {
            tries += 1;
            let job = probe::submit_movable_probe(injection, host, tries).await?;
            let first = probe::wait_until_running(injection, job, 0).await?;
            if first.worker == host {
                let child = || children(first.main).first().copied();
                let witness = wait_for("the probe's child process", child).await?;
                return Ok(Victim {
                    injection,
                    host,
                    machine,
                    job,
                    first,
                    witness,
                    partition: None,
                });
            }
            probe::cancel_probe(injection, job).await?;
            ensure!(Instant::now() < deadline, "{} is ready, but gets no job", view.name);
            sleep(WORKER_POLL_INTERVAL).await;
        }
    }

    async fn hang_disk(&mut self) -> anyhow::Result<()> {
        block_in_place(|| self.machine.disk.hang())?;
        self.outlast_move().await
    }

    async fn make_disk_read_only(&mut self) -> anyhow::Result<()> {
        block_in_place(|| self.machine.disk.make_read_only())?;
        let result = self.run_on_failed_disk().await;
        self.kill_agent().await?;
        block_in_place(|| self.machine.reboot())?;
        result
    }

    async fn fill_disk(&mut self) -> anyhow::Result<()> {
        let disk = &self.machine.disk;
        let keep_full = async {
            loop {
                block_in_place(|| disk.fill())?;
                sleep(WORKER_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            failed = keep_full => failed,
            result = self.run_on_failed_disk() => result,
        }
    }

    /// Either cuts the worker off, so that the job must move, or checks that the job continues and the worker is unhealthy.
    async fn run_on_failed_disk(&mut self) -> anyhow::Result<()> {
        if self.injection.rng.random_bool(0.5) {
            self.cut_off();
            return self.outlast_move().await;
        }
        sleep(PAST_THE_LEASE).await;
        let executes = is_running(self.witness) && !self.machine.is_paused(self.witness);
        ensure!(executes, "the job does not continue, although its worker is connected");
        let reason = wait_for_status(self.injection, self.host, "UNHEALTHY").await?.reason;
        let reason = reason.context("the worker is unhealthy without a reason")?;
        self.injection.observed(format!("the job continues; the worker says: {reason}"));
        Ok(())
    }

    async fn suspend(&mut self) -> anyhow::Result<()> {
        self.cut_off();
        self.machine.set_suspended(true)?;
        self.wait_for_move().await?;
        if self.injection.rng.random_bool(0.3) {
            // Usually a machine wakes before its network does.
            self.partition = None;
        }
        self.injection.world.journal.record(HistoryEvent::Resumed { fault: self.injection.fault });
        self.machine.set_suspended(false)?;
        self.injection.wait().await;
        Ok(())
    }

    async fn isolate(&mut self) -> anyhow::Result<()> {
        self.machine.move_out_of_job_cgroup(self.witness)?;
        self.disconnect().await?;
        self.outlast_move().await
    }

    /// Sends SIGCONT when the job has paused, and again when it has moved.
    async fn send_sigcont(&mut self) -> anyhow::Result<()> {
        self.disconnect().await?;
        wait_for("the job to pause", || self.machine.is_paused(self.witness).then_some(())).await?;
        self.signal_job(Signal::CONT)?;
        self.wait_for_move().await?;
        self.signal_job(Signal::CONT)?;
        self.injection.wait().await;
        Ok(())
    }

    async fn kill_running_shim(&mut self) -> anyhow::Result<()> {
        send(self.first.shim, Signal::KILL)?;
        self.wait_for_move().await?;
        self.ensure_job_is_gone().await
    }

    async fn kill_paused_shim(&mut self) -> anyhow::Result<()> {
        self.disconnect().await?;
        self.wait_for_move().await?;
        ensure!(self.machine.is_paused(self.witness), "the job has moved, but is not paused");
        send(self.first.shim, Signal::KILL)?;
        self.injection.wait().await;
        self.ensure_job_is_gone().await
    }

    async fn kill_agent_and_shim(&mut self) -> anyhow::Result<()> {
        self.kill_agent().await?;
        send(self.first.shim, Signal::KILL)?;
        self.outlast_move().await?;
        self.ensure_job_is_gone().await
    }

    /// Heals whatever the fault has left. The worker must then end the first attempt, and become ready by itself.
    async fn recover(mut self) -> anyhow::Result<()> {
        self.partition = None;
        block_in_place(|| self.machine.heal())?;
        self.injection.world.cluster.recover(self.host)?;
        self.injection.healed();
        let ready = wait_for_status(self.injection, self.host, "READY").await;
        probe::cancel_probe(self.injection, self.job).await?;
        ready?;
        probe::wait_until_gone(self.witness).await.map(drop)
    }

    /// Ends the worker's contact with the controllers in one of two ways.
    async fn disconnect(&mut self) -> anyhow::Result<()> {
        if self.injection.rng.random_bool(0.5) {
            return self.kill_agent().await;
        }
        self.cut_off();
        Ok(())
    }

    fn cut_off(&mut self) {
        let others = network::all_but(self.injection, &[self.host]);
        let filters = both_ways(&[self.host], &others, None);
        self.partition = Some(network::add_rules(self.injection, &filters, &Effect::Drop));
    }

    async fn kill_agent(&self) -> anyhow::Result<()> {
        let cluster = &self.injection.world.cluster;
        cluster.expect_exit(self.host);
        cluster.kill(self.host).await.map(drop)
    }

    fn signal_job(&self, signal: Signal) -> anyhow::Result<()> {
        [self.first.main, self.witness].into_iter().try_for_each(|pid| send(pid, signal))
    }

    /// Waits until the next attempt runs, which shows that the fault had an effect.
    async fn wait_for_move(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        let is_next = |task: &TaskView| {
            task.attempt > self.first.attempt && task.status == TaskState::Running
        };
        let task = probe::wait_for_task(self.injection, self.job, 0, "restarted", is_next).await?;
        let (worker, seconds) = (task.worker_names.join(", "), began.elapsed().as_secs());
        self.injection
            .observed(format!("attempt {} runs on {worker} after {seconds} s", task.attempt));
        Ok(())
    }

    /// Keeps the fault until the next attempt has run for a while, so that an overlap shows.
    async fn outlast_move(&self) -> anyhow::Result<()> {
        self.wait_for_move().await?;
        self.injection.wait().await;
        Ok(())
    }

    async fn ensure_job_is_gone(&self) -> anyhow::Result<()> {
        let is_gone = || (!is_running(self.first.main) && !is_running(self.witness)).then_some(());
        wait_for("the job to end with its shim", is_gone).await
    }
}

async fn wait_for<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + probe::TIMEOUT;
    loop {
        if let Some(found) = check() {
            return Ok(found);
        }
        ensure!(Instant::now() < deadline, "waited {:?} for {what}", probe::TIMEOUT);
        sleep(PROCESS_POLL_INTERVAL).await;
    }
}

async fn wait_for_status(
    injection: &Injection<'_>,
    host: Host,
    status: &str,
) -> anyhow::Result<WorkerView> {
    let name = injection.describe(host);
    let deadline = Instant::now() + probe::TIMEOUT;
    loop {
        let all = injection.world.api.workers(Consistency::Linearizable).await;
        let is_it = |view: &WorkerView| format!("worker {}", view.name) == name;
        match all.map(|all| all.into_iter().find(is_it)) {
            // A worker reports its confinement with the first heartbeat after it registers.
            Ok(Some(view))
                if view.status == status && (status != "READY" || view.confinement.is_some()) =>
            {
                return Ok(view);
            }
            last if Instant::now() > deadline => {
                bail!("{name} was not {status} within {:?}: {last:?}", probe::TIMEOUT)
            }
            Ok(_) | Err(_) => sleep(WORKER_POLL_INTERVAL).await,
        }
    }
}
