//! Tests of `history.db`.

use std::{fs, path::Path};

use crate::store::{Error, EventQuery, EventStream, HistoryDb, StoredEvent};
use drigs_core::model::{Bytes, JobId, Millis, Timestamp, UtilizationPoint, lineage};

const CLUSTER: &str = "6f0c7f9e-5a55-4f0e-9f39-7c41f3a1d8aa";
const MAX_SIZE: Bytes = Bytes::from_mib(1);

fn open(dir: &Path) -> HistoryDb {
    HistoryDb::open(dir, CLUSTER, (0, 0), MAX_SIZE).unwrap()
}

fn event(stream: EventStream, entry: u64) -> StoredEvent {
    StoredEvent {
        stream,
        cursor: (entry, 0),
        at: Timestamp(entry),
        kind: String::from("STARTED"),
        job: (stream == EventStream::Jobs).then_some(JobId(entry % 2)),
        workers: vec![format!("gpu-{entry}")],
        owner: Some(format!("owner-{entry}")),
        actor: Some(format!("actor-{entry}")),
        caller: Some(String::from("ann (token)")),
        text: "'text'\n".repeat(20),
    }
}

fn entries(db: &HistoryDb, stream: EventStream, query: EventQuery) -> Vec<u64> {
    db.events(stream, &query).unwrap().iter().map(|event| event.cursor.0).collect()
}

fn all() -> EventQuery {
    EventQuery { limit: usize::MAX, ..EventQuery::default() }
}

#[test]
fn events_are_stored_once_and_survive_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let events = [1, 2, 3].map(|entry| event(EventStream::Jobs, entry));
    open(dir.path()).append(&events, (3, 0)).unwrap();
    let mut db = open(dir.path());
    db.append(&events[..2], (2, 0)).unwrap();
    assert_eq!(db.events(EventStream::Jobs, &all()).unwrap(), events);
    assert_eq!(db.position().unwrap(), (3, 0));
}

#[test]
fn queries_filter_and_paginate() {
    let dir = tempfile::tempdir().unwrap();
    let mut db = open(dir.path());
    let events: Vec<_> = (1..=12).map(|entry| event(EventStream::Jobs, entry)).collect();
    db.append(&events, (12, 0)).unwrap();
    let text = |text: &str| Some(text.to_owned());
    let cases: [(EventQuery, &[u64]); 13] = [
        (EventQuery { limit: 2, ..all() }, &[11, 12]),
        (EventQuery { limit: 2, after: Some((3, 0)), ..all() }, &[4, 5]),
        (EventQuery { limit: 2, until: Some((3, 0)), ..all() }, &[2, 3]),
        (EventQuery { after: Some((u64::MAX, u32::MAX)), ..all() }, &[]),
        (EventQuery { since: Some(Timestamp(11)), ..all() }, &[11, 12]),
        (EventQuery { since: Some(Timestamp(11)), after: Some((0, 0)), ..all() }, &[11, 12]),
        (EventQuery { job: Some(JobId(1)), limit: 2, ..all() }, &[9, 11]),
        (EventQuery { no_jobs: true, ..all() }, &[]),
        (EventQuery { kind: Some("ENDED"), ..all() }, &[]),
        (EventQuery { worker: text("gpu-1"), ..all() }, &[1]),
        (EventQuery { user: text("owner-2"), ..all() }, &[2]),
        (EventQuery { user: text("actor-3"), ..all() }, &[3]),
        (EventQuery { user: text("' OR 1 --"), worker: text("%"), ..all() }, &[]),
    ];
    for (query, expected) in cases {
        assert_eq!(entries(&db, EventStream::Jobs, query.clone()), expected, "{query:?}");
    }
}

#[test]
fn a_full_database_drops_the_oldest_events_of_the_largest_stream() {
    let dir = tempfile::tempdir().unwrap();
    let size = || fs::metadata(dir.path().join("history.db")).unwrap().len();
    let mut db = open(dir.path());
    db.append(&[event(EventStream::Cluster, 1), event(EventStream::Audit, 1)], (1, 0)).unwrap();
    for batch in 1..=20 {
        let entries = batch * 1000..(batch + 1) * 1000;
        let events: Vec<_> = entries.map(|entry| event(EventStream::Jobs, entry)).collect();
        db.append(&events, events[999].cursor).unwrap();
    }
    let kept = entries(&db, EventStream::Jobs, all());
    assert!(kept.len() > 2000 && kept.iter().copied().eq(kept[0]..21_000), "{}", kept.len());
    assert_eq!(entries(&db, EventStream::Gaps, all()), [kept[0] - 1]);
    assert_eq!(entries(&db, EventStream::Cluster, all()), [1]);
    assert_eq!(entries(&db, EventStream::Audit, all()), [1]);
    drop(db);
    assert!(size() <= MAX_SIZE.0, "{}", size());

    let lower = Bytes(MAX_SIZE.0 / 4);
    HistoryDb::open(dir.path(), CLUSTER, (0, 0), lower).unwrap().append(&[], (0, 0)).unwrap();
    assert!(size() <= lower.0, "a lower limit must shrink the file: {}", size());
}

#[test]
fn long_texts_are_cut_between_characters() {
    let dir = tempfile::tempdir().unwrap();
    let mut db = open(dir.path());
    let long = StoredEvent { text: "€".repeat(100_000), ..event(EventStream::Audit, 1) };
    db.append(&[long], (0, 0)).unwrap();
    assert_eq!(db.events(EventStream::Audit, &all()).unwrap()[0].text, "€".repeat(666));
}

#[test]
fn only_a_recovered_cluster_inherits_the_history() {
    let dir = tempfile::tempdir().unwrap();
    let events = [(EventStream::Jobs, 1), (EventStream::Jobs, 5), (EventStream::Audit, 9)];
    open(dir.path()).append(&events.map(|(stream, entry)| event(stream, entry)), (5, 0)).unwrap();
    let recovered = lineage::next_generation(CLUSTER, 7);
    let db = HistoryDb::open(dir.path(), &recovered, (3, 0), MAX_SIZE).unwrap();
    assert_eq!(db.position().unwrap(), (3, 0));
    assert_eq!(entries(&db, EventStream::Jobs, all()), [1]);
    assert_eq!(entries(&db, EventStream::Audit, all()), [9]);
    drop(db);
    for other in [CLUSTER, "another"] {
        let refused = HistoryDb::open(dir.path(), other, (0, 0), MAX_SIZE);
        assert!(matches!(refused, Err(Error::OtherCluster { .. })), "{refused:?}");
    }
    assert!(HistoryDb::discard(dir.path()).unwrap().exists());
    assert_eq!(open(dir.path()).position().unwrap(), (0, 0));
}

#[test]
fn utilization_is_summed_by_step_and_expires() {
    let dir = tempfile::tempdir().unwrap();
    let mut db = open(dir.path());
    let point = |seconds: u64, samples: u64| UtilizationPoint {
        at: Timestamp(seconds * 1000),
        samples,
        gpus: 8 * samples,
        allocated: 4 * samples,
        measured: 2 * samples,
        busy: 150 * samples,
        waiting: 3 * samples,
    };
    for seconds in [10, 50, 70, 250] {
        db.add_utilization(&point(seconds, 1)).unwrap();
    }
    let read = |db: &HistoryDb, step| {
        db.utilization(Timestamp(0), Timestamp(300_000), Millis::from_secs(step)).unwrap()
    };
    assert_eq!(read(&db, 60), [point(0, 2), point(60, 1), point(240, 1)]);
    assert_eq!(read(&db, 120), [point(0, 3), point(240, 1)]);
    // https://github.com/Tr3kkR/Yuzu/issues/2361: one wrong reading of the clock deleted the whole history.
    db.add_utilization(&point(400 * 86_400, 1)).unwrap();
    assert_eq!(read(&db, 120), [point(0, 3), point(240, 1)]);
    // The clock returns, and the controller works for 30 days.
    let fill = "WITH RECURSIVE n(i) AS (SELECT 5 UNION ALL SELECT i + 1 FROM n WHERE i < 43203) \
        INSERT INTO utilization SELECT i * 60000, 1, 0, 0, 0, 0, 0 FROM n";
    rusqlite::Connection::open(dir.path().join("history.db")).unwrap().execute(fill, []).unwrap();
    db.add_utilization(&point(30 * 86_400 + 240, 1)).unwrap();
    assert_eq!(read(&db, 60), [point(240, 1)]);
}
