//! Measures the CPU, memory and GPU usage of the worker's attempts. A background task samples their processes, and the worker
//! daemon adds each GPU reading. When an attempt exits, its final resource usage completes the totals.

mod launchers;
mod recording;
mod standalone;

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use self::recording::{FIRST_STEP, Recording};
use super::gpu::guard::Tenant;
use crate::data::attempt_dir::{DataDir, Exit, Found, FoundState, Launch};
use crate::system::clock::{BootTime, thread_cpu_time};
use crate::system::docker::Contained;
use crate::system::gpu::GpuSnapshot;
use crate::system::process::{Process, Stat};
use crate::system::usage::{self};
use drigs_client::spawn_blocking;
use drigs_core::model::{Assignment, AttemptId, Bytes, Collect as _, Metrics, Millis};

/// Records the resource usage of each attempt on this worker, until the attempt's result is reported.
pub struct Recorder {
    entries: Entries,
    _sampler: AbortOnDropHandle<()>,
}

#[derive(Clone, Default)]
struct Entries(Arc<Mutex<BTreeMap<AttemptId, Entry>>>);

struct Entry {
    recording: Recording,
    container: Option<Contained>,
    /// The root of the job's process tree: its shim, or the first process of its container.
    root: Option<Process>,
    is_running: bool,
    /// When this attempt's metrics were last sent to the leader, and how many samples they had then.
    reported: Option<(BootTime, usize)>,
    saved_at: BootTime,
    /// Set until it has found a wrong launcher.
    launcher_check: Option<launchers::Check>,
    warning: Option<String>,
    has_other_nodes: bool,
    /// See [`standalone`].
    is_launcher_hung: bool,
}

/// Maximum interval at which a running attempt's metrics are sent to the leader and saved to disk.
const UPDATE_INTERVAL: Millis = Millis::from_secs(15);
/// Limits the sampling of jobs' resource usage to 2% of one CPU: after each round, the sampler sleeps for at least the round's CPU
/// time multiplied by this factor.
const PAUSE_FACTOR: u32 = 50;
/// Name of the file in an attempt's directory that holds its metrics so far, so that they survive a worker restart.
const FILE: &str = "metrics.json";

impl Recorder {
    /// Starts sampling resource usage, and loads the saved metrics of the attempts that were `found` on disk at startup.
    pub fn start(dir: &DataDir, found: &[Found]) -> Recorder {
        let entries = Entries::default();
        let sampler = AbortOnDropHandle::new(drigs_client::spawn(entries.clone().run(dir.clone())));
        let recorder = Recorder { entries, _sampler: sampler };
        for Found { attempt, launch, state } in found {
            let Some(launch) = launch else { continue };
            let saved = dir.attempt(*attempt).read_record(FILE);
            let recording = saved.unwrap_or_else(|| {
                let prepared = dir.attempt(*attempt).prepared();
                Recording::new(prepared.map_or_else(|_| BootTime::now(), |it| it.prepared_at))
            });
            recorder.entries.0.lock().insert(*attempt, Entry::new(launch, recording));
            match state {
                FoundState::Running { shim, .. } => recorder.on_start(*attempt, *shim),
                FoundState::Ended(exit) => recorder.on_exit(*attempt, exit),
                FoundState::NeverStarted | FoundState::SupervisorLost { .. } => {}
            }
        }
        recorder
    }

    /// Starts recording metrics for an attempt that is about to be launched.
    pub fn insert(&self, launch: &Launch) {
        let entry = Entry::new(launch, Recording::new(BootTime::now()));
        self.entries.0.lock().insert(launch.attempt, entry);
    }

    /// Makes the samples of an inserted attempt also look for a launcher that trains more than once.
    pub fn check_launchers(&self, assignment: &Assignment) {
        let check = launchers::Check::of(assignment);
        self.entries.update(assignment.attempt, |entry| {
            (entry.launcher_check, entry.has_other_nodes) = (check, assignment.nodes > 1);
        });
    }

    /// Returns the attempts whose launcher can no longer start, with the cause and the remedy.
    pub fn take_hung_launchers(&self) -> Vec<(AttemptId, String)> {
        let mut entries = self.entries.0.lock();
        let hung = entries
            .iter_mut()
            .filter_map(|(id, it)| std::mem::take(&mut it.is_launcher_hung).then_some(*id));
        hung.map(|id| (id, standalone::MESSAGE.to_owned())).collect()
    }

    /// Returns each warning about a launcher once.
    pub fn take_warnings(&self) -> Vec<(AttemptId, String)> {
        let mut entries = self.entries.0.lock();
        entries.iter_mut().filter_map(|(id, entry)| Some((*id, entry.warning.take()?))).collect()
    }

    pub fn on_start(&self, attempt: AttemptId, shim: Process) {
        self.entries.update(attempt, |entry| {
            entry.is_running = true;
            entry.root = entry.container.is_none().then_some(shim);
        });
    }

    pub fn on_exit(&self, attempt: AttemptId, exit: &Exit) {
        self.entries.update(attempt, |entry| {
            entry.is_running = false;
            // For a container, the exit record describes only the Docker client.
            if entry.container.is_none() && exit.max_rss_bytes > 0 {
                entry.recording.raise_totals(exit.cpu_time, Bytes(exit.max_rss_bytes));
            }
        });
    }

    /// Adds the latest GPU memory and utilization readings to the metrics of the running attempts, which `tenants` lists.
    pub fn on_gpu_poll(&self, tenants: &[Tenant], snapshot: &GpuSnapshot) {
        let now = BootTime::now();
        for tenant in tenants.iter().filter(|it| it.shim.is_some() && !it.gpus.is_empty()) {
            let percents = snapshot.utilization_of(&tenant.gpus);
            let mean = percents.map(|all| all.iter().sum::<u32>() / all.len() as u32);
            let vram = tenant.peak_vram(&snapshot.readings);
            self.entries.update(tenant.attempt, |entry| entry.recording.add_gpus(now, vram, mean));
        }
    }

    /// Makes the worker's next heartbeat carry the metrics of all running attempts, because a new leader has none.
    pub fn begin_session(&self) {
        self.entries.0.lock().values_mut().for_each(|entry| entry.reported = None);
    }

    /// Returns the metrics that are due to be sent to the leader: those of attempts with a new sample or no recent update.
    pub fn take_updates(&self) -> BTreeMap<AttemptId, Metrics> {
        let now = BootTime::now();
        let update = |(attempt, entry): (&AttemptId, &mut Entry)| {
            let samples = entry.recording.sample_count();
            let is_current = |(at, count)| count == samples && now.since(at) < UPDATE_INTERVAL;
            if samples == 0 || entry.reported.is_some_and(is_current) {
                return None;
            }
            entry.reported = Some((now, samples));
            Some((*attempt, entry.recording.to_metrics()))
        };
        self.entries.0.lock().iter_mut().filter_map(update).into_map()
    }

    /// Stops recording an attempt's metrics, and returns them if there are any.
    pub fn remove(&self, attempt: AttemptId) -> Option<Box<Metrics>> {
        let metrics = self.entries.0.lock().remove(&attempt)?.recording.to_metrics();
        (metrics != Metrics::default()).then(|| Box::new(metrics))
    }
}

impl Entries {
    /// Periodically samples the CPU and memory usage of the running attempts, until the task is aborted.
    async fn run(self, dir: DataDir) {
        let mut pause = FIRST_STEP.to_duration();
        loop {
            tokio::time::sleep(pause).await;
            let (entries, dir) = (self.clone(), dir.clone());
            let work = spawn_blocking(move || {
                entries.find_containers();
                let before = thread_cpu_time();
                entries.sample(&dir);
                let worked = thread_cpu_time().saturating_sub(before);
                entries.save(&dir);
                worked
            });
            pause = FIRST_STEP.to_duration().max(work.await.unwrap_or_default() * PAUSE_FACTOR);
        }
    }

    fn find_containers(&self) {
        let unknown =
            self.running(|entry| entry.container.clone().filter(|_| entry.root.is_none()));
        for (attempt, container) in unknown {
            let root = usage::container_root(&container);
            self.update(attempt, |entry| entry.root = root);
        }
    }

    fn sample(&self, dir: &DataDir) {
        let roots = self.running(|entry| Some((entry.root?, entry.container.is_some())));
        if roots.is_empty() {
            return;
        }
        let all = Stat::read_all();
        for (attempt, (root, is_container)) in roots {
            if let Some(mut usage) = usage::measure(&all, root, is_container) {
                let prior = dir.attempt(attempt).prior_cpu_time();
                usage.cpu_time = Millis(usage.cpu_time.0.saturating_sub(prior.0));
                self.update(attempt, |entry| entry.recording.add_processes(BootTime::now(), usage));
            }
        }
        for (attempt, (root, check)) in self.running(|it| it.root.zip(it.launcher_check.clone())) {
            if let Some(text) = check.run(&all, root) {
                self.update(attempt, |it| (it.launcher_check, it.warning) = (None, Some(text)));
            }
        }
        for (attempt, root) in self.running(|it| it.root.filter(|_| it.has_other_nodes)) {
            if standalone::is_hung(&dir.attempt(attempt).output(), &all, root) {
                self.update(attempt, |it| it.is_launcher_hung = true);
            }
        }
    }

    fn save(&self, dir: &DataDir) {
        let now = BootTime::now();
        let due = self.running(|entry| {
            (now.since(entry.saved_at) >= UPDATE_INTERVAL).then(|| entry.recording.clone())
        });
        for (attempt, recording) in due {
            self.update(attempt, |entry| entry.saved_at = now);
            if let Err(error) = dir.attempt(attempt).write_record(FILE, &recording) {
                debug!(%attempt, %error, "cannot save the attempt's metrics");
            }
        }
    }

    /// Copies data about each running attempt out of the locked metrics table, so that the caller can do blocking work without the
    /// lock. `select` picks the data from an entry, or returns `None` to skip the attempt.
    fn running<T>(&self, select: impl Fn(&Entry) -> Option<T>) -> Vec<(AttemptId, T)> {
        let entries = self.0.lock();
        let running = entries.iter().filter(|(_, entry)| entry.is_running);
        running.filter_map(|(attempt, entry)| Some((*attempt, select(entry)?))).collect()
    }

    fn update(&self, attempt: AttemptId, change: impl FnOnce(&mut Entry)) {
        self.0.lock().entry(attempt).and_modify(change);
    }
}

impl Entry {
    fn new(launch: &Launch, recording: Recording) -> Entry {
        Entry {
            recording,
            container: launch.container.clone(),
            root: None,
            is_running: false,
            reported: None,
            saved_at: BootTime::now(),
            launcher_check: None,
            warning: None,
            has_other_nodes: false,
            is_launcher_hung: false,
        }
    }
}
