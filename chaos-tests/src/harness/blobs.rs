//! A client that sends files to jobs, reads their artifacts back and deletes most of them, so that uploads race with garbage
//! collection and with the loss of controllers' disks.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use drigs::{
    api::Api as _,
    model::{JobId, TaskState},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;

use super::{
    witness::{self, Behavior},
    world::World,
};
use crate::history::{BlobJob, BlobRead, BlobRecord, HistoryEvent, Op, Outcome};

/// This client's number in the history. The other clients count from 1.
const CLIENT: u32 = 0;
/// Size of each uploaded file: several chunks.
const FILE_BYTES: usize = 600_000;
/// One job in this many keeps its data until the end of the run.
const KEEP_EVERY: usize = 3;
/// Maximum number of jobs that keep their data, so that a long run does not fill the disks.
const MAX_KEPT: usize = 100;
const MAX_PAUSE: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed for the final reads and for garbage collection, after all faults are healed.
const FINAL_TIMEOUT: Duration = Duration::from_secs(120);
/// The job's script. The artifact has chunks that the upload has too, and chunks that only the worker uploads.
const SCRIPT: &str = r#"cat upload/1 upload/0 >result && exec "$@""#;

pub struct BlobClient {
    world: Arc<World>,
    dir: PathBuf,
    rng: StdRng,
    /// Each submitted job, with the seeds of the contents of its two files.
    jobs: Vec<(BlobJob, [u64; 2])>,
    /// The chunk files seen so far, by controller id.
    chunks: BTreeSet<(u64, PathBuf)>,
}

impl BlobClient {
    pub fn new(world: Arc<World>, seed: u64) -> BlobClient {
        let dir = world.cluster.paths.dir.join("blob-client");
        let rng = StdRng::seed_from_u64(seed);
        BlobClient { world, dir, rng, jobs: Vec::new(), chunks: BTreeSet::new() }
    }

    /// Submits jobs until fault injection ends.
    ///
    /// # Errors
    /// Fails if the files to upload cannot be written.
    pub async fn run(mut self) -> anyhow::Result<BlobClient> {
        let mut number = 0;
        while !self.world.is_finished() {
            number += 1;
            // The first file repeats a file of a recent job, whose chunks garbage collection may be deleting just now.
            let recent = self.jobs.iter().rev().nth(self.rng.random_range(0..6));
            let seeds = [recent.map_or(0, |(_, seeds)| seeds[1]), number];
            if let Some(job) = self.submit(number, seeds).await? {
                self.jobs.push((BlobJob { job, ..BlobJob::default() }, seeds));
            }
            self.chunks.extend(self.chunk_files());
            self.read_finished_jobs().await;
            tokio::time::sleep(self.rng.random_range(Duration::ZERO..MAX_PAUSE)).await;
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
                job.final_read = Some(self.read(job.job, seeds).await);
            }
            jobs.push(job);
        }
        BlobRecord { jobs, collected_chunks: self.collected() }
    }

    /// Returns the job's id, or `None` if the submission was not acknowledged.
    async fn submit(&self, number: u64, seeds: [u64; 2]) -> anyhow::Result<Option<u64>> {
        let upload = self.dir.join("upload");
        fs::create_dir_all(&upload).context("cannot create the upload directory")?;
        for (index, seed) in seeds.into_iter().enumerate() {
            fs::write(upload.join(index.to_string()), contents(seed))?;
        }
        let (name, upload) = (format!("blobs-{number}"), upload.display().to_string());
        let (paths, journal) = (&self.world.cluster.paths, &self.world.journal);
        let witness =
            witness::command(&paths.chaos, &paths.dir, journal.began, Behavior::default());
        let mut args = vec!["submit", "-o", "json", "--name", &name, "--key", &name];
        args.extend(["--cpus", "0.25", "--priority", "100", "--files", &upload]);
        args.extend(["--artifacts", "result", "--", "sh", "-c", SCRIPT, "sh"]);
        args.extend(witness.iter().map(String::as_str));

        let call = journal.next_call();
        let op = Op::Submit { key: name.clone(), name: name.clone(), tasks: 1 };
        journal.record(HistoryEvent::Invoke { call, client: CLIENT, node: 0, op });
        let printed = self.drigs(&args).await;
        // The CLI prints no log position, so only the blob checker can use the answer.
        let message = printed.clone().unwrap_or_else(|error| error);
        journal.record(HistoryEvent::Return { call, outcome: Outcome::Unknown { message } });
        let Ok(printed) = printed else { return Ok(None) };
        Ok(serde_json::from_str::<Value>(&printed)?["job_id"].as_u64())
    }

    /// Reads the artifact of each job that has completed since the last call, and deletes the data of most of these jobs.
    async fn read_finished_jobs(&mut self) {
        for index in 0..self.jobs.len() {
            let (BlobJob { job, completed, .. }, seeds) = self.jobs[index];
            if completed {
                continue;
            }
            let Ok(answer) = self.world.api.wait(vec![JobId(job)], POLL_TIMEOUT).await else {
                return;
            };
            if answer.jobs.first().is_none_or(|job| job.status != TaskState::Completed) {
                continue;
            }
            let first_read = Some(self.read(job, seeds).await);
            let kept = self.jobs.iter().filter(|(job, _)| job.completed && !job.deleted).count();
            let deleted = kept >= MAX_KEPT || !index.is_multiple_of(KEEP_EVERY);
            if deleted {
                // The data is never read again, so an unknown outcome does no harm.
                let _ = self.world.api.delete_blobs(JobId(job), None).await;
            }
            self.jobs[index].0 =
                BlobJob { job, completed: true, deleted, first_read, final_read: None };
        }
    }

    async fn read(&self, job: u64, seeds: [u64; 2]) -> BlobRead {
        let copy = self.dir.join("result");
        let _ = fs::remove_file(&copy);
        let copied = self
            .drigs(&["cp", "--from=store", &format!("{job}:result"), &copy.to_string_lossy()])
            .await;
        let expected = [contents(seeds[1]), contents(seeds[0])].concat();
        match copied {
            Err(message) => BlobRead::Failed { message },
            Ok(_) if fs::read(&copy).is_ok_and(|bytes| bytes == expected) => BlobRead::Correct,
            Ok(_) => BlobRead::Different,
        }
    }

    async fn drigs(&self, args: &[&str]) -> Result<String, String> {
        let cluster = self.world.cluster.clone();
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        let run = move || cluster.run_drigs(&args.iter().map(String::as_str).collect::<Vec<_>>());
        let result = tokio::task::spawn_blocking(run).await.map_err(|error| error.to_string())?;
        result.map_err(|error| format!("{error:#}"))
    }

    /// Counts the chunk files that have disappeared from controllers that still have their disks.
    fn collected(&self) -> u64 {
        let cluster = &self.world.cluster;
        let ids: Vec<u64> = cluster.controllers().map(|host| cluster.id(host)).collect();
        self.chunks.iter().filter(|(id, file)| ids.contains(id) && !file.exists()).count() as u64
    }

    fn chunk_files(&self) -> Vec<(u64, PathBuf)> {
        let cluster = &self.world.cluster;
        let mut files = Vec::new();
        for host in cluster.controllers() {
            let id = cluster.id(host);
            // The layout is blobs/OWNER/PREFIX/HASH and blobs/OWNER/packs/NAME. Temporary files have a `#`.
            let owners = children(&cluster.data_dir(host).join("blobs"));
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

/// Returns incompressible file contents that depend only on `seed`.
fn contents(seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; FILE_BYTES];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}
