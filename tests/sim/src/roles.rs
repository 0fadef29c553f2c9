//! The scenario for automatic roles: the real autopilot manages machines that join, fail and leave.
//!
//! A run is a series of events, after each of which the roles must converge. Further faults strike while the roles change.

mod agent;

use std::collections::{BTreeMap, BTreeSet};

use drigs_controller::raft::{Member, NodeId, Status};
use uuid::Uuid;

use self::agent::Agent;
use crate::network::HostId;
use crate::world::{NEVER, SECOND, World};

pub const HOSTS: u64 = 6;
pub const REPLACE_AFTER: u64 = 20 * SECOND;
/// Time after a short fault in which the leader reaches all machines again.
const RECOVERY: u64 = 6 * SECOND;
/// Time for which the roles must be right to count as converged.
const STABLE_FOR: u64 = 3 * SECOND;
/// Includes the two minutes for which the autopilot passes over a machine whose controller did not start.
const CONVERGENCE_TIMEOUT: u64 = 300 * SECOND;
const EVENTS: u64 = 3;

/// Grows the cluster from its first controller, and runs the events. Only machines with a member remain in the world.
pub fn inject_faults(world: &mut World) -> Result<(), String> {
    let mut lab = Lab::new(world)?;
    for _ in 1..lab.world.rng.between(2, HOSTS) {
        lab.join();
    }
    if lab.world.rng.percent(30) {
        lab.note("early departure", 1);
        while lab.leader.members.len() == 1 && lab.world.now < REPLACE_AFTER {
            lab.step()?;
        }
        lab.leave(1);
    }
    lab.converge()?;
    for _ in 0..EVENTS {
        lab.event();
        lab.converge()?;
    }
    let members: Vec<HostId> = lab.leader.members.iter().filter_map(|it| lab.host(it)).collect();
    for host in (1..=HOSTS).filter(|it| !members.contains(it)) {
        world.kill(host, false, true, NEVER);
        world.machines.remove(&host);
    }
    Ok(())
}

struct Lab<'a> {
    world: &'a mut World,
    agents: BTreeMap<HostId, Agent>,
    /// The latest status of the leader of the highest term. Its log has every committed membership.
    leader: Status,
    destroyed: BTreeSet<NodeId>,
    /// The controller that this event keeps off for longer than [`REPLACE_AFTER`].
    overdue: Option<NodeId>,
    /// The percentage of the agents' calls that are lost or late.
    loss: u64,
    /// The number of faults that may still strike during this event's changes.
    faults_left: u64,
    fault_at: Option<u64>,
    heal_at: Option<u64>,
    /// The earliest time for another short fault, so that two do not add up to a long one.
    recovered_at: u64,
}

impl Lab<'_> {
    fn new(world: &mut World) -> Result<Lab<'_>, String> {
        let leader = world.machines[&1].inspect(|raft| raft.status()).ok_or("1 does not run")?;
        let controller = world.machines[&1].controller.clone();
        let mut lab = Lab {
            loss: world.rng.pick(&[0, 10, 30]),
            world,
            agents: BTreeMap::new(),
            leader,
            destroyed: BTreeSet::new(),
            overdue: None,
            faults_left: 2,
            fault_at: None,
            heal_at: None,
            recovered_at: 0,
        };
        lab.install(1).controller = controller;
        Ok(lab)
    }

    fn event(&mut self) {
        (self.faults_left, self.overdue) = (2, None);
        let voters: Vec<HostId> = voters(&self.leader).filter_map(|it| self.host(it)).collect();
        let host =
            if self.world.rng.percent(60) { self.world.rng.pick(&voters) } else { self.any_host() };
        let majority_survives = voters.len() == 3 || !voters.contains(&host);
        match self.world.rng.below(100) {
            0..20 if majority_survives => self.destroy(host),
            20..40 if majority_survives => {
                self.destroy(host);
                self.note("reinstallation", host);
                self.install(host);
            }
            40..55 if majority_survives => self.long_outage(host),
            55..65 => self.leave(host),
            65..88 => self.short_fault(host),
            _ => self.join(),
        }
    }

    fn join(&mut self) {
        let Some(host) = (1..=HOSTS).rfind(|it| !self.agents.contains_key(it)) else { return };
        self.note("join", host);
        if self.agents.keys().all(|it| self.is_usable(*it)) && self.world.rng.percent(10) {
            self.note("unreachable spare", host);
            self.install(host).address = format!("unreachable-{host}:7070");
        } else {
            self.install(host);
        }
    }

    fn install(&mut self, host: HostId) -> &mut Agent {
        let uuid = Uuid::from_u128(self.world.rng.next_u64().into());
        let mut agent = Agent::new(host, uuid, self.world.machines[&host].address.clone());
        agent.cluster_id.clone_from(&self.leader.cluster_id);
        agent.members = self.leader.members.iter().map(|it| it.address.clone()).collect();
        self.agents.entry(host).or_insert(agent)
    }

    fn destroy(&mut self, host: HostId) {
        self.note("destruction", host);
        self.power_off(host, NEVER);
        self.destroyed.extend(self.agents.remove(&host).and_then(|it| it.controller_id()));
    }

    /// The machine returns with its data during or after its replacement.
    fn long_outage(&mut self, host: HostId) {
        self.note("long outage", host);
        let downtime = self.world.rng.between(REPLACE_AFTER, 2 * REPLACE_AFTER);
        self.overdue = self.agents[&host].controller_id();
        self.power_off(host, downtime);
    }

    /// Like `drigs leave`, does nothing unless another member can take over.
    fn leave(&mut self, host: HostId) {
        let mut members = self.leader.members.iter().filter_map(|it| self.host(it));
        if members.any(|it| it != host) && !self.is_anyone_leaving() {
            self.note("departure", host);
            self.agents.entry(host).and_modify(|it| it.leaving = true);
        }
    }

    /// Injects a fault that must replace no voter.
    fn short_fault(&mut self, host: HostId) {
        if self.world.now < self.recovered_at {
            return;
        }
        let longest = REPLACE_AFTER - RECOVERY;
        let duration = self.world.rng.between(SECOND, 2 * longest).min(longest);
        let mut end = self.world.now + duration;
        match self.world.rng.below(3) {
            0 => {
                self.note("reboot", host);
                self.power_off(host, duration);
            }
            1 => {
                self.note("partition", host);
                for other in (1..=HOSTS).filter(|it| *it != host) {
                    self.world.network.cut(host, other);
                    self.world.network.cut(other, host);
                }
                self.heal_at = Some(end);
            }
            _ => {
                // The time for which all machines are off does not count.
                self.note("cluster-wide power cut", host);
                let outage = self.world.rng.below(2 * REPLACE_AFTER);
                for host in 1..=HOSTS {
                    let boot = self.world.rng.below(duration);
                    self.power_off(host, outage + boot);
                }
                end += outage;
            }
        }
        self.recovered_at = end + RECOVERY;
    }

    fn fault_during_change(&mut self) {
        let Some(leader) = self.world.leader() else { return };
        let newest = self.leader.members.last().expect("a leader is a member");
        let is_replacement = !newest.voter && voters(&self.leader).count() == 3;
        let newest = self.host(newest);
        match (self.world.rng.below(100), newest) {
            (0..50, Some(host)) if is_replacement && !self.is_anyone_leaving() => {
                self.note("replacement destroyed", host);
                self.destroy(host);
            }
            (0..25, Some(host)) => self.short_fault(host),
            (25..45, _) => self.short_fault(leader),
            (45..55, _) => self.leave(leader),
            _ => {
                self.note("leader killed during a change", leader);
                let downtime = self.world.rng.below(4 * SECOND);
                self.power_off(leader, downtime);
                self.recovered_at = self.recovered_at.max(self.world.now + downtime + RECOVERY);
            }
        }
    }

    fn power_off(&mut self, host: HostId, downtime: u64) {
        self.agents.entry(host).and_modify(|it| it.power_off(self.world, downtime));
    }

    fn converge(&mut self) -> Result<(), String> {
        let (deadline, mut wrong_at) = (self.world.now + CONVERGENCE_TIMEOUT, self.world.now);
        while self.world.now < wrong_at + STABLE_FOR {
            self.step()?;
            if !self.has_converged() {
                wrong_at = self.world.now;
            }
            if wrong_at > deadline {
                let (roles, hosts) = (roles(&self.leader), self.agents.keys());
                return Err(format!("the roles did not converge: {roles:?} on machines {hosts:?}"));
            }
        }
        self.world.journal.trace("the roles have converged");
        Ok(())
    }

    fn has_converged(&self) -> bool {
        let is_healed = self.fault_at.or(self.heal_at).is_none()
            && self.agents.values().all(|it| it.off_until <= self.world.now && !it.leaving);
        if !is_healed || !self.world.has_leader() {
            return false;
        }
        let usable = || self.agents.iter().filter(|(host, _)| self.is_usable(**host));
        let controllers = usable().filter(|(_, it)| it.controller.is_some()).count();
        let works = |it: &&Member| it.reachable == Some(true) && self.host(it).is_some();
        let (members, voters) = (&self.leader.members, voters(&self.leader).count());
        let has_right_roles = match usable().count() {
            3.. => (controllers, members.len(), voters) == (3, 3, 3),
            // A dead voter stays until a machine can replace it.
            machines => controllers == machines && (voters == 1 || voters == 3),
        };
        has_right_roles && members.iter().filter(works).count() == controllers
    }

    fn step(&mut self) -> Result<(), String> {
        self.world.step()?;
        let (now, mut is_changing) = (self.world.now, self.observe_leader()?);
        for agent in self.agents.values_mut() {
            let before = agent.controller_id();
            agent.step(self.world, self.loss);
            is_changing |= before.is_none() && agent.controller.is_some();
        }
        let is_retired = |it: &&Member| self.host(it).is_none() && !self.destroyed.contains(&it.id);
        if let Some(voter) = voters(&self.leader).find(is_retired) {
            return Err(format!("voter {} was told to retire", voter.id));
        }
        self.agents.retain(|host, it| {
            let has_left = it.leaving && it.controller.is_none();
            if has_left {
                self.world.run_controller(*host, None);
            }
            !has_left
        });
        if self.heal_at.take_if(|at| *at <= now).is_some() {
            self.world.network.heal_all();
        }
        if is_changing && self.faults_left > 0 && self.world.rng.percent(30) {
            self.faults_left -= 1;
            self.fault_at = Some(now + self.world.rng.pick(&[0, SECOND / 20, SECOND / 10, SECOND]));
        }
        if self.fault_at.take_if(|at| *at <= now).is_some() {
            self.fault_during_change();
        }
        Ok(())
    }

    /// Returns whether the membership has changed. Fails if a voter was removed without a reason.
    fn observe_leader(&mut self) -> Result<bool, String> {
        let leaders = self.world.machines.values().filter_map(|machine| {
            machine.inspect(|raft| raft.quorum_age().map(|_| raft.status()))?
        });
        let latest = leaders.filter(|it| it.term >= self.leader.term).max_by_key(|it| it.term);
        let Some(latest) = latest else { return Ok(false) };
        let before = std::mem::replace(&mut self.leader, latest);
        if roles(&before) == roles(&self.leader) {
            return Ok(false);
        }
        self.world.journal.trace(format!("the members are {:?}", roles(&self.leader)));
        // A cluster that shrinks to one voter also removes a healthy one.
        let shrinks = voters(&self.leader).count() == 1
            && (self.is_anyone_leaving() || voters(&before).count() == 2);
        for old in
            voters(&before).filter(|old| self.leader.members.iter().all(|it| it.id != old.id))
        {
            self.world.journal.count("voter removed");
            let is_leaving = self.host(old).is_some_and(|host| self.agents[&host].leaving);
            let is_dead = self.destroyed.contains(&old.id) || self.overdue == Some(old.id);
            if !(shrinks || is_leaving || is_dead) {
                return Err(format!("voter {} was replaced after at most a short fault", old.id));
            }
        }
        Ok(true)
    }

    /// Returns the machine that has the member's data.
    fn host(&self, member: &Member) -> Option<HostId> {
        let runs =
            |it: &Agent| it.controller_id() == Some(member.id) && it.address == member.address;
        self.agents.iter().find(|(_, it)| runs(it)).map(|(host, _)| *host)
    }

    fn any_host(&mut self) -> HostId {
        self.world.rng.pick(&Vec::from_iter(self.agents.keys().copied()))
    }

    /// Whether peers can reach the machine at the address that it reports.
    fn is_usable(&self, host: HostId) -> bool {
        self.agents[&host].address == self.world.machines[&host].address
    }

    fn is_anyone_leaving(&self) -> bool {
        self.agents.values().any(|it| it.leaving)
    }

    fn note(&self, event: &'static str, host: HostId) {
        self.world.journal.trace(format!("{host}: {event}"));
        self.world.journal.count(event);
    }
}

/// During a change, this returns both the old and the new voters.
fn voters(status: &Status) -> impl Iterator<Item = &Member> {
    status.members.iter().filter(|it| it.voter)
}

fn roles(status: &Status) -> Vec<(NodeId, &'static str)> {
    status.members.iter().map(|it| (it.id, if it.voter { "voter" } else { "copy" })).collect()
}
