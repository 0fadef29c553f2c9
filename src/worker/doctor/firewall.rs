//! Finds firewalls between this machine and the lab's others.

use std::net::IpAddr;

use futures::future::join_all;

use super::{Check, blocking, tool_output};
use crate::system::reachability;
use drigs_client::{api::WorkerView, firewall::Firewall};
use drigs_core::model::counted;

const NAME: &str = "firewall";

/// Calls the workers with which `own` can share a job, and reads this machine's rules.
pub async fn checks(own: Option<&WorkerView>, all: &[WorkerView]) -> Vec<Check> {
    let network =
        |it: &WorkerView| it.labels.get("network").cloned().or((!it.ephemeral).then(String::new));
    let address =
        |it: &WorkerView| it.node_address.parse().ok().filter(|it: &IpAddr| !it.is_loopback());
    let group =
        all.iter().filter(|it| network(it).is_some() && network(it) == own.and_then(network));
    let group = Vec::from_iter(group.filter_map(|it| Some((it, address(it)?))));
    let others = |than: Option<IpAddr>| {
        Vec::from_iter(group.iter().map(|it| it.1).filter(|it| Some(*it) != than))
    };
    let sources = others(own.and_then(address));
    let peers = Vec::from_iter(
        group.iter().filter(|(it, at)| sources.contains(at) && it.status != "UNREACHABLE"),
    );
    let calls = peers.iter().map(async |(WorkerView { name, .. }, at)| {
        let cause = reachability::obstacle(*at).await?;
        let fix = format!("on {name}, run {}", Firewall::allow_in_any(&others(Some(*at))));
        Some(Check::warning(
            NAME,
            format!("ranks on this machine cannot connect to {name} ({cause})"),
            fix,
        ))
    });
    let mut checks = Vec::from_iter(join_all(calls).await.into_iter().flatten());
    if checks.is_empty() && !peers.is_empty() {
        checks.push(Check::ok(
            NAME,
            format!(
                "ranks on this machine can connect to {}; `drigs doctor` there tests the other direction",
                counted(peers.len(), "other machine")
            ),
        ));
    }
    checks.extend(blocking(move || own_rules(sources)).await);
    checks
}

/// No packet can test this machine's own firewall from here, so this only looks for rules that name the other machines.
fn own_rules(mut sources: Vec<IpAddr>) -> Option<Check> {
    let (firewall, rules) =
        Firewall::ALL.into_iter().find_map(|it| Some((it, active_rules(it)?)))?;
    let is_alone = sources.is_empty();
    sources.retain(|source| !rules.split([' ', '\t', '\n', ',']).any(|word| covers(word, *source)));
    let message = format!(
        "{} is active, and may block the lab's other machines; `drigs doctor` on one of them tests that",
        firewall.name()
    );
    let each = if is_alone {
        " with the address of each other machine, unless you have; this check knows them only with a login"
    } else {
        ""
    };
    let fix = format!(
        "run `{}`{each}. Users need only a controller's ports, by default 7070 and 8000",
        firewall.allow(&sources)
    );
    (is_alone || !sources.is_empty()).then(|| Check::warning(NAME, message, fix))
}

/// Returns the rules of a firewall that denies by default. Only root can read those of ufw and nftables.
fn active_rules(firewall: Firewall) -> Option<String> {
    let run =
        |command: &[&str]| tool_output("/usr/bin/env", &[&["LC_ALL=C"], command].concat()).ok();
    match firewall {
        Firewall::Ufw => run(&["ufw", "status", "verbose"])
            .filter(|it| it.contains("Status: active") && !it.contains("allow (incoming)")),
        Firewall::Firewalld => run(&["firewall-cmd", "--get-active-zones"]),
        Firewall::Nftables => {
            let denies = |line: &str| line.contains("hook input") && line.contains("policy drop");
            run(&["nft", "list", "ruleset"]).filter(|it| it.lines().any(denies))
        }
    }
}

/// Whether `word` is the address, or a subnet with it.
fn covers(word: &str, address: IpAddr) -> bool {
    let (network, length) = word.split_once('/').unwrap_or((word, "128"));
    let common_bits = match (network.parse(), address) {
        (Ok(same), _) if same == address => return true,
        (Ok(IpAddr::V4(a)), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (Ok(IpAddr::V6(a)), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return false,
    };
    length.parse().is_ok_and(|it: u32| it <= common_bits)
}
