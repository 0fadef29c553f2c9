//! Finds the output files of attempts on their workers, and stores them after the fact. See
//! `docs/internals/decisions/0078-output-files.md`.

mod artifacts;
mod early_start;
mod keeper;
mod listing;
pub mod named_results;
mod requests;
mod sources;
mod waiting;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio_util::task::AbortOnDropHandle;

pub use self::sources::check_sources;
use self::{keeper::Keeper, named_results::NamedResults, requests::Requests};
use crate::{blobs::Storage, calls::replica::Replica, workers::relay::Relay};
use drigs_client::api::{
    ApiError,
    output_files::{OutputFilter, OutputReport, StoreProgress, StoreRequest},
};

/// The leader looks for jobs that wait for output files after each change of the state, within these limits.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
const MAX_INTERVAL: Duration = Duration::from_millis(200);

#[derive(derive_more::Debug)]
#[debug("OutputFiles")]
pub struct OutputFiles {
    keeper: Arc<Keeper>,
    requests: Requests,
    pub results: Arc<NamedResults>,
}

impl OutputFiles {
    pub fn new(replica: Replica, relay: Relay, storage: Storage) -> Arc<OutputFiles> {
        let keeper = Arc::new(Keeper::new(replica, relay, storage));
        Arc::new(OutputFiles {
            results: NamedResults::new(keeper.clone()),
            keeper,
            requests: Requests::default(),
        })
    }

    pub async fn list(&self, filter: OutputFilter) -> Result<OutputReport, ApiError> {
        listing::list(&self.keeper, filter).await
    }

    pub async fn request(&self, request: StoreRequest) -> Result<StoreProgress, ApiError> {
        self.requests.poll(&self.keeper, request).await
    }

    /// While this controller leads, runs one task for each job that waits only for output files.
    pub async fn serve_waiting_jobs(self: Arc<Self>) {
        let (replica, mut tasks) =
            (&self.keeper.replica, BTreeMap::<_, AbortOnDropHandle<()>>::new());
        let mut applied = replica.raft.applied();
        loop {
            tokio::time::sleep(MIN_INTERVAL).await;
            let _ = tokio::time::timeout(MAX_INTERVAL, applied.changed()).await;
            let mut due = BTreeSet::new();
            if replica.term().is_some() {
                replica.raft.read(|state| {
                    let is_due =
                        |id: &_| state.jobs.get(id).is_some_and(|it| it.waits_for.is_empty());
                    due.extend(state.awaiting_output().filter(is_due));
                });
            }
            tasks.retain(|job, task| due.contains(job) && !task.is_finished());
            for job in due {
                let start = || drigs_client::spawn(waiting::serve(self.keeper.clone(), job));
                tasks.entry(job).or_insert_with(|| AbortOnDropHandle::new(start()));
            }
        }
    }
}
