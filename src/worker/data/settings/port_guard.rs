//! Keeps other users and other machines from the port of a private service. The agent still reaches it for the gateways.

use std::io;

use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use crate::system::nftables::{Family, Hook, Match, Table, Verdict};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortGuard {
    pub port: u16,
    pub network: Network,
    /// Whether the job must not start without the guard.
    pub is_required: bool,
}

/// Where a service listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Network {
    /// In the machine's network, as this user.
    Host { uid: u32 },
    /// In a container with this MAC address, on one of the machine's bridges.
    Bridge { mac: [u8; 6] },
}

impl PortGuard {
    /// Guards the port until the result is dropped. `name` must be unique on the machine.
    ///
    /// # Errors
    /// The process lacks `CAP_NET_ADMIN`, or the kernel lacks a part of nf_tables.
    pub fn load(&self, name: &str) -> io::Result<Table> {
        let connects = Match::ConnectsTo(self.port);
        match self.network {
            Network::Host { uid } => {
                let local = || vec![connects, Match::ToLoopback];
                let allow = |uid| {
                    (Hook::Output, [local(), vec![Match::Uid(uid)]].concat(), Verdict::Accept)
                };
                let mut rules = Vec::from([uid, geteuid().as_raw(), 0].map(allow));
                rules.push((Hook::Output, local(), Verdict::Reset));
                rules.push((Hook::Input, vec![connects, Match::NotFromLoopback], Verdict::Reset));
                Table::load(name, Family::Inet, &rules)
            }
            // This hook sees the packets of the machine and of other containers. The agent connects from inside the container.
            Network::Bridge { mac } => {
                let rule = (Hook::Postrouting, vec![Match::ToMac(mac), connects], Verdict::Drop);
                Table::load(name, Family::Bridge, &[rule])
            }
        }
    }

    /// Returns the message of a service that does not start, because its port cannot be guarded.
    pub fn refusal(cause: &str) -> String {
        format!(
            "this worker cannot keep other users from the service's port, because {cause}. Use another worker, or add --service-open-port and give the server a password of its own"
        )
    }
}
