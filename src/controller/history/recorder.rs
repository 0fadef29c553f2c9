//! Writes this controller's history in the background: cluster events, audit records and utilization samples.
//!
//! Nothing waits for the recorder. It copies events and audit records from their in-memory buffers, which also hold them while
//! the file cannot be written.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::raft::Clock;
use crate::store::{self, EventQuery, EventStream, HistoryDb, StoredEvent, end_of_entry};
use crate::{
    history::{event_rows, events::EventFeed, utilization},
    monitoring::metrics::Metrics,
};
use drigs_client::api::Api;
use drigs_core::model::{Bytes, Note};

/// The background tasks that write `history.db`.
#[derive(Debug)]
pub struct Recorder {
    writer: JoinHandle<()>,
    sampler: JoinHandle<()>,
    stopping: CancellationToken,
}

/// Maximum number of events, and of audit records, in one transaction.
const MAX_BATCH: usize = 1000;
/// Minimum interval between writes to `history.db`, so that events are written in batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Time from a new event to its write, so that the write does not compete with the request that caused the event.
const WRITE_DELAY: Duration = Duration::from_millis(30);
/// After each write to `history.db`, the writer pauses at least this many times as long as the write took. This leaves the CPU and
/// the disk to the Raft log.
const PAUSE_FACTOR: u32 = 3;
/// Pause after a failed write or sample, and the longest pause after a slow write.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Time allowed for the last writes at shutdown.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

impl Recorder {
    /// Starts the background tasks that write cluster events, audit records and utilization samples to `history.db`.
    pub fn start(
        feed: EventFeed,
        api: Arc<dyn Api>,
        clock: Clock,
        metrics: Arc<Metrics>,
        max_size: Bytes,
    ) -> anyhow::Result<Recorder> {
        let started = feed.file.start(feed.raft.clone(), max_size);
        started.context("cannot start the thread that stores history")?;
        feed.audit.continue_after_restart();
        let stopping = CancellationToken::new();
        let sampler =
            drigs_client::spawn(record_utilization(feed.clone(), api, clock, metrics.clone()));
        let writer = drigs_client::spawn(record_events(feed, metrics, stopping.clone()));
        Ok(Recorder { writer, sampler, stopping })
    }

    /// Writes the remaining events and stops. Call it after the Raft replica has stopped, so that no event follows.
    pub async fn finish(mut self) {
        self.sampler.abort();
        self.stopping.cancel();
        if timeout(FINISH_TIMEOUT, &mut self.writer).await.is_err() {
            warn!("shutting down before the newest events are stored in history.db");
            self.writer.abort();
        }
    }
}

async fn record_events(feed: EventFeed, metrics: Arc<Metrics>, stopping: CancellationToken) {
    let (mut applied, mut audited) = (feed.raft.applied(), feed.audit.watch());
    let (mut last_record, mut is_failing) = (0, false);
    loop {
        applied.mark_unchanged();
        audited.mark_unchanged();
        let (is_last, began, source) = (stopping.is_cancelled(), Instant::now(), feed.clone());
        let written = match feed.raft.cluster_id().is_empty() {
            true => Ok(Written { last_record, is_complete: true }),
            false => feed.file.call(move |db| write_batch(db, &source, last_record)).await,
        };
        let rest = (began.elapsed() * PAUSE_FACTOR).min(RETRY_INTERVAL);
        let (pause, is_complete) = match written {
            Ok(written) => {
                if std::mem::take(&mut is_failing) {
                    info!("storing history again");
                }
                last_record = written.last_record;
                let interval = if written.is_complete { BATCH_INTERVAL } else { Duration::ZERO };
                (rest.max(interval.saturating_sub(WRITE_DELAY)), written.is_complete)
            }
            Err(error) => {
                metrics.history_write_errors.inc();
                if !std::mem::replace(&mut is_failing, true) {
                    warn!(%error, "cannot store history in history.db; recent events stay in memory until a retry succeeds");
                }
                (RETRY_INTERVAL, false)
            }
        };
        if is_last && (is_complete || is_failing) {
            return;
        }
        let next_batch = async {
            sleep(pause).await;
            if is_complete {
                tokio::select! {
                    _ = applied.changed() => {}
                    _ = audited.changed() => {}
                }
                sleep(WRITE_DELAY).await;
            }
        };
        stopping.run_until_cancelled(next_batch).await;
    }
}

/// The result of writing one batch of events.
struct Written {
    /// The sequence number of the last stored audit record.
    last_record: u64,
    /// Whether the batch included all pending events and audit records, so that none remain to be written.
    is_complete: bool,
}

/// Writes one batch of new cluster events and audit records to `history.db`. `last_record` is the sequence number of the last audit
/// record already stored. Events that are already stored are skipped, even if Raft replays them after a crash.
fn write_batch(
    db: &mut HistoryDb,
    feed: &EventFeed,
    last_record: u64,
) -> Result<Written, store::Error> {
    if last_record == 0 {
        let newest = EventQuery { limit: 1, ..EventQuery::default() };
        let stored = db.events(EventStream::Audit, &newest)?.pop();
        feed.audit.continue_after(stored.map_or(0, |record| record.cursor.0));
    }
    let stored = db.position()?;
    let batch = feed.raft.events().read(Some(stored), MAX_BATCH, |_| true);
    let records = feed.audit.read(Some(last_record), MAX_BATCH, |_| true);
    let has_all_events = batch.happenings.len() < MAX_BATCH;
    let written = Written {
        last_record: records.last().map_or(last_record, |record| record.number),
        is_complete: has_all_events && records.len() < MAX_BATCH,
    };
    // While entries are applied again, the buffer ends before the database's position, and the batch does not advance.
    let ends_entry = has_all_events && batch.next > stored;
    let position = if ends_entry { end_of_entry(batch.next.0) } else { batch.next };
    let gap = batch.has_gap.then(|| StoredEvent::gap(batch.complete_after, batch.known_since));
    let events = batch.happenings.into_iter().map(event_rows::from_event);
    let records = records.into_iter().map(event_rows::from_audit_record);
    let rows: Vec<StoredEvent> = events.chain(gap).chain(records).collect();
    let deletions = rows.iter().filter(|it| it.kind == Note::DATA_DELETED);
    let mut deleted = Vec::from_iter(deletions.filter_map(|it| Some((it.job?.0, it.job?.0))));
    // The missing events can include deletions.
    if batch.has_gap {
        let all = feed.raft.read(|state| state.counters.deleted_jobs.clone());
        deleted.extend(all.ranges().map(|(first, last)| (u64::from(first), u64::from(last))));
    }
    if !deleted.is_empty() {
        db.delete_output(&deleted)?;
    }
    if position > stored || !rows.is_empty() {
        db.append(&rows, position)?;
    }
    Ok(written)
}

async fn record_utilization(
    feed: EventFeed,
    api: Arc<dyn Api>,
    clock: Clock,
    metrics: Arc<Metrics>,
) {
    loop {
        // Without a leader, the cluster's load is unknown, and the history has no sample.
        let Ok(sample) = utilization::sample(&*api, &clock).await else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        if let Err(error) = feed.file.call(move |db| db.add_utilization(&sample)).await {
            metrics.history_write_errors.inc();
            debug!(%error, "cannot store a utilization sample");
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}
