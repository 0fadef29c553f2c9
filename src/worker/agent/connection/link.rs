//! Connects the worker to the leader: controller selection, backoff and the registration handshake.

use std::{net::IpAddr, time::Duration};

use futures::StreamExt;
use rand::RngExt;

use super::credential::Credential;
use crate::system::machine::address_towards;
use drigs_client::rpc::{
    connector::Connector,
    dns::{self, LookupError},
    hub_client::{HubClient, Session},
    session::{ControllerMessage, Hello, Welcome, WorkerMessage},
};

/// The parameters of one try to connect to a controller and register this worker.
pub struct Link<'a> {
    pub address: &'a str,
    /// The addresses of all known controllers.
    pub members: &'a [String],
    pub credential: &'a Credential,
    pub own_address: Option<IpAddr>,
    pub hello: Hello,
}

/// The worker's open connection to the leader, after the leader has accepted its registration.
pub struct Joined {
    pub stream: Session,
    pub hub: HubClient,
    /// The address that this worker advertises to other workers.
    pub own_address: IpAddr,
    pub welcome: Welcome,
}

/// The reason why the worker's session with a controller ended or could not be opened.
pub enum SessionEnd {
    /// The controller is not the leader. Contains the leader's address, if known.
    Redirect(Option<String>),
    Refused {
        reason: String,
        retry: bool,
    },
    Failed(String),
    /// The worker's GPUs or the availability of Docker have changed, so it must register again.
    Outdated,
    Shutdown,
}

/// Chooses the next controller to connect to, and the delay before connecting.
#[derive(Clone, Debug)]
pub struct ControllerPicker {
    /// The addresses given with `--join`.
    seeds: Vec<String>,
    index: usize,
    /// The leader's address, as given by the last controller that redirected this worker.
    leader: Option<String>,
    failures: u32,
}

/// Timeout of the handshake, which includes committing the worker's registration.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a worker waits for a controller's DNS name to resolve before it tries another controller. The lookup continues in the
/// background, so that a later connection can use it.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);
const MIN_BACKOFF: Duration = Duration::from_millis(10);
/// Maximum delay between tries to reconnect to the controllers. A newly elected leader waits much longer than this for workers to
/// reconnect, so a healthy worker is not declared unreachable.
const MAX_BACKOFF: Duration = Duration::from_secs(2);

impl Link<'_> {
    pub async fn dial(self) -> Result<Joined, SessionEnd> {
        let timed_out = format!("registration with {} timed out", self.address);
        let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.join()).await;
        result.unwrap_or(Err(SessionEnd::Failed(timed_out)))
    }

    async fn join(self) -> Result<Joined, SessionEnd> {
        let Link { address, members, credential, own_address, mut hello } = self;
        let failed = SessionEnd::Failed;
        let hop = credential.connector().next_hop(address);
        if dns::resolve(hop, LOOKUP_TIMEOUT).await == Err(LookupError::Pending) {
            return Err(failed(format!(
                "cannot connect yet: the DNS lookup of {hop} has not returned an answer"
            )));
        }
        let opened = credential.open(address).await;
        let (hub, mut stream) = opened.map_err(|error| failed(error.to_string()))?;
        let others = members.iter().map(|member| credential.connector().next_hop(member));
        let all: Vec<_> = [hop].into_iter().chain(others).collect();
        let own_address = match own_address {
            Some(address) => address,
            None => address_towards(&all).await,
        };
        hello.registration.address = own_address.to_string();
        // A follower sends a redirect and closes the stream without reading, so read the reply even if the send fails.
        let _ = stream.outbound.send(WorkerMessage::Hello(Box::new(hello))).await;
        let reply = stream.inbound.next().await;
        let reply = reply.ok_or_else(|| failed(format!("{address} closed the session")))?;
        match reply.map_err(|error| failed(error.to_string()))? {
            ControllerMessage::Welcome(welcome) => Ok(Joined { stream, hub, own_address, welcome }),
            ControllerMessage::Redirect { leader } => Err(SessionEnd::Redirect(leader)),
            ControllerMessage::Refused { reason, retry } => {
                Err(SessionEnd::Refused { reason, retry })
            }
            ControllerMessage::Orders { .. }
            | ControllerMessage::OpenLog { .. }
            | ControllerMessage::CheckPaths(_)
            | ControllerMessage::HandOver(_)
            | ControllerMessage::DeletedJobs(_) => Err(failed(format!(
                "protocol error: controller {address} sent a request before it accepted this worker's registration"
            ))),
        }
    }
}

impl ControllerPicker {
    pub fn new(seeds: Vec<String>) -> Self {
        let index = rand::rng().random_range(0..seeds.len().max(1));
        ControllerPicker { seeds, index, leader: None, failures: 0 }
    }

    /// Returns the controller address to try next: the leader's if known, otherwise each `--join` address and known controller in
    /// turn. Skips names whose DNS lookup is pending, unless there are no others.
    pub fn next(&mut self, members: &[String], connector: &Connector) -> String {
        self.next_preferring(members, |name| dns::is_answered(connector.next_hop(name)))
    }

    fn next_preferring(
        &mut self,
        members: &[String],
        is_answered: impl Fn(&str) -> bool,
    ) -> String {
        if let Some(leader) = self.leader.take() {
            return leader;
        }
        let others = members.iter().filter(|member| !self.seeds.contains(member));
        let all: Vec<&String> = self.seeds.iter().chain(others).collect();
        let step = (1..=all.len()).find(|step| is_answered(all[(self.index + step) % all.len()]));
        self.index = (self.index + step.unwrap_or(1)) % all.len();
        all[self.index].clone()
    }

    /// Resets the backoff after a successful registration.
    pub fn connected(&mut self) {
        self.failures = 0;
    }

    /// Records the leader address to which a controller redirected this worker. `leader` is `None` if that controller knows none.
    pub fn redirect(&mut self, leader: Option<String>) {
        self.failures = self.failures.saturating_add(1);
        self.leader = leader;
    }

    pub fn failed(&mut self) {
        self.failures = self.failures.saturating_add(1);
    }

    /// Returns the delay before the next connection: exponential backoff with jitter.
    pub fn backoff(&self) -> Duration {
        if self.failures <= 1 && self.leader.is_some() {
            return Duration::ZERO;
        }
        let max = (MIN_BACKOFF * 2u32.pow(self.failures.min(8))).min(MAX_BACKOFF);
        max.mul_f64(rand::rng().random_range(0.5..1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotates_through_seeds_and_current_members() {
        let name = |name: &str| name.to_owned();
        let mut picker = ControllerPicker::new(vec![name("a"), name("b")]);
        let mut tried = |members: &[String]| {
            let mut round: Vec<String> = (0..12)
                .map(|_| picker.next_preferring(members, |name| name != "unanswered"))
                .collect();
            round.sort();
            round.dedup();
            round
        };
        assert_eq!(tried(&[]), ["a", "b"]);
        assert_eq!(tried(&[name("b"), name("c"), name("d")]), ["a", "b", "c", "d"]);
        assert_eq!(tried(&[name("d"), name("e")]), ["a", "b", "d", "e"], "c was removed");
        assert_eq!(tried(&[name("unanswered"), name("d")]), ["a", "b", "d"]);
    }
}
