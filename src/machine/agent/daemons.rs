//! Keeps the controller and the worker running with their current programs and variables.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::crashes::{CRASH_PERIOD, MAX_CRASHES, has_recovered};
use crate::{
    launch::Launch,
    layout::{Layout, Readers, remove, save},
    service::{Found, Service},
    services::Services,
};
use drigs_client::api::machines::{EXIT_DAMAGED, MachineView};

pub struct Daemons {
    layout: Layout,
    services: Services,
    starts: BTreeMap<Service, Start>,
}

struct Start {
    at: Instant,
    /// The number of failures since the daemon last ran for [`STABLE_AFTER`].
    failures: u32,
    crashes: Vec<Instant>,
    /// The error with which it last exited, if it gave one.
    error: Option<String>,
    exit_code: Option<i32>,
    is_damaged: bool,
}

const MAX_FAILURES: u32 = 3;
const STABLE_AFTER: Duration = Duration::from_secs(5);

impl Daemons {
    pub fn new(layout: &Layout, foreground: bool) -> anyhow::Result<Daemons> {
        Ok(Daemons {
            layout: layout.clone(),
            services: Services::new(layout, foreground)?,
            starts: BTreeMap::new(),
        })
    }

    /// Starts, restarts or, without a launch, stops a daemon.
    pub async fn run(&mut self, service: Service, launch: Option<Launch>) -> anyhow::Result<()> {
        let file = service.launch_file(&self.layout).expect("the agent does not run itself");
        let wanted = launch.as_ref().map(serde_json::to_vec_pretty).transpose()?;
        // Stop first, so that a running daemon always matches the file.
        if std::fs::read(&file).ok() != wanted {
            self.services.stop(service).await?;
            self.starts.remove(&service);
        }
        let Some(launch) = launch else { return remove(&file) };
        let is_controller = service == Service::Controller;
        save(&file, &launch, if is_controller { Readers::Controller } else { Readers::Owner })?;
        let exit_code = self.services.exit_code(service).await?;
        let found = self.services.start(service).await?;
        self.record(service, found);
        let Some(start) = self.starts.get_mut(&service) else { return Ok(()) };
        // systemd forgets the code when it restarts a unit, so an earlier one of this series of failures counts.
        start.exit_code = exit_code.or(start.exit_code.filter(|_| start.failures > 0));
        if found == Found::Failed {
            start.error = self.services.last_error(service).await;
            start.is_damaged = is_controller && start.exit_code == Some(EXIT_DAMAGED);
        }
        Ok(())
    }

    pub fn has_exited_damaged(&self, service: Service) -> bool {
        self.starts.get(&service).is_some_and(|it| it.is_damaged)
    }

    pub fn last_error(&self, service: Service) -> Option<&str> {
        self.starts.get(&service)?.error.as_deref()
    }

    pub fn has_recovered(&self, service: Service) -> bool {
        self.starts.get(&service).is_none_or(|start| match *start.crashes {
            [.., before, last] => has_recovered(last.elapsed(), last - before),
            _ => true,
        })
    }

    /// Whether the controller keeps exiting because of its data.
    pub fn is_controller_damaged(&self) -> bool {
        !self.has_recovered(Service::Controller) && self.has_exited_damaged(Service::Controller)
    }

    pub fn record(&mut self, service: Service, found: Found) {
        let now = Instant::now();
        let start = self.starts.entry(service).or_insert(Start {
            at: now,
            failures: 0,
            crashes: Vec::new(),
            error: None,
            exit_code: None,
            is_damaged: false,
        });
        match found {
            Found::Running if start.at.elapsed() >= STABLE_AFTER => start.failures = 0,
            Found::Running => {}
            Found::Stopped => start.at = now,
            Found::Failed | Found::Restarting => {
                (start.at, start.failures) = (now, start.failures + 1)
            }
        }
        start.crashes.retain(|at| at.elapsed() < CRASH_PERIOD);
        start.crashes.extend((found == Found::Failed).then_some(now));
    }

    /// Returns the daemons that have crashed repeatedly with their current programs and variables, each with the problem's cause.
    pub fn crashing(&self) -> impl Iterator<Item = (Service, String)> {
        let crashing = self.starts.iter().filter(|(_, it)| it.crashes.len() >= MAX_CRASHES);
        crashing.map(|(service, _)| (*service, self.keeps_exiting(*service)))
    }

    pub fn keeps_exiting(&self, service: Service) -> String {
        let name = if service == Service::Machine { "machine agent" } else { service.name() };
        match self.last_error(service) {
            // The controller's own error has advice that a lab's admin cannot follow.
            _ if self.has_exited_damaged(service) => format!(
                "the {name} keeps exiting, because its data is damaged, outdated or missing; the details are in {}",
                self.services.log(service)
            ),
            Some(error) => format!("the {name} keeps exiting: {error}"),
            None => {
                format!("the {name} keeps exiting; the cause is in {}", self.services.log(service))
            }
        }
    }

    /// Says which daemon does not even start. Here and below, `only` selects one daemon.
    pub fn failure(&self, only: Option<Service>) -> Option<String> {
        let (service, _) = self.select(only).find(|(_, it)| it.failures >= MAX_FAILURES)?;
        Some(self.keeps_exiting(*service))
    }

    /// Returns the fault in a view that was requested at `asked_at`. The heartbeat of an earlier worker process does not count.
    pub fn fault(&self, view: &MachineView, asked_at: Instant) -> Option<String> {
        view.fault().or_else(|| {
            let uptime = asked_at.duration_since(self.starts.get(&Service::Worker)?.at);
            let silence = Duration::from_millis(view.worker.as_ref()?.heard_ms_ago?);
            (silence >= uptime).then(|| String::from("its worker has not connected yet"))
        })
    }

    pub fn are_stable(&self, only: Option<Service>) -> bool {
        self.have_run_for(STABLE_AFTER, only)
    }

    pub fn have_run_for(&self, time: Duration, only: Option<Service>) -> bool {
        self.select(only).all(|(_, it)| it.at.elapsed() >= time)
    }

    fn select(&self, only: Option<Service>) -> impl Iterator<Item = (&Service, &Start)> {
        self.starts.iter().filter(move |(service, _)| only.is_none_or(|it| it == **service))
    }

    /// Stops the daemons that are this process's children. Units keep running.
    pub async fn release(&mut self) -> anyhow::Result<()> {
        match self.services {
            Services::Children(..) => self.services.stop_all().await,
            Services::Systemd(..) => Ok(()),
        }
    }
}
