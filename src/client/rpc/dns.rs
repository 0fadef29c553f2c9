//! Name resolution that keeps an unresponsive DNS server from delaying a failover.
//!
//! `getaddrinfo` cannot be cancelled, and blocks for 10 s or more when DNS does not answer. Lookups therefore run on detached
//! threads: on Tokio's blocking pool they would delay the process's exit and compete with file I/O. Every connection looks its
//! name up again, but uses the last known addresses when the answer is late.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    thread,
    time::{Duration, Instant},
};

use futures::future::{select_all, select_ok};
use parking_lot::Mutex;
use tokio::{net::TcpStream, sync::watch, time};

/// How long to wait for a new DNS lookup before falling back to cached addresses or to another host name.
const HEAD_START: Duration = Duration::from_millis(25);
/// How long to wait for DNS when there is no cached address or other host name to use. The caller then gets an error, but the
/// lookup continues.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How long a DNS lookup may be pending before a second lookup of the same name may start in parallel. The second lookup gets an
/// answer quickly if the DNS server has recovered in the meantime.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MAX_THREADS_PER_NAME: usize = 32;
/// Size limit of the DNS cache. Above it, all names without a running lookup are evicted.
const MAX_NAMES: usize = 256;
/// The delay between connection attempts to the addresses of one name (RFC 8305).
const CONNECT_STAGGER: Duration = Duration::from_millis(50);

static NAMES: Mutex<BTreeMap<String, watch::Sender<NameState>>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    #[error("the host name cannot be resolved")]
    Unknown,
    #[error("the host name was not resolved in time")]
    Pending,
}

/// The result of a DNS lookup: at least one address, or an error.
pub type Resolved = Result<Vec<SocketAddr>, LookupError>;

#[derive(Default)]
struct NameState {
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    /// Whether the last completed DNS lookup failed.
    failed: bool,
    pending: Option<Pending>,
    threads: usize,
}

/// The start times of the oldest and the newest unanswered DNS lookup of one name.
#[derive(Clone, Copy)]
struct Pending {
    first: Instant,
    latest: Instant,
}

impl NameState {
    /// Registers the start of a DNS lookup of this host name. Returns `false`, and changes nothing, if the caller must not start
    /// one because a recent lookup is still pending or too many are running.
    fn begin(&mut self, now: Instant) -> bool {
        let is_recent = self.pending.is_some_and(|pending| now < pending.latest + RETRY_INTERVAL);
        if is_recent || self.threads >= MAX_THREADS_PER_NAME {
            return false;
        }
        let first = self.pending.map_or(now, |pending| pending.first);
        self.pending = Some(Pending { first, latest: now });
        self.threads += 1;
        true
    }

    /// Records the result of the DNS lookup that began at `started`. An empty `addresses` means that it failed. A failure is
    /// ignored if a newer lookup has started.
    fn finish(&mut self, started: Instant, addresses: Vec<SocketAddr>) {
        self.threads -= 1;
        if !addresses.is_empty() {
            (self.addresses, self.failed, self.pending) = (addresses, false, None);
        } else if self.pending.is_some_and(|pending| pending.latest == started) {
            (self.failed, self.pending) = (true, None);
        }
    }

    fn remaining_wait(&self, timeout: Duration, now: Instant) -> Duration {
        let Some(Pending { first, latest }) = self.pending else { return Duration::ZERO };
        let timeout = if self.addresses.is_empty() { timeout } else { Duration::ZERO };
        (first + timeout).max(latest + HEAD_START).saturating_duration_since(now)
    }

    fn result(&self) -> Resolved {
        match (self.pending, self.addresses.is_empty()) {
            (None, _) if self.failed => Err(LookupError::Unknown),
            (_, true) => Err(LookupError::Pending),
            (_, false) => Ok(self.addresses.clone()),
        }
    }
}

fn start_lookup(name: &str) -> watch::Receiver<NameState> {
    let state = {
        let mut names = NAMES.lock();
        if names.len() > MAX_NAMES {
            names.retain(|_, state| state.borrow().threads > 0);
        }
        names.entry(name.to_owned()).or_default().clone()
    };
    let started = Instant::now();
    if state.send_if_modified(|state| state.begin(started)) {
        let (name, shared) = (name.to_owned(), state.clone());
        let spawned = thread::Builder::new().name(String::from("dns")).spawn(move || {
            let addresses = name.to_socket_addrs().into_iter().flatten().collect();
            shared.send_modify(|state| state.finish(started, addresses));
        });
        if spawned.is_err() {
            state.send_modify(|state| state.finish(started, Vec::new()));
        }
    }
    state.subscribe()
}

/// Resolves `host:port` to socket addresses.
///
/// Concurrent calls for the same name share one DNS lookup, and `timeout` counts from the start of that lookup. During a DNS
/// outage, only the first call therefore waits for the whole timeout.
///
/// A new lookup is always given a short time to answer (`HEAD_START`). If it takes longer and the name has cached addresses,
/// those are returned instead.
pub async fn resolve(name: &str, timeout: Duration) -> Resolved {
    if let Ok(address) = name.parse() {
        return Ok(vec![address]);
    }
    let mut state = start_lookup(name);
    let wait = state.borrow().remaining_wait(timeout, Instant::now());
    // `result` also covers a lookup that is still pending.
    let _ = time::timeout(wait, state.wait_for(|state| state.pending.is_none())).await;
    state.borrow().result()
}

/// Whether resolving `name` would give an answer without waiting for DNS: it is an IP address, or an earlier lookup has succeeded
/// or failed. Otherwise starts a lookup in the background and returns `false`.
pub fn is_answered(name: &str) -> bool {
    let state = NAMES.lock().get(name).cloned();
    let answered = name.parse::<SocketAddr>().is_ok()
        || state.is_some_and(|state| state.borrow().result() != Err(LookupError::Pending));
    if !answered {
        start_lookup(name);
    }
    answered
}

/// Looks up host names in order until one resolves, waiting only briefly for each. If none resolves that quickly, waits for the
/// first of the pending lookups to succeed.
///
/// Returns the results in the order of `names`, up to the one that resolved. If none did, all results are errors.
pub async fn resolve_first(names: &[String]) -> Vec<Resolved> {
    let (mut results, mut pending) = (Vec::new(), Vec::new());
    for (index, name) in names.iter().enumerate() {
        results.push(resolve(name, Duration::ZERO).await);
        match results[index] {
            Ok(_) => return results,
            Err(LookupError::Unknown) => {}
            Err(LookupError::Pending) => {
                pending.push(Box::pin(async move { (index, resolve(name, TIMEOUT).await) }))
            }
        }
    }
    while !pending.is_empty() {
        let ((index, result), _, rest) = select_all(pending).await;
        results[index] = result;
        if results[index].is_ok() {
            results.truncate(index + 1);
            break;
        }
        pending = rest;
    }
    results
}

/// Connects to the first address of `host:port` that accepts, with `TCP_NODELAY` set.
pub async fn connect(name: &str) -> io::Result<TcpStream> {
    let addresses = resolve(name, TIMEOUT).await.map_err(io::Error::other)?;
    let attempts = addresses.into_iter().zip(0_u32..).map(|(address, position)| {
        Box::pin(async move {
            if position > 0 {
                time::sleep(CONNECT_STAGGER * position).await;
            }
            TcpStream::connect(address).await
        })
    });
    let (stream, _) = select_ok(attempts).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(port: u16) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, 1], port))]
    }

    #[test]
    fn an_unanswered_name_is_waited_for_once() {
        let (mut state, start) = (NameState::default(), Instant::now());
        assert!(state.begin(start) && !state.begin(start + HEAD_START));
        assert_eq!(state.remaining_wait(TIMEOUT, start), TIMEOUT);
        assert_eq!(state.remaining_wait(Duration::ZERO, start), HEAD_START);
        let later = start + TIMEOUT + RETRY_INTERVAL;
        assert!(state.begin(later));
        state.finish(start, Vec::new());
        assert_eq!(state.remaining_wait(TIMEOUT, later), HEAD_START);
        assert_eq!(state.result(), Err(LookupError::Pending));
        state.finish(later, Vec::new());
        assert_eq!(state.result(), Err(LookupError::Unknown));
    }

    #[test]
    fn known_addresses_are_used_only_while_the_answer_is_late() {
        let (mut state, now) = (NameState::default(), Instant::now());
        for port in [1, 2] {
            state.begin(now);
            state.finish(now, addresses(port));
        }
        state.begin(now);
        assert_eq!(state.remaining_wait(TIMEOUT, now), HEAD_START);
        assert_eq!(state.result(), Ok(addresses(2)));
        state.finish(now, Vec::new());
        assert_eq!(state.result(), Err(LookupError::Unknown));
    }

    #[test]
    fn threads_for_one_name_are_limited() {
        let (mut state, now) = (NameState::default(), Instant::now());
        let started = (0..100).filter(|retry| state.begin(now + RETRY_INTERVAL * *retry));
        assert_eq!(started.count(), MAX_THREADS_PER_NAME);
    }
}
