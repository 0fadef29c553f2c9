//! Network faults: partitions, and packet loss, delay, duplication and reordering.

use std::{collections::BTreeSet, net::Ipv4Addr, time::Duration};

use rand::RngExt as _;

use super::injection::{Injection, Role};
use crate::harness::{
    cluster::PORT,
    hosts::Host,
    network::{Effect, Rule, RuleGuard},
};

/// Isolates the leader from all other hosts.
pub async fn partition_leader(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let leader = injection.find(Role::Leader).await?;
    let others = all_but(injection, &[leader]);
    let target = format!("leader, {}, | all others", injection.describe(leader));
    inject_network_fault(injection, &target, both_ways(&[leader], &others, None), Effect::Drop)
        .await
}

/// Cuts the link between the leader and one follower. All other links work.
pub async fn partition_pair(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let leader = injection.find(Role::Leader).await?;
    let follower = injection.follower_of(leader);
    let target =
        format!("leader, {}, | {}", injection.describe(leader), injection.describe(follower));
    inject_network_fault(injection, &target, both_ways(&[leader], &[follower], None), Effect::Drop)
        .await
}

/// Splits the followers, workers and clients into two groups that only the leader can both reach.
pub async fn bridge(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let leader = injection.find(Role::Leader).await?;
    let mut one: Vec<Host> = Vec::new();
    let mut other: Vec<Host> = Vec::new();
    let cluster = &injection.world.cluster;
    let followers = cluster.controllers().filter(|host| *host != leader);
    let clients = std::iter::once(Host::Clients);
    for (number, host) in followers.chain(cluster.workers()).chain(clients).enumerate() {
        if number % 2 == 0 { one.push(host) } else { other.push(host) }
    }
    let target = format!("a partition bridged by the leader, {}", injection.describe(leader));
    inject_network_fault(injection, &target, both_ways(&one, &other, None), Effect::Drop).await
}

/// Drops all packets to the leader, or all packets from it.
pub async fn one_way(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let leader = injection.find(Role::Leader).await?;
    let others = all_but(injection, &[leader]);
    let name = format!("the leader, {},", injection.describe(leader));
    let (target, pair) = if injection.rng.random_bool(0.5) {
        (format!("{name} receives nothing"), (others, vec![leader]))
    } else {
        (format!("{name} reaches nobody"), (vec![leader], others))
    };
    inject_network_fault(
        injection,
        &target,
        vec![PacketFilter { from: pair.0, to: pair.1, port: None }],
        Effect::Drop,
    )
    .await
}

/// Blocks the leader's gRPC port for its peers only, or for workers and clients only.
pub async fn port_only(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let leader = injection.find(Role::Leader).await?;
    let peers: Vec<Host> =
        injection.world.cluster.controllers().filter(|host| *host != leader).collect();
    let name = format!("the leader, {},", injection.describe(leader));
    let (target, blocked) = if injection.rng.random_bool(0.5) {
        (format!("the port of {name} is blocked for its peers"), peers)
    } else {
        let mut known = peers;
        known.push(leader);
        (
            format!("the port of {name} is blocked for workers and clients"),
            all_but(injection, &known),
        )
    };
    inject_network_fault(
        injection,
        &target,
        both_ways(&[leader], &blocked, Some(PORT)),
        Effect::Drop,
    )
    .await
}

/// Silently drops the leader's existing connections, as when a NAT loses its state. New connections work.
pub async fn half_open(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let leader = injection.find(Role::Leader).await?;
    let others = all_but(injection, &[leader]);
    let target = format!("connections of the leader, {}", injection.describe(leader));
    inject_network_fault(
        injection,
        &target,
        both_ways(&[leader], &others, None),
        Effect::DropExisting,
    )
    .await
}

pub async fn delay(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let min = Duration::from_millis(injection.rng.random_range(1..=30));
    let max = min + Duration::from_millis(injection.rng.random_range(1..=60));
    let all = all_but(injection, &[]);
    let target = format!("all hosts, {min:?} to {max:?} each way");
    inject_network_fault(injection, &target, among(&all), Effect::Delay { min, max }).await
}

pub async fn loss(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let chance = injection.rng.random_range(0.01..0.15);
    let all = all_but(injection, &[]);
    let target = format!("all hosts, {:.0} %", chance * 100.0);
    inject_network_fault(injection, &target, among(&all), Effect::Lose(chance)).await
}

/// Delays some packets so that others overtake them.
pub async fn reorder(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let (chance, max_delay) = (injection.rng.random_range(0.02..0.3), random_delay(injection));
    affect_all_hosts(injection, Effect::Reorder { chance, max_delay }).await
}

/// Delivers some packets twice.
pub async fn duplicate(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let (chance, max_delay) = (injection.rng.random_range(0.02..0.3), random_delay(injection));
    affect_all_hosts(injection, Effect::Duplicate { chance, max_delay }).await
}

fn random_delay(injection: &mut Injection<'_>) -> Duration {
    Duration::from_millis(injection.rng.random_range(2..=40))
}

async fn affect_all_hosts(injection: &mut Injection<'_>, effect: Effect) -> anyhow::Result<()> {
    let all = all_but(injection, &[]);
    inject_network_fault(injection, &format!("all hosts: {effect:?}"), among(&all), effect).await
}

/// Selects packets by source, destination and port.
pub struct PacketFilter {
    from: Vec<Host>,
    to: Vec<Host>,
    port: Option<u16>,
}

pub fn both_ways(one: &[Host], other: &[Host], port: Option<u16>) -> Vec<PacketFilter> {
    let way = |from: &[Host], to: &[Host]| PacketFilter { from: from.into(), to: to.into(), port };
    vec![way(one, other), way(other, one)]
}

fn among(all: &[Host]) -> Vec<PacketFilter> {
    vec![PacketFilter { from: all.into(), to: all.into(), port: None }]
}

pub fn all_but(injection: &Injection<'_>, without: &[Host]) -> Vec<Host> {
    injection.world.hosts.all().filter(|host| !without.contains(host)).collect()
}

pub async fn inject_network_fault(
    injection: &Injection<'_>,
    target: &str,
    filters: Vec<PacketFilter>,
    effect: Effect,
) -> anyhow::Result<()> {
    injection.begin(target);
    let rules = add_rules(injection, &filters, &effect);
    injection.wait().await;
    if rules.hits() > 0 {
        injection.observed(format!("{} packets", rules.hits()));
    }
    drop(rules);
    injection.healed();
    Ok(())
}

pub fn add_rules(
    injection: &Injection<'_>,
    filters: &[PacketFilter],
    effect: &Effect,
) -> RuleGuard {
    let hosts = &injection.world.hosts;
    let addresses = |group: &[Host]| -> BTreeSet<Ipv4Addr> {
        group.iter().map(|host| hosts.address(*host)).collect()
    };
    let rule = |it: &PacketFilter| Rule {
        from: addresses(&it.from),
        to: addresses(&it.to),
        port: it.port,
        effect: effect.clone(),
    };
    hosts.rules.add(filters.iter().map(rule).collect::<Vec<_>>())
}
