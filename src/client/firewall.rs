//! The commands that open a machine's firewall to the lab's other machines.
//!
//! They allow addresses instead of ports, because NCCL and Gloo let the kernel choose their ports.

use std::net::IpAddr;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Firewall {
    Ufw,
    Firewalld,
    Nftables,
}

impl Firewall {
    pub const ALL: [Firewall; 3] = [Firewall::Ufw, Firewall::Firewalld, Firewall::Nftables];

    pub fn name(self) -> &'static str {
        match self {
            Firewall::Ufw => "ufw",
            Firewall::Firewalld => "firewalld",
            Firewall::Nftables => "nftables",
        }
    }

    /// Returns the shell command that admits `sources`. Without any, it has the word `ADDRESS` in their place.
    pub fn allow(self, sources: &[IpAddr]) -> String {
        let family = if sources.iter().any(IpAddr::is_ipv6) { "ip6" } else { "ip" };
        let one = |source: &str| match self {
            Firewall::Ufw => format!("sudo ufw allow from {source}"),
            Firewall::Firewalld => {
                format!("sudo firewall-cmd --permanent --zone=trusted --add-source={source}")
            }
            Firewall::Nftables => {
                format!("sudo nft insert rule inet filter input {family} saddr {source} accept")
            }
        };
        let command = match &Vec::from_iter(sources.iter().map(IpAddr::to_string))[..] {
            [] => one("ADDRESS"),
            [source] => one(source),
            all => format!("for a in {}; do {}; done", all.join(" "), one("$a")),
        };
        command + if self == Firewall::Firewalld { " && sudo firewall-cmd --reload" } else { "" }
    }

    /// Lists [`Self::allow`] of each firewall, for a machine whose firewall is unknown.
    pub fn allow_in_any(sources: &[IpAddr]) -> String {
        Self::ALL.map(|it| format!("`{}` for {}", it.allow(sources), it.name())).join(", or ")
    }
}
