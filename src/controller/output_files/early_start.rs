//! Lets a resumed job start on the worker that has its files, while those are being stored.

use std::time::Duration;

use crate::{calls::replica::Replica, history::runs::Run};
use drigs_client::api::output_files::Description;
use drigs_core::level::EARLY_START_LEVEL;
use drigs_core::model::{BlobChange, JobId};
use drigs_core::scheduler::has_room_on;
use drigs_core::state::Command;

/// The offer ends after between one and two of these. Otherwise the job could preempt another, although other workers are free.
pub const WINDOW: Duration = Duration::from_secs(1);
/// Smaller output is stored so quickly that the job may as well have all workers to choose from.
const MIN_BYTES: u64 = 16 << 20;
const MIN_FILES: u64 = 500;

/// Makes the offer to the job `id`, if the worker of `run` is free for it. `found` describes the files.
pub async fn offer(replica: &Replica, id: JobId, run: &Run, found: &Description) {
    let is_worthwhile = found.size.0 >= MIN_BYTES || found.file_count >= MIN_FILES;
    let worker = replica.raft.read(|state| {
        let (job, (worker, _)) = (state.jobs.get(&id)?, state.worker_named(&run.worker)?);
        let is_possible = found.can_copy && state.counters.feature_level >= EARLY_START_LEVEL;
        (is_worthwhile && is_possible && has_room_on(state, id, job, worker)).then_some(worker)
    });
    if let Some(worker) = worker {
        let change = BlobChange::StartEarly { job: id, attempt: run.attempt, worker };
        // Without the offer, the job waits for the upload.
        let _ = replica.propose(Command::ChangeBlobs(change)).await;
    }
}
