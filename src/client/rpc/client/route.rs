//! Chooses the controller to call. Clones of a client share the choice, so when one clone fails over, all of them do.

use std::{collections::VecDeque, fmt, net::SocketAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::api::{ApiError, ErrorKind, services::without_port};
use crate::rpc::{
    client::retry::{Contact, FailedTry, TryError},
    connector::{Connector, GrpcChannel},
    dns::{self, LookupError},
    transport::{self, MESSAGE_LIMIT},
};

pub(super) type Stub = tonic::client::Grpc<GrpcChannel>;

/// A connection to one address of one controller.
#[derive(Clone)]
pub(super) struct Connection {
    number: u64,
    /// The controller's address, formatted for error messages.
    pub(super) address: String,
    pub(super) stub: Stub,
    /// The time of the last response on this connection.
    last_response: Arc<Mutex<Option<Instant>>>,
}

pub(super) struct Route {
    names: usize,
    current: Mutex<Option<Connection>>,
    /// The addresses of all controllers, comma-separated, as listed in the header of the latest response.
    members: Mutex<String>,
    search: tokio::sync::Mutex<Search>,
}

/// Finds the next controller address to try. Tries the configured host names first, then the addresses that the cluster reported.
/// The reported ones may be unreachable from this client, but are needed if the configured controllers have been removed.
struct Search {
    names: Vec<String>,
    turn: usize,
    /// Number of controller host names that the client has tried since any controller last responded.
    tried: usize,
    /// The time of the latest response from the controller that the client tried last, or `None` if that controller never
    /// responded. At the next failover, a time here resets the count of controllers that were tried without success.
    last_response: Arc<Mutex<Option<Instant>>>,
    name: String,
    addresses: VecDeque<SocketAddr>,
    opened: u64,
    connector: Connector,
}

impl Connection {
    pub(super) fn is(&self, other: &Connection) -> bool {
        self.number == other.number
    }

    pub(super) fn mark_response(&self) {
        *self.last_response.lock() = Some(Instant::now());
    }

    pub(super) fn responded_within(&self, period: Duration) -> bool {
        self.last_response.lock().is_some_and(|last_response| last_response.elapsed() < period)
    }
}

impl Route {
    /// Creates the failover state for the given controller addresses.
    ///
    /// # Errors
    /// `names` is empty, or a name is not `host:port`.
    pub(super) fn new(names: Vec<String>, connector: Connector) -> Result<Route, ApiError> {
        if names.is_empty() {
            let message = "no controller address given: set DRIGS_CONTROLLERS (such as 10.0.0.5:7070,10.0.0.6:7070)";
            return Err(ApiError::new(ErrorKind::Invalid, message));
        }
        names.iter().try_for_each(|name| transport::check_address(name))?;
        let count = names.len();
        let search = Search {
            names,
            turn: 0,
            tried: 0,
            last_response: Arc::default(),
            name: String::new(),
            addresses: VecDeque::new(),
            opened: 0,
            connector,
        };
        Ok(Route {
            names: count,
            current: Mutex::new(None),
            members: Mutex::default(),
            search: tokio::sync::Mutex::new(search),
        })
    }

    /// Returns the connection to the current controller, or picks the next controller if there is none. The socket opens on first
    /// use. The `skipped` callback is told of each host name that did not resolve.
    pub(super) async fn connection(
        &self,
        skipped: impl FnMut(FailedTry),
    ) -> Result<Connection, TryError> {
        if let Some(connection) = &*self.current.lock() {
            return Ok(connection.clone());
        }
        let mut search = self.search.lock().await;
        if let Some(connection) = &*self.current.lock() {
            return Ok(connection.clone());
        }
        let members = self.members.lock().clone();
        let connection = search.next(&members, skipped).await?;
        *self.current.lock() = Some(connection.clone());
        Ok(connection)
    }

    /// Records the list of all controllers' addresses that came with a response.
    pub(super) fn set_members(&self, latest: &str) {
        let mut members = self.members.lock();
        if *members != latest {
            latest.clone_into(&mut members);
        }
    }

    /// Returns the controller addresses from the latest response.
    pub(super) fn members(&self) -> Vec<String> {
        let members = self.members.lock();
        members.split_terminator(',').map(str::to_owned).collect()
    }

    /// Returns how many controller addresses the client was configured with.
    pub(super) fn names(&self) -> usize {
        self.names
    }

    /// Stops using `connection`, so that the next call picks another controller. Does nothing if another call has already replaced
    /// it.
    pub(super) fn abandon(&self, connection: &Connection) {
        let mut current = self.current.lock();
        if current.as_ref().is_some_and(|known| known.number == connection.number) {
            *current = None;
        }
    }
}

impl Search {
    async fn next(
        &mut self,
        members: &str,
        skipped: impl FnMut(FailedTry),
    ) -> Result<Connection, TryError> {
        if self.addresses.is_empty() {
            self.resolve_next(members, skipped).await?;
        }
        let unknown = || TryError::Unavailable(unresolved(&self.name, LookupError::Unknown));
        let address = self.addresses.pop_front().ok_or_else(unknown)?;
        // A proxy resolves the controller's name itself.
        let (target, address) = match self.connector.next_hop(&self.name) == self.name {
            true => (address.to_string(), label(&self.name, address)),
            false => {
                self.addresses.clear();
                (self.name.clone(), self.name.clone())
            }
        };
        let endpoint = transport::endpoint(&target).map_err(TryError::Final)?;
        self.opened += 1;
        self.last_response = Arc::default();
        let channel = self.connector.open_resolved(&endpoint, Some(without_port(&self.name)));
        let stub = Stub::new(channel).max_decoding_message_size(MESSAGE_LIMIT);
        Ok(Connection {
            number: self.opened,
            address,
            stub,
            last_response: self.last_response.clone(),
        })
    }

    /// Advances to the next controller host name that resolves.
    async fn resolve_next(
        &mut self,
        members: &str,
        mut skipped: impl FnMut(FailedTry),
    ) -> Result<(), TryError> {
        if self.last_response.lock().take().is_some() {
            self.tried = 0;
        }
        let is_new = |member: &&str| !member.is_empty() && self.names.iter().all(|it| it != member);
        let others: Vec<&str> = members.split(',').filter(is_new).collect();
        let position = (self.turn, self.tried);
        let round: Vec<String> =
            (0..self.names.len() + others.len()).map(|_| self.next_name(&others)).collect();
        (self.turn, self.tried) = position;
        let mut outcome = Ok(());
        let hops: Vec<_> = round.iter().map(|it| self.connector.next_hop(it).to_owned()).collect();
        for result in dns::resolve_first(&hops).await {
            if let Err(previous) = outcome {
                skipped(previous);
            }
            self.name = self.next_name(&others);
            outcome = result
                .map(|addresses| self.addresses = addresses.into())
                .map_err(|error| unresolved(self.connector.next_hop(&self.name), error));
        }
        outcome.map_err(TryError::Unavailable)
    }

    fn next_name(&mut self, others: &[&str]) -> String {
        let position = self.tried % (self.names.len() + others.len());
        self.tried += 1;
        if let Some(other) = position.checked_sub(self.names.len()) {
            return others[other].to_owned();
        }
        let name = self.names[self.turn].clone();
        self.turn = (self.turn + 1) % self.names.len();
        name
    }
}

fn unresolved(name: &str, error: LookupError) -> FailedTry {
    FailedTry { address: name.to_owned(), reason: error.to_string(), contact: Contact::Unreachable }
}

fn label(name: &str, address: SocketAddr) -> String {
    if address.to_string() == name {
        name.to_owned()
    } else {
        format!("{name} at {}", address.ip())
    }
}

impl fmt::Debug for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let current = self.current.lock().as_ref().map(|connection| connection.address.clone());
        f.debug_struct("Route").field("present", &current).finish_non_exhaustive()
    }
}
