//! Access to this controller's `history.db`. One thread owns the database, so a slow or failing disk delays only the callers
//! that need stored history.

use std::{
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use anyhow::{Context as _, anyhow, ensure};
use tokio::sync::{mpsc, oneshot};
use tracing::warn;

use crate::raft::Raft;
use crate::store::{self, HistoryDb};
use drigs_core::model::Bytes;

/// A handle of the history database. Clones share the database. Until [`HistoryFile::start`], every call fails.
#[derive(Clone, Debug, Default)]
pub struct HistoryFile {
    requests: Arc<OnceLock<mpsc::Sender<Request>>>,
}

type Request = Box<dyn FnOnce(&mut Owner) + Send>;

/// The state of the thread that owns the database.
struct Owner {
    raft: Raft,
    max_size: Bytes,
    /// The open database. It is `None` before the first request and after an error; the next request then opens it.
    db: Option<HistoryDb>,
}

/// Maximum number of requests that can be queued for the database thread.
const BACKLOG: usize = 64;
/// Time after which a query gives up on the database.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

impl HistoryFile {
    /// Starts the thread that owns `history.db`. The thread ends when the last handle is dropped.
    pub fn start(&self, raft: Raft, max_size: Bytes) -> std::io::Result<()> {
        let (sender, mut requests) = mpsc::channel::<Request>(BACKLOG);
        let mut owner = Owner { raft, max_size, db: None };
        thread::Builder::new().name(String::from("history")).spawn(move || {
            while let Some(request) = requests.blocking_recv() {
                request(&mut owner);
            }
        })?;
        self.requests.get_or_init(|| sender);
        Ok(())
    }

    /// Runs a query on the database's thread, with a timeout.
    pub async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&HistoryDb) -> Result<T, store::Error> + Send + 'static,
    ) -> anyhow::Result<T> {
        let answer = tokio::time::timeout(READ_TIMEOUT, self.call(move |db| query(db))).await;
        answer.context("timed out reading history.db")?
    }

    /// Runs `work` on the database's thread, and waits for as long as that takes.
    pub async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut HistoryDb) -> Result<T, store::Error> + Send + 'static,
    ) -> anyhow::Result<T> {
        let requests = self
            .requests
            .get()
            .context("this controller stores no history: its history.db is not open")?;
        let (sender, answer) = oneshot::channel();
        let request: Request = Box::new(move |owner: &mut Owner| {
            // The caller may have timed out while the request waited.
            if !sender.is_closed() {
                let _ = sender.send(owner.run(work));
            }
        });
        let stopped = || anyhow!("the thread that stores history has stopped");
        requests.send(request).await.map_err(|_| stopped())?;
        answer.await.map_err(|_| stopped())?
    }
}

impl Owner {
    fn run<T>(
        &mut self,
        work: impl FnOnce(&mut HistoryDb) -> Result<T, store::Error>,
    ) -> anyhow::Result<T> {
        let cluster_id = self.raft.cluster_id();
        ensure!(!cluster_id.is_empty(), "this controller has not joined a cluster yet");
        let result = self.take_or_open(&cluster_id).and_then(|mut db| {
            let value = work(&mut db)?;
            self.db = Some(db);
            Ok(value)
        });
        result.map_err(|error| self.handle_error(error))
    }

    fn take_or_open(&mut self, cluster_id: &str) -> Result<HistoryDb, store::Error> {
        match self.db.take() {
            Some(db) => Ok(db),
            None => {
                let applied = self.raft.events().complete_after();
                HistoryDb::open(self.raft.dir(), cluster_id, applied, self.max_size)
            }
        }
    }

    /// Handles a database error, and returns it for the caller. If the error shows that `history.db` will never be usable (it is
    /// corrupt or belongs to another cluster), moves the closed file aside.
    fn handle_error(&self, error: store::Error) -> anyhow::Error {
        let cause = match error {
            store::Error::Corrupt { record, .. } => format!("history.db is damaged: {record}"),
            store::Error::OtherCluster { .. } => error.to_string(),
            other => return other.into(),
        };
        match HistoryDb::discard(self.raft.dir()) {
            Ok(path) => {
                warn!(%cause, moved_to = %path.display(), "starting a new history file");
                anyhow!(cause)
            }
            Err(error) => anyhow!("{cause}; {error}"),
        }
    }
}
