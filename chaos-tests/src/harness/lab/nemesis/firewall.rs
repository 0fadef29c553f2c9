//! A machine's firewall. A reboot removes it.

use anyhow::Context as _;

use crate::harness::lab::machine::Machine;

/// Drops the incoming packets that match `condition`, in the syntax of nft(8).
pub fn block(machine: &Machine, condition: &str) -> anyhow::Result<()> {
    let rules = format!(
        "add table ip lab; add chain ip lab input {{ type filter hook input priority 0; }}; \
         add rule ip lab input iifname eth0 {condition} counter drop"
    );
    machine.run(&["nft", &rules], 30).map(drop)
}

/// Returns the number of packets that [`block`] has dropped.
pub fn dropped(machine: &Machine) -> anyhow::Result<u64> {
    let rules = machine.run(&["nft", "list ruleset"], 30)?;
    let count = rules.split_whitespace().skip_while(|word| *word != "packets").nth(1);
    Ok(count.context("the firewall has no counter")?.parse()?)
}
