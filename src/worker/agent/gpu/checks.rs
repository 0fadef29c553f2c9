//! Decides when each GPU gets a [`Probe`], and keeps the answers.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use crate::system::gpu::cuda::library::Error;
use crate::system::gpu::cuda::probe::{Answer, Depth, Probe, Verdict, concerns_all_gpus, judge};
use crate::system::gpu::snapshot::{GpuSnapshot, Modes};
use drigs_core::model::{Gpu, GpuUuid, Problem, ProblemKind};

#[derive(Debug, Default)]
pub struct Checks {
    pub probe: Probe,
    gpus: BTreeMap<GpuUuid, Check>,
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

const REPEAT_UNUSABLE: Duration = Duration::from_secs(10);
/// It is long, because jobs wait for a probe.
const REPEAT_UNKNOWN: Duration = Duration::from_secs(600);

impl Checks {
    /// Collects the answers, and starts the probes that are due. `gpus` are those to check, each with whether it is in use.
    pub fn update(
        &mut self,
        gpus: &[(&Gpu, bool)],
        snapshot: &GpuSnapshot,
        on_answer: &Arc<Notify>,
    ) {
        self.gpus.retain(|uuid, _| gpus.iter().any(|(it, _)| it.uuid == *uuid));
        for (gpu, is_in_use) in gpus {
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
            let depth = match is_in_use {
                _ if check.running.is_some() || check.has_started_fully => continue,
                true if check.has_started => continue,
                true => Depth::Versions,
                // As in a job's environment.
                false if snapshot.order_is_certain => Depth::Context(gpu.index.to_string()),
                false => Depth::Context(gpu.uuid.to_string()),
            };
            check.start(self.probe.clone(), depth, on_answer.clone());
        }
    }

    /// Makes a probe due, unless the last one got no answer from the driver. Each failed job would then wait for the timeout.
    pub fn request(&mut self, gpu: &GpuUuid) {
        let check = self.gpus.get_mut(gpu);
        check
            .filter(|it| !matches!(it.answer, Some(Err(Error::Other(_)))))
            .into_iter()
            .for_each(Check::request);
    }

    pub fn is_pending(&self, gpu: &GpuUuid) -> bool {
        self.gpus.get(gpu).is_some_and(|it| it.running.is_some() || !it.has_started)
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

    fn start(&mut self, probe: Probe, depth: Depth, on_answer: Arc<Notify>) {
        let ((sender, answer), is_full) = (oneshot::channel(), depth != Depth::Versions);
        let task = drigs_client::spawn(async move {
            let _ = sender.send(probe.run(&depth).await);
            on_answer.notify_one();
        });
        (self.has_started, self.has_started_fully) = (true, is_full);
        self.running = Some(Running { answer, is_full, _task: AbortOnDropHandle::new(task) });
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
