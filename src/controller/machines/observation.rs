//! Describes controllers and machines in the terms of [`drigs_core::autopilot`].

use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use super::{health::Facts, registry::Machine};
use crate::raft::{self, MAX_PROMOTION_LAG, NodeId};
use drigs_client::api::machines::MachineRole;
use drigs_core::autopilot::{Health, Member, Spare};
use drigs_core::model::Sort as _;

/// A controller that a machine was told to start, and that is no member yet.
#[derive(Clone, Copy)]
pub struct Starting {
    pub machine: Uuid,
    pub id: NodeId,
    pub since: Instant,
}

/// Time for which a machine must be online before it gets a controller.
const STABLE_AFTER: Duration = Duration::from_secs(3);
/// Time for which a machine is passed over after its controller has failed to start.
const RETRY_AFTER: Duration = Duration::from_secs(120);

pub fn observe(
    member: &raft::Member,
    down_since: Option<&Instant>,
    leader: NodeId,
    replace_after: Duration,
    facts: &Facts<'_>,
) -> Member {
    let machine = facts.machines.iter().find(|it| it.runs(member.id, &member.address));
    let is_overdue = |since: Instant| since.elapsed() >= replace_after;
    // The machine was installed anew, or has been up for a long time without its controller.
    let is_broken = |since| {
        candidates(facts).filter(|it| it.is_at(&member.address)).any(|it| {
            it.has_lost(member.id, since)
                || it.is_damaged()
                || is_overdue(it.online_since.max(since))
        })
    };
    let is_unhealthy = machine.is_some_and(|it| !facts.obstacles(it).is_empty());
    let has_data = facts.survey.lacking(member.id) == Some(0);
    let health = match down_since.copied() {
        _ if machine.is_some_and(|it| it.report.leaving) => Health::Leaving,
        Some(since) if since.elapsed() >= STABLE_AFTER && is_broken(since) => Health::Broken,
        Some(since) if is_overdue(since) => Health::Dead,
        // A learner that is not healthy makes way for a spare that is.
        None if !member.voter && is_unhealthy => Health::Dead,
        None if !member.voter && !has_data => Health::Waiting,
        None if member.id == leader || is_caught_up(member) => Health::Ready,
        Some(_) | None => Health::Waiting,
    };
    Member { id: member.id, is_voter: member.voter, is_managed: machine.is_some(), health }
}

/// Returns the healthy spare machines: first the one that is starting a controller, and last those that have failed to.
pub fn spares(facts: &Facts<'_>, starting: Option<Starting>) -> Vec<Spare> {
    let is_starting = |it: &Machine| starting.is_some_and(|new| new.machine == it.report.machine);
    let failed_at = |it: &Machine| it.failure.as_ref().map(|(at, _)| *at);
    let is_member = |it: &Machine| {
        facts
            .members
            .iter()
            .any(|member| it.is_at(&member.address) || it.report.controller == Some(member.id))
    };
    let mut machines: Vec<&Machine> = candidates(facts).filter(|it| !is_member(it)).collect();
    machines.retain(|it| facts.obstacles(it).is_empty());
    machines.retain(|it| failed_at(it).is_none_or(|at| at.elapsed() >= RETRY_AFTER));
    machines.order_by_key(|it| (!is_starting(it), failed_at(it), &it.report.name));
    let spare = |it: &Machine| Spare {
        machine: it.report.machine,
        is_ready: is_starting(it)
            || it.report.controller.is_none()
                && it.online_since.elapsed() >= STABLE_AFTER
                && it.report.address.as_ref().is_some_and(|at| facts.survey.ports.contains_key(at)),
    };
    machines.into_iter().map(spare).collect()
}

pub fn role(machine: &Machine, members: &[raft::Member]) -> MachineRole {
    match machine.member(members) {
        Some(member) if member.voter => MachineRole::Voter,
        Some(_) => MachineRole::Copy,
        None if machine.report.address.is_some() => MachineRole::Spare,
        None => MachineRole::Worker,
    }
}

pub fn is_reachable(member: &raft::Member) -> bool {
    member.reachable == Some(true)
}

pub fn is_caught_up(member: &raft::Member) -> bool {
    is_reachable(member) && member.lag.is_some_and(|lag| lag <= MAX_PROMOTION_LAG)
}

fn candidates<'a>(facts: &Facts<'a>) -> impl Iterator<Item = &'a Machine> {
    facts.machines.iter().copied().filter(|it| it.is_candidate())
}
