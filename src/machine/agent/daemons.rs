//! Keeps the controller and the worker running with their current programs and variables.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::crashes::{CRASH_PERIOD, MAX_CRASHES, damage, has_recovered};
use crate::{
    launch::Launch,
    layout::{Layout, Readers, remove, save},
    service::{Found, Service},
    services::Services,
};
use drigs_client::api::machines::MachineView;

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
}

const MAX_FAILURES: u32 = 3;
const STABLE_AFTER: Duration = Duration::from_secs(5);

impl Daemons {
    pub fn new(layout: &Layout, foreground: bool) -> Daemons {
        let services = Services::new(layout, foreground);
        Daemons { layout: layout.clone(), services, starts: BTreeMap::new() }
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
        let found = self.services.start(service).await?;
        self.record(service, found);
        if let (Found::Failed, Some(start)) = (found, self.starts.get_mut(&service)) {
            start.error = self.services.last_error(service).await;
        }
        Ok(())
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
        !self.has_recovered(Service::Controller)
            && self.last_error(Service::Controller).and_then(damage).is_some()
    }

    pub fn record(&mut self, service: Service, found: Found) {
        let now = Instant::now();
        let start = self.starts.entry(service).or_insert(Start {
            at: now,
            failures: 0,
            crashes: Vec::new(),
            error: None,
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
            Some(error) => {
                format!("the {name} keeps exiting: {}", damage(error).unwrap_or(error))
            }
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
            Services::Systemd(_) => Ok(()),
        }
    }
}
