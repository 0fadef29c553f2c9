//! Creates [`WriteKey`]s, and carries a request's key from its header to the code that proposes its commands.

use std::cell::Cell;

use rustix::time::{ClockId, clock_gettime};
use tonic::codegen::http::HeaderMap;
use uuid::Uuid;

use super::{ApiError, ErrorKind};
use drigs_core::state::WriteKey;

/// The header with the key, in gRPC and HTTP.
pub const HEADER: &str = "drigs-write-key";

tokio::task_local! {
    static CURRENT: Cell<Option<WriteKey>>;
}

/// Numbers the writes of one client.
pub(crate) enum Sequence {
    Counter(Uuid, u64),
    /// Shared by an account's processes, which take the time since the machine's boot as the number.
    Account(Uuid),
}

impl Sequence {
    pub(crate) fn new() -> Self {
        Sequence::Counter(random_id(), 0)
    }

    /// Only Linux has a boot id. Elsewhere, each process is a client.
    pub(crate) fn of_account() -> Self {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let Ok(boot) = Uuid::try_parse(boot.trim()) else { return Sequence::new() };
        Sequence::Account(Uuid::from_u128(
            boot.as_u128() ^ u128::from(rustix::process::getuid().as_raw()),
        ))
    }

    pub(crate) fn next(&mut self) -> WriteKey {
        let (client, number) = match self {
            Sequence::Counter(client, count) => (*client, std::mem::replace(count, *count + 1)),
            Sequence::Account(client) => {
                let time = clock_gettime(ClockId::Monotonic);
                (*client, time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
            }
        };
        WriteKey { id: random_id(), client, number }
    }
}

/// Returns a key of a new client.
pub fn unordered() -> WriteKey {
    Sequence::new().next()
}

/// Returns a request's key.
///
/// # Errors
/// The header is malformed.
pub fn of_headers(headers: &HeaderMap) -> Result<Option<WriteKey>, ApiError> {
    let key = headers.get(HEADER).map(|it| it.to_str().unwrap_or_default().parse());
    key.transpose()
        .map_err(|problem| ApiError::new(ErrorKind::Invalid, format!("{HEADER}: {problem}")))
}

/// Runs `work`, in which the first [`take`] returns `key`.
pub fn scope<F: Future>(key: Option<WriteKey>, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(Cell::new(key), work)
}

pub fn take() -> Option<WriteKey> {
    CURRENT.try_with(Cell::take).ok().flatten()
}

/// Unlike `Uuid::new_v4`, this needs no system call.
fn random_id() -> Uuid {
    Uuid::from_u128(rand::random())
}
