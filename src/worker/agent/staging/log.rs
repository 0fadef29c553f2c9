//! Uploads an attempt's output to the cluster's file store in periodic batches. Each batch is appended to the stored log, and costs
//! one Raft entry. The last batch also has the attempt's curves.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::{client::Client, user::io_error};
use crate::data::attempt_dir::AttemptDir;
use crate::data::curves;
use crate::data::output::{self, times};
use crate::system::clock::{BootTime, wall_clock};
use crate::system::token_bucket::TokenBucket;
use drigs_client::blob::{
    self, Summary,
    log::{self, Header, Record},
};
use drigs_client::{
    api::{ApiError, ErrorKind, blob::is_full},
    spawn_blocking,
};
use drigs_core::model::{BlobKind, Millis};

/// Time from a job's start to the first upload of its output. Later uploads are this far apart, or a tenth of the job's run time if
/// that is longer.
pub const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(300);
const MAX_EPHEMERAL_INTERVAL: Duration = Duration::from_secs(60);
/// Number of bytes of job output that are read into memory and uploaded at a time.
const APPEND_BYTES: usize = 1 << 20;
/// Timeout of one call that uploads job output, or that records the upload in the cluster's state.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for which a finished job's result waits for the upload of its remaining output.
const FINAL_TIMEOUT: Duration = Duration::from_secs(60);
/// After a log upload times out, jobs finish without waiting for their log uploads for this long.
const OUTAGE_PAUSE: Millis = Millis::from_secs(120);

/// The rate limits that all log uploads of a worker share.
pub struct Budget {
    max_interval: Duration,
    batches: Mutex<TokenBucket>,
    short_jobs: Mutex<TokenBucket>,
    /// The time since boot, in milliseconds, until which jobs finish without waiting for their log uploads.
    paused_until: AtomicU64,
}

pub struct Uploader {
    client: Client,
    dir: AttemptDir,
    budget: Arc<Budget>,
    stored: Option<Summary>,
    /// For each rank, the offset up to which its output has been uploaded.
    offsets: Offsets,
    is_committed: bool,
    /// The stored log when it last ended with the attempt's curves.
    with_curves: Option<Summary>,
}

type Offsets = BTreeMap<Option<u32>, u64>;

impl Budget {
    pub fn new(is_ephemeral: bool) -> Arc<Budget> {
        Arc::new(Budget {
            max_interval: if is_ephemeral { MAX_EPHEMERAL_INTERVAL } else { MAX_INTERVAL },
            batches: Mutex::new(TokenBucket::new(Millis(1000), 16)),
            short_jobs: Mutex::new(TokenBucket::new(Millis(500), 100)),
            paused_until: AtomicU64::new(0),
        })
    }

    /// Whether to upload the last output of a finished job, which delays the report of its result. The upload is skipped:
    ///
    /// - for a while after any log upload has timed out;
    /// - if the job ended before its first periodic upload (`is_short`), and too many such jobs have uploaded recently.
    pub fn admits_last_batch(&self, is_short: bool) -> bool {
        let now = BootTime::now();
        now.0 >= self.paused_until.load(Ordering::Relaxed)
            && (!is_short || self.short_jobs.lock().try_acquire(now))
    }
}

impl Uploader {
    pub fn new(client: Client, dir: AttemptDir, budget: Arc<Budget>) -> Uploader {
        Uploader {
            client,
            dir,
            budget,
            stored: None,
            offsets: Offsets::new(),
            is_committed: true,
            with_curves: None,
        }
    }

    /// Periodically uploads the job's new output, until the future is dropped.
    pub async fn run(&mut self) {
        let began = Instant::now();
        loop {
            sleep((began.elapsed() / 10).clamp(MIN_INTERVAL, self.budget.max_interval)).await;
            if let Err(error) = Box::pin(self.upload(false)).await {
                debug!(attempt = %self.client.attempt, %error, "cannot store a batch of a job's output");
            }
        }
    }

    /// Uploads the rest of the output of a job that has exited.
    pub async fn finish(&mut self) {
        let client = self.client.clone();
        let Err(error) = within(&client, FINAL_TIMEOUT, Box::pin(self.upload(true))).await else {
            return;
        };
        if error.is_transient() {
            self.budget.paused_until.store((BootTime::now() + OUTAGE_PAUSE).0, Ordering::Relaxed);
        }
        match &error {
            // The controllers are not all upgraded yet, or the attempt is no longer assigned here.
            blob::Error::Store(error) if error.kind == ErrorKind::Conflict && !is_full(error) => {}
            _ => {
                warn!(attempt = %client.attempt, %error, "cannot store a job's output; it remains on this worker")
            }
        }
    }

    /// Uploads the output that the job has printed since the previous upload. Cancel safe.
    async fn upload(&mut self, is_last: bool) -> blob::Result<()> {
        let (header, ends, limit) = self.read(describe).await?;
        // Upload the log again from the start, so that the stored copy omits the middle of a long output like the local one.
        if self.stored.is_some_and(|it| it.size / 2 > limit) && self.is_behind(&ends) {
            (self.stored, self.offsets) = (None, Offsets::new());
        }
        if !is_last && (self.is_behind(&ends) || !self.is_committed) {
            let wait = self.budget.batches.lock().reserve(BootTime::now());
            sleep(wait.to_duration()).await;
        }
        let result = self.send(header, ends, is_last).await;
        if result.as_ref().is_err_and(is_lost) {
            (self.stored, self.offsets) = (None, Offsets::new());
        }
        result
    }

    async fn send(&mut self, header: Header, ends: Offsets, is_last: bool) -> blob::Result<()> {
        while self.is_behind(&ends) {
            let start = if self.stored.is_none() { header.encode() } else { Vec::new() };
            let (offsets, ends) = (self.offsets.clone(), ends.clone());
            let (data, offsets) = self.read(move |dir| encode(dir, start, offsets, &ends)).await?;
            self.append(data).await?;
            (self.offsets, self.is_committed) = (offsets, false);
        }
        if is_last
            && (self.stored.is_none() || self.stored != self.with_curves)
            && let Some(bytes) = self.read(curves::read).await?
        {
            let mut data = if self.stored.is_none() { header.encode() } else { Vec::new() };
            Record { rank: Some(log::CURVES_RANK), offset: 0, times: Vec::new(), bytes }
                .encode(&mut data);
            self.append(data).await?;
            self.with_curves = self.stored;
        }
        if let Some(stored) = self.stored.filter(|_| is_last || !self.is_committed) {
            let commit = self.client.commit(BlobKind::Log, stored.root, is_last);
            within(&self.client, CALL_TIMEOUT, async { Ok(commit.await?) }).await?;
            self.is_committed = true;
            debug!(attempt = %self.client.attempt, bytes = self.offsets.values().sum::<u64>(), "output uploaded");
        }
        Ok(())
    }

    async fn append(&mut self, data: Vec<u8>) -> blob::Result<()> {
        let store = self.client.store();
        let append = blob::append(&store, self.stored.map(|it| it.root), log::FILE, data.into());
        self.stored = Some(within(&self.client, CALL_TIMEOUT, append).await?);
        Ok(())
    }

    fn is_behind(&self, ends: &Offsets) -> bool {
        ends.iter().any(|(rank, end)| self.offsets.get(rank).unwrap_or(&0) < end)
    }

    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&AttemptDir) -> io::Result<T> + Send + 'static,
    ) -> blob::Result<T> {
        let dir = self.dir.clone();
        let result = spawn_blocking(move || work(&dir)).await.map_err(io::Error::from).flatten();
        result.map_err(io_error("read the output in", self.dir.path()))
    }
}

/// Whether `error` suggests that the previously uploaded part of the log is lost, as after the cluster is restored from a backup.
fn is_lost(error: &blob::Error) -> bool {
    !error.is_transient() && !matches!(error, blob::Error::Store(error) if is_full(error))
}

/// Runs `work` with a timeout. The timer runs only while the worker is connected to a leader, and restarts at each reconnect.
async fn within<T>(
    client: &Client,
    timeout: Duration,
    work: impl Future<Output = blob::Result<T>>,
) -> blob::Result<T> {
    tokio::select! {
        result = work => result,
        () = client.connected_for(timeout) => Err(ApiError::new(ErrorKind::Unavailable, "the upload timed out").into()),
    }
}

/// Returns three things that are needed to upload an attempt's log: a header that lists the ranks on this worker, the number of
/// bytes that each rank has printed, and the log's size limit.
fn describe(dir: &AttemptDir) -> io::Result<(Header, Offsets, u64)> {
    let launch = dir.prepared()?.launch;
    let per_rank = !dir.output().exists() && !launch.ranks.is_empty();
    let ranks = match per_rank {
        true => launch.ranks.iter().map(|it| Some(it.rank)).collect(),
        false => vec![None],
    };
    let end = |rank| Ok((rank, output::read_of(dir, rank, u64::MAX, 0)?.end));
    let ends = ranks.into_iter().map(end).collect::<io::Result<_>>()?;
    let (first_rank, ranks) = launch.portion.map_or((0, 1), |it| (it.first_rank, it.ranks));
    Ok((Header { first_rank, ranks, per_rank }, ends, launch.log_limit))
}

/// Reads a job's output and appends it to the upload buffer `data` as log records. For each rank, reads from its position in
/// `offsets` up to its position in `ends`. Stops once the buffer holds `APPEND_BYTES`. Returns the buffer and the positions
/// reached.
fn encode(
    dir: &AttemptDir,
    mut data: Vec<u8>,
    mut offsets: Offsets,
    ends: &Offsets,
) -> io::Result<(Vec<u8>, Offsets)> {
    let now = dir.exit().map_or_else(wall_clock, |exit| exit.ended_at);
    for (&rank, &end) in ends {
        let next = offsets.entry(rank).or_default();
        while *next < end && data.len() < APPEND_BYTES {
            let output::Chunk { offset, bytes, .. } =
                output::read_with_head(dir, rank, *next, log::MAX_OUTPUT_BYTES)?;
            if bytes.is_empty() {
                return Err(io::Error::other("the output was truncated"));
            }
            *next = offset + bytes.len() as u64;
            let times = times::of(&dir.output_of(rank), offset, *next, now);
            Record { rank, offset, times, bytes }.encode(&mut data);
        }
    }
    Ok((data, offsets))
}
