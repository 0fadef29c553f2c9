//! A client that sends files to jobs, reads their artifacts back and deletes most of them, so that uploads race with garbage
//! collection and with the loss of controllers' disks.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use drigs_client::api::Api as _;
use drigs_core::model::{JobId, TaskState};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    artifact::{ArtifactJobs, Seeds},
    target::Target,
};
use crate::history::{BlobJob, BlobRecord};

/// One job in this many keeps its data until the end of the run.
const KEEP_EVERY: usize = 3;
/// Maximum number of jobs that keep their data, so that a long run does not fill the disks.
const MAX_KEPT: usize = 100;
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed for the final reads and for garbage collection, after all faults are healed.
const FINAL_TIMEOUT: Duration = Duration::from_secs(120);

pub struct BlobClient {
    target: Arc<dyn Target>,
    artifacts: ArtifactJobs,
    max_pause: Duration,
    submitted: u64,
    rng: StdRng,
    jobs: Vec<(BlobJob, Seeds)>,
    /// The chunk files seen so far, by data directory.
    chunks: BTreeSet<(u64, PathBuf)>,
}

impl BlobClient {
    /// Creates a client that keeps its files in the run's directory `dir`.
    pub fn new(target: Arc<dyn Target>, dir: &Path, seed: u64, max_pause: Duration) -> BlobClient {
        BlobClient {
            artifacts: ArtifactJobs::new(target.clone(), dir.join("blob-client")),
            target,
            max_pause,
            submitted: 0,
            rng: StdRng::seed_from_u64(seed),
            jobs: Vec::new(),
            chunks: BTreeSet::new(),
        }
    }

    /// Submits jobs until fault injection ends.
    ///
    /// # Errors
    /// Fails if the files to upload cannot be written.
    pub async fn run(mut self) -> anyhow::Result<BlobClient> {
        while !self.target.progress().is_finished() {
            self.submitted += 1;
            // The first file repeats a file of a recent job, whose chunks garbage collection may be deleting just now.
            let recent = self.jobs.iter().rev().nth(self.rng.random_range(0..6));
            let seeds = [recent.map_or(0, |(_, seeds)| seeds[1]), self.submitted];
            let name = format!("blobs-{}", self.submitted);
            // Jobs with GPUs are prepared while they wait, and release them before their upload.
            let flags = ["--gpus", ["0", "1", "4"][self.submitted as usize % 3]];
            if let Some(job) = self.artifacts.submit(&name, seeds, &flags).await? {
                self.jobs.push((BlobJob { job, ..BlobJob::default() }, seeds));
            }
            self.chunks.extend(self.chunk_files());
            self.read_finished_jobs().await;
            tokio::time::sleep(self.rng.random_range(Duration::ZERO..self.max_pause)).await;
        }
        Ok(self)
    }

    /// Reads every artifact that was not deleted. Call this after all faults are healed and all jobs have finished.
    pub async fn finish(mut self) -> BlobRecord {
        self.read_finished_jobs().await;
        let deadline = Instant::now() + FINAL_TIMEOUT;
        let has_garbage = self.jobs.iter().any(|(job, _)| job.deleted);
        while has_garbage && self.collected() == 0 && Instant::now() < deadline {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let mut jobs = Vec::new();
        for (mut job, seeds) in std::mem::take(&mut self.jobs) {
            if job.completed && !job.deleted {
                job.final_read = Some(self.artifacts.read(job.job, seeds).await);
            }
            jobs.push(job);
        }
        BlobRecord { jobs, collected_chunks: self.collected() }
    }

    /// Reads the artifact of each job that has completed since the last call, and deletes the data of most of these jobs.
    async fn read_finished_jobs(&mut self) {
        let api = self.target.connect_to_all(CALL_TIMEOUT).expect("the addresses are valid");
        for index in 0..self.jobs.len() {
            let (BlobJob { job, completed, .. }, seeds) = self.jobs[index];
            if completed {
                continue;
            }
            let Ok(answer) = api.wait(vec![JobId(job)], POLL_TIMEOUT).await else {
                return;
            };
            if answer.jobs.first().is_none_or(|job| job.status != TaskState::Completed) {
                continue;
            }
            let first_read = Some(self.artifacts.read(job, seeds).await);
            let kept = self.jobs.iter().filter(|(job, _)| job.completed && !job.deleted).count();
            let deleted = kept >= MAX_KEPT || !index.is_multiple_of(KEEP_EVERY);
            if deleted {
                // The data is never read again, so an unknown outcome does no harm.
                let _ = api.delete_blobs(JobId(job), None).await;
            }
            self.jobs[index].0 =
                BlobJob { job, completed: true, deleted, first_read, final_read: None };
        }
    }

    /// Counts the chunk files that have disappeared from controllers that still have their disks.
    fn collected(&self) -> u64 {
        let ids: Vec<u64> = self.target.data_dirs().into_iter().map(|(id, _)| id).collect();
        self.chunks.iter().filter(|(id, file)| ids.contains(id) && !file.exists()).count() as u64
    }

    fn chunk_files(&self) -> Vec<(u64, PathBuf)> {
        let mut files = Vec::new();
        for (id, dir) in self.target.data_dirs() {
            // The layout is blobs/OWNER/PREFIX/HASH and blobs/OWNER/packs/NAME. Temporary files have a `#`.
            let owners = children(&dir.join("blobs"));
            let found = owners.flat_map(|dir| children(&dir)).flat_map(|dir| children(&dir));
            let is_chunk = |file: &PathBuf| {
                file.file_name().is_some_and(|name| !name.as_encoded_bytes().contains(&b'#'))
            };
            files.extend(found.filter(is_chunk).map(|file| (id, file)));
        }
        files
    }
}

fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
