//! Linearizable reads and writes of the replicated state, with failures as API errors.

use std::{fmt::Display, sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::leadership::term::Term;
use crate::raft::{Clock, Raft};
use crate::store;
use drigs_client::api::{ApiError, ErrorKind, Position, write_key};
use drigs_core::state::{Command, Event, WriteKey};

/// Gives API handlers read and write access to the cluster state through this controller's Raft node.
#[derive(Clone, Debug)]
pub struct Replica {
    pub raft: Raft,
    pub terms: watch::Receiver<Option<Arc<Term>>>,
    pub clock: Clock,
}

/// A committed command's events and log position, or its rejection.
pub type Applied = Result<(Vec<Event>, Position), ApiError>;

/// Interval at which a request that waits for other controllers checks that a quorum is still reachable.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(200);

impl Replica {
    /// Returns the current term if this controller is the leader.
    pub fn term(&self) -> Option<Arc<Term>> {
        self.terms.borrow().clone()
    }

    fn feature_level(&self) -> u32 {
        self.raft.read(|state| state.counters.feature_level)
    }

    /// Confirms leadership and waits until all committed entries are applied, so that the next read is linearizable.
    pub async fn read_barrier(&self) -> Result<(), ApiError> {
        self.with_quorum(self.raft.linearize()).await?.map_err(unavailable)
    }

    /// Awaits a future, but fails as soon as this leader loses its quorum.
    async fn with_quorum<T>(&self, work: impl Future<Output = T>) -> Result<T, ApiError> {
        let no_quorum = || unavailable("no quorum: the leader cannot reach the other controllers");
        if self.raft.lacks_quorum() {
            return Err(no_quorum());
        }
        self.require_floor()?;
        let until_lost = async {
            while !self.raft.lacks_quorum() {
                tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            done = work => Ok(done),
            () = until_lost => Err(no_quorum()),
        }
    }

    /// Fails unless all controllers support the given feature level.
    async fn require_level(&self, needed: u32) -> Result<(), ApiError> {
        self.require_floor()?;
        // Right after an upgrade, the leader may not have raised the feature level yet.
        if needed > self.feature_level()
            && let Some(level) = self.raft.next_feature_level().await
        {
            let raise = Command::RaiseFeatureLevel { level };
            self.with_quorum(self.raft.propose(vec![raise])).await??;
        }
        drigs_client::api::level::check("this request", needed, self.feature_level())
    }

    /// Fails while the leader has not raised the cluster to the [floor](drigs_core::level::FLOOR).
    pub fn require_floor(&self) -> Result<(), ApiError> {
        match self.raft.is_below_floor() {
            true => Err(unavailable(self.raft.why_below_floor())),
            false => Ok(()),
        }
    }

    /// Commits `command`, and returns its events and log position.
    pub async fn propose(&self, command: Command) -> Applied {
        self.propose_all(vec![command]).await?.pop().expect("one outcome per command")
    }

    /// Commits `commands` in one log entry. Each is applied or rejected by itself.
    ///
    /// The first proposal of an API call is wrapped with the call's [`WriteKey`], so all its commands report the same outcome.
    /// Submissions are not wrapped, because each has its own idempotency key.
    pub async fn propose_all(&self, commands: Vec<Command>) -> Result<Vec<Applied>, ApiError> {
        self.require_level(commands.iter().map(Command::level).max().unwrap_or(0)).await?;
        let Some(key) = write_key::take() else { return self.commit(commands).await };
        if commands.iter().all(Command::is_submission) {
            self.raft.read(|state| state.check_write(key))?;
            return self.commit(commands).await;
        }
        let count = commands.len();
        Ok(vec![self.commit(vec![Command::Keyed { key, commands }]).await?.remove(0); count])
    }

    /// Makes the cluster refuse all further copies of a write.
    pub async fn supersede(&self, key: WriteKey) -> Result<(), ApiError> {
        self.commit(vec![Command::Keyed { key, commands: Vec::new() }]).await?.remove(0).map(drop)
    }

    async fn commit(&self, commands: Vec<Command>) -> Result<Vec<Applied>, ApiError> {
        if let Some(obstacle) = self.raft.host().and_then(|it| it.write_obstacle())
            && commands.iter().any(|it| !it.user_writes().is_empty())
        {
            return Err(unavailable(obstacle));
        }
        let written = self.with_quorum(self.raft.propose(commands)).await??;
        let at = Position { index: written.index, term: written.term, node: self.raft.id() };
        let outcomes = written.outcomes.into_iter().map(|outcome| match outcome {
            Ok(events) => Ok((events, at)),
            Err(rejection) => Err(ApiError::from(rejection).at(at)),
        });
        Ok(outcomes.collect())
    }
}

pub fn unavailable(cause: impl Display) -> ApiError {
    ApiError::new(ErrorKind::Unavailable, cause.to_string())
}

pub fn invalid(cause: impl Display) -> ApiError {
    ApiError::new(ErrorKind::Invalid, cause.to_string())
}

/// Converts a database read error to an API error. Corruption is permanent; any other failure may be retried.
pub fn store_error(error: store::Error) -> ApiError {
    let kind = match error {
        store::Error::Corrupt { .. } => ErrorKind::Internal,
        _ => ErrorKind::Unavailable,
    };
    database_error(kind, error)
}

pub fn database_error(kind: ErrorKind, error: impl Display) -> ApiError {
    ApiError::new(kind, format!("cannot read the controller's database: {error}"))
}
