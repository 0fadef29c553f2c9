//! The way to the leader: whom to ask next, and how long to wait before.

use std::{net::IpAddr, time::Duration};

use futures::StreamExt;
use rand::RngExt;

use crate::rpc::{
    dns::{self, LookupError},
    hub_client::{HubClient, Session},
    session::{ControllerMessage, Hello, Welcome, WorkerMessage},
};
use crate::worker::{credential::Credential, machine::address_towards};

/// One try to join.
pub struct Link {
    address: String,
    /// Others that this worker knows of.
    members: Vec<String>,
    credential: Credential,
    own_address: Option<IpAddr>,
    hello: Hello,
}

/// A session that a leader has welcomed, and the connection it came over.
pub struct Joined {
    pub stream: Session,
    pub hub: HubClient,
    /// By which this worker is known to the others.
    pub own_address: IpAddr,
}

/// Why a try came to nothing.
pub enum Refusal {
    /// The controller does not lead; it names the one that does, if there is one.
    Elsewhere(Option<String>),
    Refused {
        reason: String,
        retry: bool,
    },
    Broken(String),
}

/// Whom to ask next.
#[derive(Clone, Debug)]
pub struct Way {
    /// Those of `--join`.
    named: Vec<String>,
    turn: usize,
    /// Where the leader is said to be.
    leader: Option<String>,
    failures: u32,
}

/// How long a controller may take to welcome a worker: its registration must be committed first.
const WELCOME_DEADLINE: Duration = Duration::from_secs(5);
/// How long a worker waits for DNS before it tries another controller. A later attempt uses the result of the lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);
const FIRST_PAUSE: Duration = Duration::from_millis(10);
/// A new leader waits a whole lease for its workers: this is well within.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

impl Link {
    pub fn new(
        address: String,
        members: Vec<String>,
        credential: Credential,
        own_address: Option<IpAddr>,
        hello: Hello,
    ) -> Self {
        Link { address, members, credential, own_address, hello }
    }

    pub async fn dial(self) -> Result<(Joined, Welcome), Refusal> {
        let address = self.address.clone();
        match tokio::time::timeout(WELCOME_DEADLINE, self.join()).await {
            Ok(joined) => joined,
            Err(_) => Err(Refusal::Broken(format!("{address} did not answer in time"))),
        }
    }

    async fn join(mut self) -> Result<(Joined, Welcome), Refusal> {
        let broken = |error: &dyn std::fmt::Display| Refusal::Broken(error.to_string());
        if dns::resolve(&self.address, LOOKUP_TIMEOUT).await == Err(LookupError::Pending) {
            return Err(Refusal::Broken(format!("DNS has not answered for {} yet", self.address)));
        }
        let opened = self.credential.open(&self.address).await;
        let (hub, mut stream) = opened.map_err(|error| broken(&error))?;
        let own_address = match self.own_address {
            Some(address) => address,
            None => {
                let all = [&self.address].into_iter().chain(&self.members);
                address_towards(&all.map(String::as_str).collect::<Vec<_>>()).await
            }
        };
        self.hello.registration.address = own_address.to_string();
        let hello = WorkerMessage::Hello(Box::new(self.hello));
        // A controller that does not lead says where to go, and hangs up, without listening first: what it said counts.
        let _ = stream.outbound.send(hello).await;
        match stream.inbound.next().await {
            Some(Ok(ControllerMessage::Welcome(welcome))) => {
                Ok((Joined { stream, hub, own_address }, welcome))
            }
            Some(Ok(ControllerMessage::Redirect { leader })) => Err(Refusal::Elsewhere(leader)),
            Some(Ok(ControllerMessage::Refused { reason, retry })) => {
                Err(Refusal::Refused { reason, retry })
            }
            Some(Ok(ControllerMessage::Orders { .. } | ControllerMessage::OpenLog { .. })) => {
                Err(Refusal::Broken(format!("{} gave orders before a welcome", self.address)))
            }
            Some(Err(error)) => Err(broken(&error)),
            None => Err(Refusal::Broken(format!("{} ended the session", self.address))),
        }
    }
}

impl Way {
    pub fn new(named: Vec<String>) -> Self {
        let turn = rand::rng().random_range(0..named.len().max(1));
        Way { named, turn, leader: None, failures: 0 }
    }

    /// The leader, as far as known; otherwise one after the other: those of `--join`, and `members`, which a leader named
    /// last. Names that DNS has not answered for are skipped while there are others.
    pub fn next(&mut self, members: &[String]) -> String {
        self.next_preferring(members, dns::is_answered)
    }

    fn next_preferring(
        &mut self,
        members: &[String],
        is_answered: impl Fn(&str) -> bool,
    ) -> String {
        if let Some(leader) = self.leader.take() {
            return leader;
        }
        let others = members.iter().filter(|member| !self.named.contains(member));
        let all: Vec<&String> = self.named.iter().chain(others).collect();
        let step = (1..=all.len()).find(|step| is_answered(all[(self.turn + step) % all.len()]));
        self.turn = (self.turn + step.unwrap_or(1)) % all.len();
        all[self.turn].clone()
    }

    /// A leader welcomed this worker.
    pub fn arrived(&mut self) {
        self.failures = 0;
    }

    /// A controller named the leader, or knows none just now.
    pub fn follow(&mut self, leader: Option<String>) {
        self.failures = self.failures.saturating_add(1);
        self.leader = leader;
    }

    pub fn failed(&mut self) {
        self.failures = self.failures.saturating_add(1);
    }

    /// Longer with each failure, and never the same for all workers of a cluster.
    pub fn pause(&self) -> Duration {
        if self.failures <= 1 && self.leader.is_some() {
            return Duration::ZERO;
        }
        let longest = (FIRST_PAUSE * 2u32.pow(self.failures.min(8))).min(LONGEST_PAUSE);
        longest.mul_f64(rand::rng().random_range(0.5..1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_took_over_is_asked_as_well() {
        let name = |name: &str| name.to_owned();
        let mut way = Way::new(vec![name("a"), name("b")]);
        let mut asked = |members: &[String]| {
            let mut round: Vec<String> = (0..12)
                .map(|_| way.next_preferring(members, |name| name != "unanswered"))
                .collect();
            round.sort();
            round.dedup();
            round
        };
        assert_eq!(asked(&[]), ["a", "b"]);
        assert_eq!(asked(&[name("b"), name("c"), name("d")]), ["a", "b", "c", "d"]);
        assert_eq!(asked(&[name("d"), name("e")]), ["a", "b", "d", "e"], "c is gone");
        assert_eq!(asked(&[name("unanswered"), name("d")]), ["a", "b", "d"]);
    }
}
