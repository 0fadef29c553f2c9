//! Decides when each GPU gets a [`Probe`], and keeps the answers. The driver creates one context at a time, and its other calls wait
//! meanwhile, so the probes take turns.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

#[cfg(test)]
use super::simulation::Machine;
use crate::system::gpu::cuda::library::Error;
use crate::system::gpu::cuda::probe::{Answer, Depth, Probe, Verdict, concerns_all_gpus, judge};
use crate::system::gpu::snapshot::{GpuSnapshot, Modes};
use drigs_core::model::{Gpu, GpuUuid, Problem, ProblemKind};

#[derive(Debug, Default)]
pub struct Checks {
    pub probe: Probe,
    #[cfg(test)]
    pub simulated: Option<Machine>,
    gpus: BTreeMap<GpuUuid, Check>,
}

/// A GPU that is to be checked.
pub struct Subject<'a> {
    pub gpu: &'a Gpu,
    pub is_in_use: bool,
    /// Whether no probe may start, because the driver has yet to say whether the GPU is in use.
    pub is_delayed: bool,
    pub is_assigned: bool,
}

#[derive(Debug, Default)]
struct Check {
    is_in_use: bool,
    /// A change of these three makes a probe due.
    index: u32,
    driver_files: u64,
    modes: Modes,
    /// Whether the probe that is due has started: at any depth, and with a context.
    has_started: bool,
    has_started_fully: bool,
    /// Whether a failed job waits for the probe that is due.
    is_requested: bool,
    started_at: Option<Instant>,
    running: Option<Running>,
    answer: Option<Answer>,
    repeat_at: Option<Instant>,
}

#[derive(Debug)]
struct Running {
    answer: oneshot::Receiver<Answer>,
    is_full: bool,
    _task: AbortOnDropHandle<()>,
}

/// After this time, a probe no longer holds up those of other GPUs.
const MAX_TURN: Duration = Duration::from_secs(10);
const REPEAT_UNUSABLE: Duration = Duration::from_secs(10);
/// It is long, because jobs wait for a probe.
const REPEAT_UNKNOWN: Duration = Duration::from_secs(600);

impl Checks {
    /// Collects the answers, and starts a probe that is due.
    pub fn update(&mut self, gpus: &[Subject], snapshot: &GpuSnapshot, on_answer: &Arc<Notify>) {
        self.gpus.retain(|uuid, _| gpus.iter().any(|it| it.gpu.uuid == *uuid));
        for Subject { gpu, is_in_use, .. } in gpus {
            let check = self.gpus.entry(gpu.uuid.clone()).or_default();
            check.is_in_use = *is_in_use;
            let before = check.verdict();
            let modes = snapshot.modes.get(&gpu.uuid).copied().unwrap_or_default();
            let current = (gpu.index, snapshot.driver_files, modes);
            if (check.index, check.driver_files, check.modes) != current
                || check.repeat_at.is_some_and(|at| at <= Instant::now())
            {
                (check.index, check.driver_files, check.modes) = current;
                check.request();
            }
            self.probe.had_library |= check.collect();
            match check.verdict() {
                same if same == before => {}
                Verdict::Usable => info!(gpu = %gpu.uuid, "CUDA starts again"),
                Verdict::Unknown(cause) => {
                    warn!(gpu = %gpu.uuid, cause, "cannot tell whether CUDA starts")
                }
                Verdict::Unusable { cause, .. } => {
                    warn!(gpu = %gpu.uuid, cause, "GPU is quarantined")
                }
            }
        }
        let has_turn = |it: &Check| {
            it.running.is_some() && it.started_at.is_some_and(|at| at.elapsed() < MAX_TURN)
        };
        if !self.gpus.values().any(has_turn) {
            self.start_next(gpus, snapshot, on_answer.clone());
        }
    }

    /// Prefers the probes for which a job or a quarantined GPU waits, and among them the GPU whose last turn is longest ago.
    fn start_next(&mut self, gpus: &[Subject], snapshot: &GpuSnapshot, on_answer: Arc<Notify>) {
        let all = gpus.iter().filter(|it| !it.is_delayed).map(|it| (it, &self.gpus[&it.gpu.uuid]));
        let due = all.filter(|(_, check)| check.running.is_none() && check.is_due());
        let next = due.min_by_key(|(subject, check)| {
            let is_awaited =
                subject.is_assigned || check.is_requested || check.verdict() != Verdict::Usable;
            (!is_awaited, check.started_at)
        });
        let Some((Subject { gpu, is_in_use, .. }, _)) = next else { return };
        let depth = match is_in_use {
            true => Depth::Versions,
            // As in a job's environment.
            false if snapshot.order_is_certain => Depth::Context(gpu.index.to_string()),
            false => Depth::Context(gpu.uuid.to_string()),
        };
        let (run, (sender, answer)) = (self.run(depth), oneshot::channel());
        let task = drigs_client::spawn(async move {
            let _ = sender.send(run.await);
            on_answer.notify_one();
        });
        let check = self.gpus.get_mut(&gpu.uuid).expect("it was just found");
        let is_full = !is_in_use;
        (check.has_started, check.has_started_fully) = (true, is_full);
        (check.is_requested, check.started_at) = (false, Some(Instant::now()));
        check.running = Some(Running { answer, is_full, _task: AbortOnDropHandle::new(task) });
    }

    fn run(&self, depth: Depth) -> BoxFuture<'static, Answer> {
        #[cfg(test)]
        if let Some(machine) = self.simulated.clone() {
            return Box::pin(machine.probe(depth));
        }
        let probe = self.probe.clone();
        Box::pin(async move { probe.run(&depth).await })
    }

    /// Makes a probe due, unless the last one got no answer from the driver. Each failed job would then wait for the timeout.
    pub fn request(&mut self, gpu: &GpuUuid) {
        let check = self.gpus.get_mut(gpu);
        if let Some(check) = check.filter(|it| !matches!(it.answer, Some(Err(Error::Other(_))))) {
            check.request();
            check.is_requested = true;
        }
    }

    pub fn is_pending(&self, gpu: &GpuUuid) -> bool {
        self.gpus.get(gpu).is_some_and(|it| it.running.is_some() || it.is_due())
    }

    /// Returns why a GPU is unusable, with the remedy. A GPU in use gets no probe, so it shares the others' errors of the whole machine.
    pub fn fault(&self, gpu: &GpuUuid) -> Option<String> {
        let own = self.gpus.get(gpu)?;
        let others = self.gpus.values().filter(|it| {
            own.is_in_use && !it.is_in_use && it.answer.as_ref().is_some_and(concerns_all_gpus)
        });
        [own].into_iter().chain(others).find_map(|check| match check.verdict() {
            Verdict::Unusable { cause, remedy } => Some(format!("{cause}; {remedy}")),
            Verdict::Usable | Verdict::Unknown(_) => None,
        })
    }

    /// Reports the first answer that proves nothing.
    pub fn problem(&self) -> Option<Problem> {
        self.gpus.values().find_map(|check| {
            let Verdict::Unknown(cause) = check.verdict() else { return None };
            Some(Problem::new(
                ProblemKind::Gpu,
                format!("CUDA may not start on gpu-{}, which stays in service: {cause}", check.index),
                "run `drigs doctor --self-test` on that machine; if jobs work, `drigs settings set --cuda-check false` ends this warning",
            ))
        })
    }
}

impl Check {
    fn verdict(&self) -> Verdict {
        judge(self.answer.as_ref().unwrap_or(&Ok(())), self.modes)
    }

    fn request(&mut self) {
        (self.has_started, self.has_started_fully, self.repeat_at) = (false, false, None);
    }

    fn is_due(&self) -> bool {
        if self.is_in_use { !self.has_started } else { !self.has_started_fully }
    }

    /// Takes the answer of a finished probe. Returns whether that probe has loaded CUDA's library.
    fn collect(&mut self) -> bool {
        let Some(running) = &mut self.running else { return false };
        let Ok(answer) = running.answer.try_recv() else { return false };
        let is_full = running.is_full;
        let has_loaded = is_full && matches!(answer, Ok(()) | Err(Error::Code { .. }));
        // Every probe looks for the library.
        let is_back = answer.is_ok() && matches!(self.answer, Some(Err(Error::Removed(_))));
        // Neither matching versions nor an unclear answer show that an earlier fault is gone.
        let is_news = match judge(&answer, self.modes) {
            Verdict::Unknown(_) => !matches!(self.verdict(), Verdict::Unusable { .. }),
            Verdict::Usable | Verdict::Unusable { .. } => is_full || answer.is_err(),
        };
        if is_news || is_back {
            self.answer = Some(answer);
        }
        self.running = None;
        self.repeat_at = match self.verdict() {
            Verdict::Usable => None,
            Verdict::Unknown(_) => Some(Instant::now() + REPEAT_UNKNOWN),
            Verdict::Unusable { .. } => Some(Instant::now() + REPEAT_UNUSABLE),
        };
        has_loaded
    }
}
