//! Keeps the controller and the worker running with their current programs and variables.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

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
        let (found, now) = (self.services.start(service).await?, Instant::now());
        let start = self.starts.entry(service).or_insert(Start { at: now, failures: 0 });
        match found {
            Found::Running if start.at.elapsed() >= STABLE_AFTER => start.failures = 0,
            Found::Running => {}
            Found::Stopped => start.at = now,
            Found::Failed => *start = Start { at: now, failures: start.failures + 1 },
        }
        Ok(())
    }

    /// Says which daemon keeps exiting.
    pub fn failure(&self) -> Option<String> {
        let (service, _) = self.starts.iter().find(|(_, it)| it.failures >= MAX_FAILURES)?;
        let log = self.services.log(*service);
        Some(format!("the {} keeps exiting; the cause is in {log}", service.name()))
    }

    /// Returns the fault in a view that was requested at `asked_at`. The heartbeat of an earlier worker process does not count.
    pub fn fault(&self, view: &MachineView, asked_at: Instant) -> Option<String> {
        view.fault().or_else(|| {
            let uptime = asked_at.duration_since(self.starts.get(&Service::Worker)?.at);
            let silence = Duration::from_millis(view.worker.as_ref()?.heard_ms_ago?);
            (silence >= uptime).then(|| String::from("its worker has not connected yet"))
        })
    }

    pub fn are_stable(&self) -> bool {
        self.starts.values().all(|it| it.at.elapsed() >= STABLE_AFTER)
    }

    /// Stops the daemons that are this process's children. Units keep running.
    pub async fn release(&mut self) -> anyhow::Result<()> {
        match self.services {
            Services::Children(..) => self.services.stop_all().await,
            Services::Systemd => Ok(()),
        }
    }
}
