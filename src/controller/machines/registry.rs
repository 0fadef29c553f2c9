//! The latest report of each machine.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use uuid::Uuid;

use drigs_client::api::{
    ApiError, ErrorKind,
    machines::{MachineReport, UpgradeOrder},
};

#[derive(Debug, Default)]
pub struct Registry(BTreeMap<Uuid, Machine>);

#[derive(Debug)]
pub struct Machine {
    pub report: MachineReport,
    heard_at: Instant,
    pub online_since: Instant,
    /// When and why the machine's new controller could not be added.
    pub failure: Option<(Instant, String)>,
    upgrade: Option<(Instant, UpgradeOrder)>,
}

/// Time without a report after which a machine is offline, and for which an upgrade order holds.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Time for which an offline machine stays listed.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
const MAX_MACHINES: usize = 1000;

impl Registry {
    pub fn record(&mut self, report: MachineReport) -> Result<(), ApiError> {
        let now = Instant::now();
        if let Some(machine) = self.0.get_mut(&report.machine) {
            if !machine.is_online() {
                (machine.online_since, machine.failure) = (now, None);
            }
            let done = report.upgrade.as_ref().map(|result| result.id);
            machine.upgrade.take_if(|(_, order)| Some(order.id) == done);
            (machine.report, machine.heard_at) = (report, now);
            return Ok(());
        }
        let is_full = self.0.len() >= MAX_MACHINES;
        self.0.retain(|_, it| {
            let is_obsolete = it.report.name == report.name || it.heard_at.elapsed() > RETENTION;
            it.is_online() || !(is_full || is_obsolete)
        });
        if self.0.len() >= MAX_MACHINES {
            let message = format!(
                "the cluster has {MAX_MACHINES} managed machines, which is the limit; use `drigs-worker --join` for more"
            );
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        let machine =
            Machine { report, heard_at: now, online_since: now, failure: None, upgrade: None };
        self.0.insert(machine.report.machine, machine);
        Ok(())
    }

    pub fn get_mut(&mut self, machine: Uuid) -> Option<&mut Machine> {
        self.0.get_mut(&machine)
    }

    /// Returns the machines, except those that have left.
    pub fn all(&self) -> impl Iterator<Item = &Machine> {
        self.0.values().filter(|it| it.is_online() || !it.report.leaving)
    }

    /// Returns the online candidates that are not leaving.
    pub fn candidates(&self) -> impl Iterator<Item = &Machine> {
        self.all().filter(|it| it.is_online() && it.report.address.is_some() && !it.report.leaving)
    }
}

impl Machine {
    pub fn is_online(&self) -> bool {
        self.heard_at.elapsed() < TIMEOUT
    }

    /// Whether this machine runs the controller with this id and address.
    pub fn runs(&self, id: u64, address: &str) -> bool {
        self.report.controller == Some(id) && self.is_at(address)
    }

    pub fn is_at(&self, address: &str) -> bool {
        self.report.address.as_deref() == Some(address)
    }

    pub fn upgrade(&self) -> Option<&UpgradeOrder> {
        self.upgrade.as_ref().filter(|(at, _)| at.elapsed() < TIMEOUT).map(|(_, order)| order)
    }

    /// Stores or prolongs an order, and returns whether it is new. Fails while another one is in progress.
    pub fn order_upgrade(&mut self, order: UpgradeOrder) -> Result<bool, ApiError> {
        if self.report.upgrade.as_ref().is_some_and(|result| result.id == order.id) {
            return Ok(false);
        }
        let current = self.upgrade().map(|it| it.id);
        if current.is_some_and(|id| id != order.id) {
            let message = "another upgrade is in progress; wait for it to finish";
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        self.upgrade = Some((Instant::now(), order));
        Ok(current.is_none())
    }
}
