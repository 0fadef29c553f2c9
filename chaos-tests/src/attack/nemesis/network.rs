//! Network faults: partitions, and packet loss, delay, duplication and reordering.

use std::{collections::BTreeSet, net::Ipv4Addr, time::Duration};

use rand::RngExt as _;

use super::{Role, Strike};
use crate::attack::{
    cluster::PORT,
    hosts::Host,
    network::{Disturbance, Effect, Rule},
};

/// Isolates the leader from all other hosts.
pub async fn partition_leader(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let leader = strike.find(Role::Leader).await?;
    let others = strike.all_but(&[leader]);
    let target = format!("leader, {}, | all others", strike.describe(leader));
    strike.disturb(&target, both_ways(&[leader], &others, None), Effect::Drop).await
}

/// Cuts the link between the leader and one follower. All other links work.
pub async fn partition_pair(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let leader = strike.find(Role::Leader).await?;
    let follower = strike.follower_of(leader);
    let target = format!("leader, {}, | {}", strike.describe(leader), strike.describe(follower));
    strike.disturb(&target, both_ways(&[leader], &[follower], None), Effect::Drop).await
}

/// Splits the followers, workers and clients into two groups that only the leader can both reach.
pub async fn bridge(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let leader = strike.find(Role::Leader).await?;
    let mut one: Vec<Host> = Vec::new();
    let mut other: Vec<Host> = Vec::new();
    let cluster = &strike.world.cluster;
    let followers = cluster.controllers().filter(|host| *host != leader);
    let clients = std::iter::once(Host::Clients);
    for (number, host) in followers.chain(cluster.workers()).chain(clients).enumerate() {
        if number % 2 == 0 { one.push(host) } else { other.push(host) }
    }
    let target = format!("two halves with the leader, {}, in both", strike.describe(leader));
    strike.disturb(&target, both_ways(&one, &other, None), Effect::Drop).await
}

/// Drops all packets to the leader, or all packets from it.
pub async fn one_way(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let leader = strike.find(Role::Leader).await?;
    let others = strike.all_but(&[leader]);
    let name = format!("the leader, {},", strike.describe(leader));
    let (target, pair) = if strike.dice.random_bool(0.5) {
        (format!("{name} receives nothing"), (others, vec![leader]))
    } else {
        (format!("{name} reaches nobody"), (vec![leader], others))
    };
    strike
        .disturb(&target, vec![Between { from: pair.0, to: pair.1, port: None }], Effect::Drop)
        .await
}

/// Blocks the leader's gRPC port for its peers only, or for workers and clients only.
pub async fn port_only(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let leader = strike.find(Role::Leader).await?;
    let peers: Vec<Host> =
        strike.world.cluster.controllers().filter(|host| *host != leader).collect();
    let name = format!("the leader, {},", strike.describe(leader));
    let (target, shut_to) = if strike.dice.random_bool(0.5) {
        (format!("the port of {name} is blocked for its peers"), peers)
    } else {
        let mut known = peers;
        known.push(leader);
        (format!("the port of {name} is blocked for workers and clients"), strike.all_but(&known))
    };
    strike.disturb(&target, both_ways(&[leader], &shut_to, Some(PORT)), Effect::Drop).await
}

/// Silently drops the leader's existing connections, as when a NAT loses its state. New connections work.
pub async fn half_open(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let leader = strike.find(Role::Leader).await?;
    let others = strike.all_but(&[leader]);
    let target = format!("connections of the leader, {}", strike.describe(leader));
    strike.disturb(&target, both_ways(&[leader], &others, None), Effect::Forget).await
}

pub async fn delay(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let least = Duration::from_millis(strike.dice.random_range(1..=30));
    let most = least + Duration::from_millis(strike.dice.random_range(1..=60));
    let all = strike.all_but(&[]);
    let target = format!("all hosts, {least:?} to {most:?} each way");
    strike.disturb(&target, among(&all), Effect::Delay { least, most }).await
}

pub async fn loss(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let chance = strike.dice.random_range(0.01..0.15);
    let all = strike.all_but(&[]);
    let target = format!("all hosts, {:.0} %", chance * 100.0);
    strike.disturb(&target, among(&all), Effect::Lose(chance)).await
}

/// Delays some packets so that others overtake them.
pub async fn reorder(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let (chance, late) = (strike.dice.random_range(0.02..0.3), lateness(strike));
    everyone(strike, Effect::Reorder { chance, late }).await
}

/// Delivers some packets twice.
pub async fn duplicate(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let (chance, late) = (strike.dice.random_range(0.02..0.3), lateness(strike));
    everyone(strike, Effect::Duplicate { chance, late }).await
}

fn lateness(strike: &mut Strike<'_>) -> Duration {
    Duration::from_millis(strike.dice.random_range(2..=40))
}

async fn everyone(strike: &mut Strike<'_>, effect: Effect) -> anyhow::Result<()> {
    let all = strike.all_but(&[]);
    strike.disturb(&format!("all hosts: {effect:?}"), among(&all), effect).await
}

/// Selects packets by source, destination and port.
pub struct Between {
    from: Vec<Host>,
    to: Vec<Host>,
    port: Option<u16>,
}

pub fn both_ways(one: &[Host], other: &[Host], port: Option<u16>) -> Vec<Between> {
    let way = |from: &[Host], to: &[Host]| Between { from: from.into(), to: to.into(), port };
    vec![way(one, other), way(other, one)]
}

fn among(all: &[Host]) -> Vec<Between> {
    vec![Between { from: all.into(), to: all.into(), port: None }]
}

impl Strike<'_> {
    pub fn all_but(&self, without: &[Host]) -> Vec<Host> {
        self.world.hosts.all().filter(|host| !without.contains(host)).collect()
    }

    pub async fn disturb(
        &mut self,
        target: &str,
        between: Vec<Between>,
        effect: Effect,
    ) -> anyhow::Result<()> {
        self.begin(target);
        let disturbance = self.lay(&between, &effect);
        self.wait().await;
        if disturbance.met() > 0 {
            self.met(format!("{} packets", disturbance.met()));
        }
        drop(disturbance);
        self.healed();
        Ok(())
    }

    pub fn lay(&self, between: &[Between], effect: &Effect) -> Disturbance {
        let hosts = &self.world.hosts;
        let addresses = |of: &[Host]| -> BTreeSet<Ipv4Addr> {
            of.iter().map(|host| hosts.address(*host)).collect()
        };
        let rule = |it: &Between| Rule {
            from: addresses(&it.from),
            to: addresses(&it.to),
            port: it.port,
            effect: effect.clone(),
        };
        hosts.rules.disturb(between.iter().map(rule).collect::<Vec<_>>())
    }
}
