//! The latest report of each machine.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use tokio::time::Instant;
use uuid::Uuid;

use crate::raft::Member;
use drigs_client::api::{
    ApiError, ErrorKind,
    machines::{MachineReport, UpgradeOrder},
};
use drigs_client::rpc::server::maybe_tls::has_rejected_dates;
use drigs_core::{
    model::{Collect as _, MachineRecord, Timestamp},
    state::State,
};

#[derive(Debug, Default)]
pub struct Registry(BTreeMap<Uuid, Machine>);

#[derive(Debug)]
pub struct Machine {
    pub report: MachineReport,
    /// `None` if the machine is known only from its record.
    pub heard_at: Option<Instant>,
    pub online_since: Instant,
    /// Milliseconds by which its clock was ahead of cluster time at its last report.
    pub clock_offset: i64,
    /// Whether it finds this controller's certificate expired or not valid yet.
    pub rejects_dates: bool,
    /// When and why the machine's new controller could not be added.
    pub failure: Option<(Instant, String)>,
    upgrade: Option<(Instant, UpgradeOrder)>,
    /// The set-aside directory that an admin wants deleted.
    deletion: Option<(Instant, String)>,
    /// The HTTP port that an admin wants.
    http_port: Option<(Instant, u16)>,
    /// Whether another machine has reported with this one's address, as after a reinstallation.
    is_replaced: bool,
}

/// Time without a report after which a machine is offline, and for which an order holds.
const TIMEOUT: Duration = Duration::from_secs(15);
const MAX_MACHINES: usize = 1000;

impl Registry {
    pub fn record(&mut self, report: MachineReport, time: Timestamp) -> Result<(), ApiError> {
        let clock = report.health.as_ref().and_then(|it| it.now).unwrap_or(time);
        let clock_offset = clock.0.wrapping_sub(time.0).cast_signed();
        let now = Instant::now();
        if let Some(machine) = self.0.get_mut(&report.machine) {
            if !machine.is_online() {
                (machine.online_since, machine.failure) = (now, None);
            }
            let done = report.upgrade.as_ref().map(|result| result.id);
            machine.upgrade.take_if(|(_, order)| Some(order.id) == done);
            (machine.report, machine.heard_at) = (report, Some(now));
            machine.clock_offset = clock_offset;
            return Ok(());
        }
        let is_full = self.0.len() >= MAX_MACHINES;
        self.0.retain(|_, it| {
            let is_obsolete = it.report.name == report.name;
            it.is_online() || !(is_full || is_obsolete)
        });
        if self.0.len() >= MAX_MACHINES {
            let message = format!(
                "the cluster has {MAX_MACHINES} managed machines, which is the limit; use `drigs-worker --join` for more"
            );
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        self.0.insert(report.machine, Machine { clock_offset, ..Machine::new(report, Some(now)) });
        Ok(())
    }

    /// Adds the recorded machines that have not reported, and drops the offline ones that have neither a worker nor a controller.
    pub fn follow(&mut self, state: &State, members: &[Member]) {
        for (&machine, record) in state.machines.iter() {
            self.0.entry(machine).or_insert_with(|| {
                let MachineRecord {
                    name, address, version, architecture, program, backup_at, ..
                } = record.clone();
                let known = MachineReport { accepts_upgrades: true, ..MachineReport::default() };
                let report = MachineReport {
                    machine,
                    name,
                    address,
                    version,
                    architecture,
                    program,
                    backup_at,
                    ..known
                };
                Machine::new(report, None)
            });
        }
        self.drop_obsolete(|uuid| state.worker_of(uuid).is_some(), members);
        for (uuid, machine) in &mut self.0 {
            let own = machine.report.address.as_ref().and_then(|it| it.parse::<SocketAddr>().ok());
            let of_worker = state.worker_of(*uuid).and_then(|(_, it)| it.address.parse().ok());
            machine.rejects_dates =
                own.map(|it| it.ip()).into_iter().chain(of_worker).any(has_rejected_dates);
        }
    }

    fn drop_obsolete(&mut self, has_worker: impl Fn(Uuid) -> bool, members: &[Member]) {
        let heard = self.0.values().filter(|it| it.heard_at.is_some());
        let taken = heard.filter_map(|it| it.report.address.clone()).into_set();
        self.0.retain(|uuid, it| {
            it.is_replaced = it.heard_at.is_none() && taken.iter().any(|at| it.is_at(at));
            it.is_online() || has_worker(*uuid) || it.member(members).is_some()
        });
    }

    pub fn get_mut(&mut self, machine: Uuid) -> Option<&mut Machine> {
        self.0.get_mut(&machine)
    }

    /// Returns the machines, except those that have left.
    pub fn all(&self) -> impl Iterator<Item = &Machine> {
        self.0.values().filter(|it| it.is_online() || !it.report.leaving)
    }

    pub fn candidates(&self) -> impl Iterator<Item = &Machine> {
        self.all().filter(|it| it.is_candidate())
    }
}

impl Machine {
    pub fn new(report: MachineReport, heard_at: Option<Instant>) -> Machine {
        let online_since = Instant::now();
        Machine {
            report,
            heard_at,
            online_since,
            clock_offset: 0,
            rejects_dates: false,
            failure: None,
            upgrade: None,
            deletion: None,
            http_port: None,
            is_replaced: false,
        }
    }

    pub fn is_online(&self) -> bool {
        self.heard_at.is_some_and(|at| at.elapsed() < TIMEOUT)
    }

    /// Whether the machine is an online candidate that is not leaving.
    pub fn is_candidate(&self) -> bool {
        self.is_online() && self.report.address.is_some() && !self.report.leaving
    }

    /// Whether its controller cannot run again with its data. A new program may be wrong about that.
    pub fn is_damaged(&self) -> bool {
        self.is_online()
            && !self.is_upgrading()
            && self.report.health.as_ref().is_some_and(|it| it.is_damaged)
    }

    /// Whether the machine is trying a new program, or may still return to its previous one.
    pub fn is_upgrading(&self) -> bool {
        self.upgrade().is_some() || self.report.health.as_ref().is_some_and(|it| it.on_probation)
    }

    /// Returns the member that this machine runs. For a machine that has not reported, that is the one at its address, unless another
    /// machine has taken that.
    pub fn member<'a>(&self, members: &'a [Member]) -> Option<&'a Member> {
        let is_presumed = self.heard_at.is_none() && !self.is_replaced;
        let is_own = |id| is_presumed || self.report.controller == Some(id);
        members.iter().find(|it| self.is_at(&it.address) && is_own(it.id))
    }

    /// Whether this machine runs the controller with this id and address.
    pub fn runs(&self, id: u64, address: &str) -> bool {
        self.report.controller == Some(id) && self.is_at(address)
    }

    /// Whether a report received since `down_since` shows that the machine does not have controller `id`. Older reports do not count,
    /// because they may come from before a reinstallation.
    pub fn has_lost(&self, id: u64, down_since: Instant) -> bool {
        self.report.controller != Some(id) && self.heard_at >= Some(down_since)
    }

    pub fn is_at(&self, address: &str) -> bool {
        self.report.address.as_deref() == Some(address)
    }

    pub fn upgrade(&self) -> Option<&UpgradeOrder> {
        self.upgrade.as_ref().filter(|(at, _)| at.elapsed() < TIMEOUT).map(|(_, order)| order)
    }

    pub fn order_deletion(&mut self, name: String) {
        self.deletion = Some((Instant::now(), name));
    }

    pub fn take_deletion(&mut self) -> Option<String> {
        self.deletion.take().filter(|(at, _)| at.elapsed() < TIMEOUT).map(|(_, name)| name)
    }

    pub fn order_http_port(&mut self, port: u16) {
        self.http_port = Some((Instant::now(), port));
    }

    pub fn take_http_port(&mut self) -> Option<u16> {
        self.http_port.take().filter(|(at, _)| at.elapsed() < TIMEOUT).map(|(_, port)| port)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_report_after_a_controller_went_down_shows_that_it_is_lost() {
        let before = Instant::now();
        let (down, after) = (before + Duration::from_secs(1), before + Duration::from_secs(2));
        let has_lost = |controller, heard_at| {
            let report = MachineReport { controller, ..MachineReport::default() };
            Machine::new(report, heard_at).has_lost(7, down)
        };
        for other in [None, Some(4)] {
            assert!(has_lost(other, Some(after)));
            assert!(!has_lost(other, Some(before)));
            assert!(!has_lost(other, None));
        }
        assert!(!has_lost(Some(7), Some(after)));
    }

    #[test]
    fn a_record_does_not_claim_the_controller_of_a_machine_that_has_taken_its_address() {
        let address = String::from("host");
        let report = |number, controller| MachineReport {
            machine: Uuid::from_u128(number),
            address: Some(address.clone()),
            controller,
            ..MachineReport::default()
        };
        let members = [Member {
            id: 6,
            address: address.clone(),
            voter: true,
            reachable: None,
            matched: None,
            lag: None,
        }];
        let claims = |registry: &Registry| {
            Vec::from_iter(registry.all().map(|it| it.member(&members).is_some()))
        };
        let (old, new) = (report(1, None), report(2, Some(6)));
        let mut registry = Registry::default();
        registry.0.insert(old.machine, Machine::new(old, None));
        registry.drop_obsolete(|_| false, &members);
        assert_eq!(claims(&registry), [true]);
        registry.0.insert(new.machine, Machine::new(new, Some(Instant::now())));
        registry.drop_obsolete(|_| true, &members);
        assert_eq!(claims(&registry), [false, true]);
        registry.drop_obsolete(|_| false, &members);
        assert_eq!(claims(&registry), [true]);
    }
}
