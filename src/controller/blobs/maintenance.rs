//! Background work on this controller's chunks: garbage collection, repair and scrubbing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, sleep_until},
};
use tracing::{debug, warn};

use super::{
    backend::Key,
    index::{Expiry, Marks},
    listings::Listings,
    node::Node,
    quorum,
    repository::{Purpose, Repository},
    walk::{self, CONCURRENT_READS, Root},
};
use crate::calls::replica::unavailable;
use crate::store::backup_blobs::Namespace;
use drigs_client::api::{
    ApiError, ErrorKind,
    blob::{MAX_BATCH_CHUNKS, MAX_PAUSE, StorageStatus},
};
use drigs_core::model::{BlobHash, Bytes, Collect as _, JobId, UserName};

/// A handle for triggering and pausing this controller's garbage collection and chunk repair, and for reading their status.
pub struct Maintenance {
    node: Arc<Node>,
    requests: mpsc::Sender<CollectRequest>,
    /// The active pauses of garbage collection, as a map from pause id to expiry time. Each running backup holds one pause.
    pauses: Mutex<BTreeMap<u64, Instant>>,
    /// The storage status that the latest round of garbage collection and repair found.
    report: Mutex<StorageStatus>,
}

struct CollectRequest {
    grace: Duration,
    done: oneshot::Sender<Result<(), ApiError>>,
}

/// The background task that collects garbage and repairs chunks. There is only one, so that two collections never overlap.
struct Collector {
    shared: Arc<Maintenance>,
    node: Arc<Node>,
    listings: Listings,
}

/// The hashes of the chunks of one stored directory tree, as far as they could be listed.
struct Listing {
    hashes: Vec<BlobHash>,
    /// The error that interrupted the listing, if `hashes` is incomplete.
    error: Option<ApiError>,
}

const MAX_QUEUED_REQUESTS: usize = 16;
const MAX_REPORTED_JOBS: usize = 20;
/// Delay before an unscheduled repair, so that the upload or election that triggered it can finish first.
const REPAIR_DELAY: Duration = Duration::from_secs(1);
/// How soon the removal of a user starts a garbage collection.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Uploads go only to voters, so a learner keeps its copy current by repairing after this many repair delays.
const LEARNER_DELAYS: u32 = 10;
/// Maximum delay from startup to the first scrub (checksum verification of all chunks), so that a controller that restarts often is
/// still scrubbed.
const FIRST_SCRUB_DELAY: Duration = Duration::from_secs(3600);

impl Maintenance {
    /// Returns the maintenance handle, and the future that runs garbage collection, repair and scrubbing.
    pub fn new(node: Arc<Node>) -> (Arc<Maintenance>, impl Future<Output = ()> + Send) {
        let (requests, queue) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let shared = Arc::new(Maintenance {
            node: node.clone(),
            requests,
            pauses: Mutex::default(),
            report: Mutex::default(),
        });
        let collector =
            Collector { shared: shared.clone(), node: node.clone(), listings: Listings::default() };
        (shared, futures::future::join(collector.run(queue).boxed(), scrub(node).boxed()).map(drop))
    }

    /// Runs garbage collection and chunk repair at once, and waits for the result. `discard_uploads` also deletes unfinished
    /// uploads.
    pub async fn collect(&self, discard_uploads: bool) -> Result<(), ApiError> {
        let grace = if discard_uploads { Duration::ZERO } else { self.node.config.upload_grace };
        let (done, result) = oneshot::channel();
        let busy = |_| {
            ApiError::new(
                ErrorKind::Overloaded,
                "too many garbage collections are queued; retry later",
            )
        };
        self.requests.try_send(CollectRequest { grace, done }).map_err(busy)?;
        result.await.map_err(|_| unavailable("the controller is shutting down"))?
    }

    pub fn pause(&self, id: u64, paused: bool) {
        let (mut pauses, now) = (self.pauses.lock(), Instant::now());
        pauses.retain(|other, end| *other != id && *end > now);
        pauses.extend(paused.then_some((id, now + MAX_PAUSE)));
    }

    pub async fn status(&self) -> StorageStatus {
        let node = &self.node;
        let (controller, location) = (node.peers.id(), node.config.location.clone());
        let mut status = StorageStatus { controller, location, ..self.report.lock().clone() };
        let measuring = async {
            let is_primary = node.config.bucket.is_none() || node.peers.own_term().is_ok();
            let repository = if is_primary { node.primary().await? } else { node.disk().await? };
            status.available_bytes = repository.available().await?.filter(|_| is_primary);
            let index = repository.index();
            (status.used_bytes, status.chunks) = (Bytes(index.used()), index.count());
            Ok::<_, ApiError>(())
        };
        if let Err(error) = measuring.await {
            status.error = Some(error.message);
        }
        status
    }

    fn check_not_paused(&self) -> Result<(), ApiError> {
        match self.pauses.lock().values().any(|end| *end > Instant::now()) {
            true => Err(unavailable("garbage collection is paused while a backup runs")),
            false => Ok(()),
        }
    }
}

impl Collector {
    async fn run(mut self, mut requests: mpsc::Receiver<CollectRequest>) {
        let node = self.node.clone();
        let (config, raft) = (&node.config, &node.peers.replica.raft);
        let (mut leadership, mut members) = (raft.leadership(), raft.members());
        let (mut next_repair, mut next_gc) =
            (Instant::now() + REPAIR_DELAY, Instant::now() + config.gc_interval);
        let (mut delay, mut backoff) = (REPAIR_DELAY, REPAIR_DELAY);
        let mut removals = raft.read(|state| state.counters.removed_users.clone());
        loop {
            let removal = async {
                while raft.read(|state| state.counters.removed_users == removals) {
                    tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
                }
                removals = raft.read(|state| state.counters.removed_users.clone());
            };
            let event = async {
                tokio::select! {
                    () = node.options.repair_needed.notified() => {}
                    Ok(()) = leadership.changed() => node.close_bucket(),
                    Ok(()) = members.changed() => {}
                }
            };
            let (grace, done) = tokio::select! {
                Some(request) = requests.recv() => (Some(request.grace), Some(request.done)),
                () = node.space_needed.notified() => (Some(config.upload_grace), None),
                () = removal => (Some(config.upload_grace), None),
                () = sleep_until(next_gc.into()) => (Some(config.upload_grace), None),
                () = sleep_until(next_repair.into()) => (None, None),
                () = event => {
                    next_repair = next_repair.min(Instant::now() + delay);
                    continue;
                }
            };
            let began = Instant::now();
            let result = self.pass(grace).boxed().await;
            // Space out unscheduled repairs and retries, so that they run at most a fifth of the time.
            delay = REPAIR_DELAY.max(4 * began.elapsed());
            let retry_after = if result.is_ok() { Duration::MAX } else { backoff.max(delay) };
            backoff =
                if result.is_ok() { REPAIR_DELAY } else { config.repair_interval.min(2 * backoff) };
            next_repair = Instant::now() + config.repair_interval.min(retry_after);
            if !node.peers.voters().contains(&node.peers.id()) {
                next_repair = next_repair.min(Instant::now() + LEARNER_DELAYS * delay);
            }
            if grace.is_some() {
                next_gc = Instant::now() + config.gc_interval.min(retry_after);
            }
            let error = result.clone().err().map(|error| error.message);
            debug!(error, collected = grace.is_some(), "storage maintenance finished");
            self.shared.report.lock().error = error;
            if let Some(done) = done {
                let _ = done.send(result);
            }
        }
    }

    /// Runs one maintenance round. First collects garbage to free space, then repairs missing chunks.
    ///
    /// Unfinished uploads are deleted if they have been inactive for the duration `grace`. Pass `None` to skip garbage collection.
    async fn pass(&mut self, grace: Option<Duration>) -> Result<(), ApiError> {
        let (node, now) = (self.node.clone(), Instant::now());
        // Until it has the log, a new controller sees the first feature level, and would report that it lacks nothing.
        node.peers.catch_up().await?;
        let has_bucket = node.config.bucket.is_some();
        let term = node.peers.own_term().ok().filter(|_| has_bucket);
        let disk = node.disk().await?;
        let primary = if has_bucket && term.is_none() { None } else { Some(node.primary().await?) };
        let mut collected = Ok(());
        if let Some(grace) = grace {
            node.search.release_if_idle();
            collected = self.collect(&disk, None, Expiry { now, grace }).await;
            if let (Some(bucket), Some(_)) = (&primary, term) {
                collected = collected.and(self.collect(bucket, term, Expiry { now, grace }).await);
            }
            if collected.is_ok() {
                node.collected.send_replace(Some((now, Instant::now())));
            }
        }
        let repaired = match &primary {
            Some(repository) => self.repair(repository).await,
            None => {
                self.publish(None, &BTreeSet::new());
                Ok(())
            }
        };
        node.options.metrics.used_bytes.set(primary.unwrap_or(disk).index().used() as i64);
        collected.and(repaired)
    }

    /// Deletes the chunks that no job refers to. Only the leader may delete from an S3 bucket, so for a bucket the caller passes
    /// the current Raft term, and the collection fails if this controller no longer leads in that term.
    async fn collect(
        &mut self,
        repository: &Repository,
        term: Option<u64>,
        expiry: Expiry,
    ) -> Result<(), ApiError> {
        if repository.index().count() == 0 {
            return repository.compact().await;
        }
        // The order matters: begin the collection, start a new epoch, read the references, delete.
        repository.index().begin_collection();
        let peers = self.node.peers.clone();
        let members = peers.members().into_set();
        let (mut marks, known) =
            (Marks { removed: self.removals(), ..Marks::default() }, self.roots());
        self.mark(&known, &mut marks).await;
        let garbage = find_garbage(repository, &marks, expiry).await;
        // Without garbage, an idle cluster writes nothing to its log.
        if !garbage.is_empty() {
            peers.fence().await?;
            let added = &self.roots() - &known;
            term.map_or(Ok(()), |term| peers.check_term(term))?;
            self.shared.check_not_paused()?;
            self.mark(&added, &mut marks).await;
            // A root chunk that seemed lost may be on a controller that was not asked.
            peers.catch_up().await?;
            if members != peers.members().into_set() {
                return Err(unavailable(
                    "the set of controllers changed during garbage collection, so the collection was aborted; retry",
                ));
            }
        }
        for keys in garbage {
            repository.sweep(keys, &marks, expiry).await?;
        }
        repository.index().forget_refusals(expiry.now);
        repository.compact().await
    }

    /// Returns the value of [`Marks::removed`].
    fn removals(&self) -> BTreeMap<Namespace, Instant> {
        let replica = &self.node.peers.replica;
        let (now, instant) = (replica.clock.now(), Instant::now());
        replica.raft.read(|state| {
            // A removal is in the future only if the time was set back since.
            let past = state
                .counters
                .removed_users
                .iter()
                .filter(|(_, it)| it.at <= now.max(state.counters.now));
            past.filter_map(|(user, it)| {
                Some((
                    Namespace::of(user),
                    instant.checked_sub(Duration::from_millis(now.since(it.at).0))?,
                ))
            })
            .collect()
        })
    }

    async fn mark(&mut self, roots: &BTreeSet<Root>, marks: &mut Marks) {
        for root in roots {
            let (Listing { hashes, error }, namespace) =
                (self.list(root).await, Namespace::of(&root.0));
            // Keep all of the user's chunks if a tree cannot be listed, unless its root chunk is lost and it is unreadable anyway.
            if error.is_some_and(|error| error.kind != ErrorKind::NotFound || !hashes.is_empty()) {
                marks.uncertain.insert(namespace);
            }
            marks.chunks.insert((namespace, root.1));
            for hash in hashes {
                marks.chunks.insert((namespace, hash));
                tokio::task::consume_budget().await;
            }
        }
    }

    /// Restores the chunks that jobs refer to but that are missing or damaged in `repository`, by fetching intact copies.
    async fn repair(&mut self, repository: &Arc<Repository>) -> Result<(), ApiError> {
        let mut failures = BTreeMap::new();
        for root in self.roots() {
            let Listing { hashes, mut error } = self.list(&root).await;
            let (namespace, mut missing) = (Namespace::of(&root.0), u64::from(error.is_some()));
            for batch in hashes.chunks(MAX_BATCH_CHUNKS) {
                repository.check_files(namespace, batch).await?;
                let mut needed = batch.to_vec();
                needed.retain(|hash| !repository.index().mark_referenced((namespace, *hash)));
                missing += needed.len() as u64;
                let fetch = |hash| {
                    restore(self.node.clone(), repository.clone(), root.0.clone(), hash).boxed()
                };
                let mut results =
                    stream::iter(needed).map(fetch).buffer_unordered(CONCURRENT_READS);
                // A full disk or an unreachable peer would fail the tree's other chunks too.
                while error.as_ref().is_none_or(|error| error.kind == ErrorKind::NotFound)
                    && let Some(result) = results.next().await
                {
                    missing -= u64::from(result.is_ok());
                    error = result.err().or(error);
                }
            }
            failures.extend(error.map(|error| (root, (missing, error))));
        }
        // A tree that was deleted during the repair is not damaged.
        self.node.peers.catch_up().await?;
        let roots = self.roots();
        failures.retain(|root, _| roots.contains(root));
        let missing = failures.values().map(|(missing, _)| missing).sum();
        self.publish(Some(missing), &failures.keys().cloned().into_set());
        let mut errors = failures.into_values().map(|(_, error)| error);
        errors.find(|error| error.kind != ErrorKind::NotFound).map_or(Ok(()), Err)
    }

    fn publish(&self, missing: Option<u64>, damaged: &BTreeSet<Root>) {
        let mut jobs = Vec::new();
        if !damaged.is_empty() {
            let all: BTreeSet<JobId> = self.node.peers.replica.raft.read(|state| {
                let blobs = state.blobs.iter();
                blobs
                    .filter(|(_, it)| damaged.contains(&(it.owner.clone(), it.tree.root)))
                    .map(|(key, _)| key.job)
                    .into_set()
            });
            jobs.extend(all.into_iter().take(MAX_REPORTED_JOBS));
            warn!(
                missing,
                trees = damaged.len(),
                "cannot restore some chunks of stored job data from other copies; see `drigs storage status`"
            );
        }
        self.node.options.metrics.missing_chunks.set(missing.unwrap_or(0) as i64);
        let mut report = self.shared.report.lock();
        (report.missing_chunks, report.damaged_jobs) = (missing, jobs);
    }

    fn roots(&mut self) -> BTreeSet<Root> {
        let roots = self.node.peers.replica.raft.read(walk::roots).into_set();
        self.listings.retain(&roots);
        roots
    }

    async fn list(&mut self, root: &Root) -> Listing {
        tokio::task::consume_budget().await;
        if let Some(hashes) = self.listings.get(root) {
            return Listing::new(hashes, None);
        }
        let store = walk::reader_of(self.node.clone(), root.0.clone());
        let (mut reading, mut batches, mut error) =
            (walk::chunks_at(store, root.1), Vec::new(), None);
        while let Some(batch) = reading.next().await {
            match batch {
                Ok(batch) => batches.push(batch),
                Err(cause) => error = Some(cause),
            }
        }
        let hashes = batches.concat();
        if error.is_none() {
            self.listings.insert(root.clone(), batches);
        }
        Listing::new(hashes, error)
    }
}

impl Listing {
    fn new(mut hashes: Vec<BlobHash>, error: Option<ApiError>) -> Listing {
        hashes.sort_unstable();
        hashes.dedup();
        Listing { hashes, error }
    }
}

/// Scans the chunk index, and returns batches of candidates for garbage collection. Each is checked again before it is deleted.
async fn find_garbage(repository: &Repository, marks: &Marks, expiry: Expiry) -> Vec<Vec<Key>> {
    let (mut garbage, mut after) = (Vec::new(), None);
    loop {
        tokio::task::yield_now().await;
        let index = repository.index();
        let mut page = index.page(after);
        let Some(last) = page.last() else { return garbage };
        after = Some(*last);
        page.retain(|key| index.is_garbage(*key, marks, expiry));
        page.shrink_to_fit();
        if !page.is_empty() {
            garbage.push(page);
        }
    }
}

async fn restore(
    node: Arc<Node>,
    repository: Arc<Repository>,
    owner: UserName,
    hash: BlobHash,
) -> Result<(), ApiError> {
    let chunk = quorum::read(node.clone(), owner.clone(), hash).await?;
    repository.put(&owner, vec![chunk], Purpose::Repair).await?;
    node.options.metrics.repaired_chunks.inc();
    Ok(())
}

/// Periodically reads every chunk on the disk, using at most a quarter of the disk's time. A bad chunk triggers a repair.
async fn scrub(node: Arc<Node>) {
    let mut delay = node.config.scrub_interval.min(FIRST_SCRUB_DELAY);
    loop {
        sleep(std::mem::replace(&mut delay, node.config.scrub_interval)).await;
        let Ok(disk) = node.disk().await else { continue };
        let mut page = disk.index().page(None);
        while let Some(last) = page.last().copied() {
            for key in page {
                let began = Instant::now();
                if let Err(error) = disk.get(key).await {
                    warn!(%error, "cannot verify a stored chunk");
                }
                sleep(3 * began.elapsed()).await;
            }
            page = disk.index().page(Some(last));
        }
    }
}
