//! Starts and stops the controller and worker processes of the local test cluster that `drigs lab` runs.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::lab::layout::{Endpoints, Layout};
use drigs_client::proc;

/// The controller and worker processes that this run of `drigs lab` started.
pub struct Processes {
    layout: Layout,
    running: BTreeMap<String, Child>,
}

/// The PIDs of the test cluster's controllers and workers, saved as `pids.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Pids {
    controllers: BTreeMap<u64, u32>,
    workers: BTreeMap<String, u32>,
}

/// Time allowed for a process to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of log lines shown for a process that exited unexpectedly.
const LOG_TAIL_LINES: usize = 5;

impl Processes {
    pub fn start(layout: &Layout) -> anyhow::Result<Processes> {
        let mut processes = Processes { layout: layout.clone(), running: BTreeMap::new() };
        for ports in &layout.controllers {
            processes.start_controller(ports)?;
        }
        for name in &layout.workers {
            processes.start_worker(name)?;
        }
        Ok(processes)
    }

    /// Restarts the named processes, or all exited ones if `names` is empty.
    pub async fn restart(layout: &Layout, names: &[String]) -> anyhow::Result<Processes> {
        let recorded = recorded(layout)?;
        for name in names {
            let known = recorded.iter().find(|(it, _)| it == name);
            let (_, pid) = known.with_context(|| {
                let all: Vec<&str> = recorded.iter().map(|(name, _)| name.as_str()).collect();
                format!(
                    "the local test cluster has no process `{name}`; choose from {}",
                    all.join(", ")
                )
            })?;
            ensure!(!keeps_running(*pid, layout), "{name} is already running (pid {pid})");
        }
        let is_wanted = |name: &String| names.is_empty() || names.contains(name);
        let mut processes = Processes { layout: layout.clone(), running: BTreeMap::new() };
        for (name, pid) in recorded.iter().filter(|(name, _)| is_wanted(name)) {
            if keeps_running(*pid, layout) {
                continue;
            }
            // A process that was just killed may still hold its ports.
            wait_for_exit(*pid, layout, name).await?;
            match layout.controllers.iter().find(|it| controller_name(it.id) == *name) {
                Some(ports) => processes.start_controller(ports)?,
                None => processes.start_worker(name)?,
            }
        }
        processes.record(layout)?;
        Ok(processes)
    }

    pub fn start_controller(&mut self, ports: &Endpoints) -> anyhow::Result<()> {
        let name = controller_name(ports.id);
        let mut command = self.command(&name, "controller")?;
        command
            .args(["--id", &ports.id.to_string()])
            .args(["--peers", &self.layout.peers()])
            .args(["--listen", &ports.grpc])
            .args(["--http", &ports.http])
            .args(["--lease", &self.layout.lease]);
        self.spawn(name, command)
    }

    fn start_worker(&mut self, name: &str) -> anyhow::Result<()> {
        let mut command = self.command(name, "worker")?;
        command
            .args(["--join", &self.layout.addresses()])
            .args(["--name", name])
            .args(["--cpus", &self.layout.cpus.to_string()])
            .args(["--gpus", &self.layout.gpus])
            // The workers' resources are simulated, and all jobs run as the lab's owner.
            .args(["--limits", &setting("DRIGS_LIMITS", "false")])
            .args(["--run-as", &setting("DRIGS_RUN_AS", "agent")])
            .arg("--single-user");
        self.spawn(name.to_owned(), command)
    }

    fn command(&self, name: &str, role: &str) -> anyhow::Result<Command> {
        let program = std::env::current_exe().context("cannot find the drigs executable, which is needed to start the test cluster's processes")?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.layout.log_file(name))
            .with_context(|| format!("cannot write the log of {name}"))?;
        let mut command = Command::new(program);
        command
            .arg(role)
            .arg("--data-dir")
            .arg(self.layout.data_dir(name))
            .arg("--token-file")
            .arg(self.layout.token_file())
            .env_remove("DRIGS_TOKEN")
            .env_remove("DRIGS_PROXY")
            .env_remove("DRIGS_GATEWAY")
            .env_remove("DRIGS_GATEWAY_URL")
            .stdin(Stdio::null())
            .stdout(
                log.try_clone().context(
                    "cannot redirect the output of a test cluster process to its log file",
                )?,
            )
            .stderr(log)
            // Ctrl-C must reach only the lab, which then stops its processes in order.
            .process_group(0);
        Ok(command)
    }

    fn spawn(&mut self, name: String, mut command: Command) -> anyhow::Result<()> {
        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        self.running.insert(name, child);
        Ok(())
    }

    /// Returns the name of a process that has exited unexpectedly.
    pub fn first_exited(&mut self) -> Option<String> {
        self.running
            .iter_mut()
            .find_map(|(name, child)| (!matches!(child.try_wait(), Ok(None))).then(|| name.clone()))
    }

    /// Returns the last log lines of each exited process.
    pub fn log_tails(&mut self) -> String {
        let mut text = String::from("last log lines of exited processes:");
        for (name, child) in &mut self.running {
            if matches!(child.try_wait(), Ok(None)) {
                continue;
            }
            let log = fs::read_to_string(self.layout.log_file(name)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            for line in &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..] {
                text.push_str(&format!("\n  {name}: {line}"));
            }
        }
        text
    }

    /// Returns the name and PID of each process.
    pub fn all(&self) -> Vec<(String, u32)> {
        self.running.iter().map(|(name, child)| (name.clone(), child.id())).collect()
    }

    pub fn controller_pid(&self, id: u64) -> Option<u32> {
        self.running.get(&controller_name(id)).map(Child::id)
    }

    /// Sends SIGKILL to a controller, to simulate a crash.
    pub fn kill_controller(&mut self, id: u64) -> anyhow::Result<()> {
        let name = controller_name(id);
        let mut child = self.running.remove(&name).with_context(|| format!("no {name}"))?;
        child.kill().with_context(|| format!("cannot kill {name}"))?;
        child.wait().with_context(|| format!("cannot wait for {name}"))?;
        Ok(())
    }

    /// Saves the PIDs of the controllers and workers that this command started in `pids.json`, so that `drigs lab stop` can find
    /// them later. Keeps the file's other entries.
    pub fn record(&self, layout: &Layout) -> anyhow::Result<()> {
        let pid = |name: &str| self.running.get(name).map(Child::id);
        let controllers = layout.controllers.iter();
        let workers = layout.workers.iter();
        let mut pids = Pids::read(layout).unwrap_or_default();
        pids.controllers
            .extend(controllers.filter_map(|it| Some((it.id, pid(&controller_name(it.id))?))));
        pids.workers.extend(workers.filter_map(|name| Some((name.clone(), pid(name)?))));
        layout.write(&layout.pids_file(), &serde_json::to_string_pretty(&pids)?)
    }

    /// Lets the test cluster's controllers and workers keep running after this command exits.
    pub fn leave_running(self) {}

    /// Stops the workers and their jobs, then the controllers.
    pub async fn stop(mut self) {
        let workers: Vec<String> = self.layout.workers.clone();
        for name in &workers {
            self.stop_one(name).await;
            stop_attempts(&self.layout, name);
        }
        for ports in &self.layout.controllers.clone() {
            self.stop_one(&controller_name(ports.id)).await;
        }
    }

    async fn stop_one(&mut self, name: &str) {
        if let Some(child) = self.running.remove(name) {
            stop_child(name, child).await;
        }
        // `drigs lab start` may have restarted the process under a new PID.
        let recorded = recorded(&self.layout).unwrap_or_default();
        let alive = |(it, pid): &(String, u32)| it == name && is_running(*pid, &self.layout);
        if let Some((_, pid)) = recorded.into_iter().find(alive) {
            terminate(pid);
            if let Err(error) = wait_for_exit(pid, &self.layout, name).await {
                eprintln!("drigs: {error:#}");
            }
        }
    }
}

async fn stop_child(name: &str, mut child: Child) {
    terminate(child.id());
    let deadline = Instant::now() + STOP_TIMEOUT;
    while matches!(child.try_wait(), Ok(None)) {
        if Instant::now() > deadline {
            eprintln!("drigs: {name} did not exit after SIGTERM; killing it");
            // The process may already have exited.
            let _ = child.kill();
            let _ = child.wait();
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Pids {
    fn read(layout: &Layout) -> anyhow::Result<Pids> {
        let text = fs::read_to_string(layout.pids_file())
            .with_context(|| format!("no local test cluster is running in {}; start one with `drigs lab`, or check --dir", layout.dir.display()))?;
        serde_json::from_str(&text)
            .context("the test cluster's process list, pids.json, is corrupt")
    }
}

/// Returns the name and PID of each process in `pids.json`.
pub fn recorded(layout: &Layout) -> anyhow::Result<Vec<(String, u32)>> {
    let pids = Pids::read(layout)?;
    let controllers = pids.controllers.into_iter().map(|(id, pid)| (controller_name(id), pid));
    Ok(pids.workers.into_iter().chain(controllers).collect())
}

/// Returns the names of the test cluster's running processes, such as `controller-1`.
pub fn running_names(layout: &Layout) -> Vec<String> {
    let recorded = recorded(layout).unwrap_or_default();
    let alive = recorded.into_iter().filter(|(_, pid)| is_running(*pid, layout));
    alive.map(|(name, _)| name).collect()
}

/// Returns whether a test cluster process is still running. PIDs can be reused, so its command line must name the cluster's
/// directory.
pub fn is_running(pid: u32, layout: &Layout) -> bool {
    let dir = layout.dir.display().to_string();
    proc::strings(pid, "cmdline").is_some_and(|words| words.iter().any(|it| it.contains(&dir)))
}

/// Like [`is_running`], but false for a process that has been sent SIGKILL. On a busy machine, it does not act on that at once.
fn keeps_running(pid: u32, layout: &Layout) -> bool {
    !is_killed(pid) && is_running(pid, layout)
}

fn is_killed(pid: u32) -> bool {
    proc::status(pid).is_some_and(|it| proc::has_signal(it.shdpnd, libc::SIGKILL))
}

/// Returns whether a process has begun to exit but still has live threads, which may keep its files and ports open. Such a
/// process has an empty `/proc/PID/cmdline`.
fn is_exiting(pid: u32) -> bool {
    let mut threads = proc::threads(pid).filter_map(|it| proc::thread_stat(pid, it));
    proc::strings(pid, "cmdline").is_none_or(|words| words.is_empty())
        && threads.any(|it| !matches!(it.state, 'Z' | 'X'))
}

/// Stops a test cluster that `drigs lab --detach` left running in the background, and all its jobs.
pub async fn stop_detached(layout: &Layout) -> anyhow::Result<()> {
    for (name, pid) in recorded(layout)? {
        if is_running(pid, layout) {
            terminate(pid);
            wait_for_exit(pid, layout, &name).await?;
        }
        if layout.workers.contains(&name) {
            stop_attempts(layout, &name);
        }
    }
    fs::remove_file(layout.pids_file()).context(
        "the test cluster has stopped, but its process list, pids.json, cannot be removed",
    )?;
    say!("The lab in {} is stopped.", layout.dir.display());
    Ok(())
}

async fn wait_for_exit(pid: u32, layout: &Layout, name: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    while is_running(pid, layout) || is_exiting(pid) {
        ensure!(
            Instant::now() < deadline,
            "{name} (pid {pid}) did not exit in time; check its log in the test cluster's directory"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Stops a worker's jobs with `drigs worker stop-all`. Stopping the worker process alone would leave them running.
fn stop_attempts(layout: &Layout, name: &str) {
    let dir = layout.data_dir(name);
    if !Path::new(&dir).exists() {
        return;
    }
    let program = std::env::current_exe().ok();
    let ended = program.map(|program| {
        Command::new(program)
            .args(["worker", "stop-all", "--data-dir"])
            .arg(&dir)
            .env("DRIGS_LOG", "warn")
            .stdin(Stdio::null())
            .status()
    });
    if !matches!(&ended, Some(Ok(status)) if status.success()) {
        eprintln!("drigs: cannot stop all jobs of {name}; some may still be running");
    }
}

fn terminate(pid: u32) {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    if let Some(pid) = pid {
        // The process may already have exited.
        let _ = kill_process(pid, Signal::TERM);
    }
}

/// Returns the value of an environment variable that configures the test cluster, or the default if it is unset.
fn setting(variable: &str, default: &str) -> String {
    std::env::var(variable).unwrap_or_else(|_| default.to_owned())
}

pub fn controller_name(id: u64) -> String {
    format!("controller-{id}")
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_process_counts_as_killed_once_the_signal_is_sent() {
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let before = is_killed(child.id());
        child.kill().unwrap();
        let after = is_killed(child.id());
        child.wait().unwrap();
        assert_eq!((before, after), (false, true));
    }
}
