//! Starts and stops a machine's services, as systemd units or as child processes.

use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader, PipeReader, Write as _},
    process::Stdio,
    time::Duration,
};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::{Child, Command},
    sync::watch,
    time::timeout,
};

use crate::{
    layout::Layout,
    service::{Found, Service},
    systemd,
    unit_files::UnitFiles,
};

pub enum Services {
    /// Holds what [`systemd::start`] has last seen.
    Systemd(UnitFiles, BTreeMap<Service, Option<u64>>),
    Children(Layout, BTreeMap<Service, Process>),
}

pub struct Process {
    child: Child,
    error: watch::Receiver<Option<String>>,
    /// The error of the service's previous process.
    previous_error: Option<String>,
}

const STOP_TIMEOUT: Duration = Duration::from_secs(15);

impl Services {
    pub fn new(layout: &Layout, foreground: bool) -> anyhow::Result<Services> {
        Ok(match foreground {
            true => Services::Children(layout.clone(), BTreeMap::new()),
            false => Services::Systemd(UnitFiles::of(layout)?, BTreeMap::new()),
        })
    }

    /// Starts a service unless it is running.
    pub async fn start(&mut self, service: Service) -> anyhow::Result<Found> {
        let (layout, children) = match self {
            Services::Children(layout, children) => (layout, children),
            Services::Systemd(units, seen) => {
                return systemd::start(&units.name(service), seen.entry(service).or_default())
                    .await;
            }
        };
        let found = match children.get_mut(&service).map(|it| it.child.try_wait()).transpose()? {
            Some(None) => return Ok(Found::Running),
            Some(Some(status)) if !status.success() => Found::Failed,
            Some(Some(_)) | None => Found::Stopped,
        };
        let mut command = Command::new(layout.agent_program());
        command.args(["machine", "run", service.name(), "--dir"]).arg(&layout.root);
        command.arg("--parent").arg(std::process::id().to_string());
        let (sender, error) = watch::channel(None);
        // A daemon cannot store its last error, because that may be about the disk.
        if service != Service::Machine {
            let (reader, writer) = io::pipe()?;
            std::thread::Builder::new().spawn(move || forward(reader, &sender))?;
            command.stderr(writer);
        }
        // In a process group of its own, a service is stopped by its parent, and not by the terminal.
        let child = command.current_dir("/").stdin(Stdio::null()).process_group(0).spawn();
        let path = layout.agent_program();
        let child = child.with_context(|| format!("cannot run {}", path.display()))?;
        let previous_error = children.get(&service).and_then(|it| it.error.borrow().clone());
        children.insert(service, Process { child, error, previous_error });
        Ok(found)
    }

    /// Returns the exit code of a service that has failed, until it starts again.
    pub async fn exit_code(&mut self, service: Service) -> anyhow::Result<Option<i32>> {
        let children = match self {
            Services::Children(_, children) => children,
            Services::Systemd(units, _) => return systemd::exit_code(&units.name(service)).await,
        };
        let status = children.get_mut(&service).map(|it| it.child.try_wait()).transpose()?;
        Ok(status.flatten().and_then(|it| it.code()))
    }

    /// Returns the error of a daemon that [`Services::start`] has just found failed.
    pub async fn last_error(&self, service: Service) -> Option<String> {
        match self {
            Services::Systemd(units, _) => systemd::recent_log(&units.name(service))
                .await
                .ok()?
                .lines()
                .rev()
                .find_map(error_in),
            Services::Children(_, children) => children.get(&service)?.previous_error.clone(),
        }
    }

    /// Stops a service, and waits until it has ended.
    pub async fn stop(&mut self, service: Service) -> anyhow::Result<()> {
        let children = match self {
            Services::Children(_, children) => children,
            Services::Systemd(units, _) => return systemd::stop(&units.name(service)).await,
        };
        let Some(Process { mut child, .. }) = children.remove(&service) else { return Ok(()) };
        if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)) {
            kill_process(pid, Signal::TERM)?;
        }
        if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
            child.kill().await?;
        }
        Ok(())
    }

    pub async fn stop_all(&mut self) -> anyhow::Result<()> {
        for service in Service::ALL {
            self.stop(service).await?;
        }
        Ok(())
    }

    /// Says where a service's log is.
    pub fn log(&self, service: Service) -> String {
        match self {
            Services::Systemd(units, _) => format!("`{}`", systemd::journal(&units.name(service))),
            Services::Children(..) => String::from("the output of the --foreground command"),
        }
    }
}

/// Copies a daemon's log to this process's, and keeps the last error.
fn forward(log: PipeReader, error: &watch::Sender<Option<String>>) {
    for mut line in BufReader::new(log).split(b'\n').map_while(Result::ok) {
        if let Some(found) = error_in(&String::from_utf8_lossy(&line)) {
            error.send_replace(Some(found));
        }
        line.push(b'\n');
        // The daemon must not block when nobody reads the log.
        let _ = io::stderr().write_all(&line);
    }
}

/// Recognizes the line that a daemon prints when it exits with an error.
fn error_in(line: &str) -> Option<String> {
    let (program, error) = line.split_once(": ")?;
    ["drigs-controller", "drigs-worker", "drigs", "error"]
        .contains(&program)
        .then(|| error.to_owned())
}
