-- One row: the cluster that the history belongs to, and the cursor up to which its events are stored. Times are milliseconds
-- since the Unix epoch in all tables.
CREATE TABLE position (
    id INTEGER PRIMARY KEY CHECK (id = 1),
    cluster_id TEXT NOT NULL,
    entry INTEGER NOT NULL,
    number INTEGER NOT NULL
) STRICT;

CREATE TABLE events (
    -- 0: job events, 1: other cluster events, 2: audit records, 3: markers for missing events.
    stream INTEGER NOT NULL,
    -- The Raft log index and the event's number in that entry. An audit record has its sequence number and 0.
    entry INTEGER NOT NULL,
    number INTEGER NOT NULL,
    at INTEGER NOT NULL,
    kind TEXT NOT NULL,
    job INTEGER,
    -- A JSON array of worker names.
    workers TEXT NOT NULL,
    owner TEXT,
    actor TEXT,
    caller TEXT,
    text TEXT NOT NULL,
    PRIMARY KEY (stream, entry, number)
) STRICT, WITHOUT ROWID;

CREATE INDEX events_by_job ON events (job) WHERE job IS NOT NULL;

-- The approximate size of each stream but the markers. A full database drops the oldest events of the largest stream.
CREATE TABLE streams (stream INTEGER PRIMARY KEY, bytes INTEGER NOT NULL) STRICT;

INSERT INTO streams VALUES (0, 0), (1, 0), (2, 0);

CREATE TRIGGER event_added AFTER INSERT ON events BEGIN
    UPDATE streams SET bytes = bytes + 64 + length(new.text) + length(new.workers) WHERE stream = new.stream;
END;

CREATE TRIGGER event_deleted AFTER DELETE ON events BEGIN
    UPDATE streams SET bytes = bytes - 64 - length(old.text) - length(old.workers) WHERE stream = old.stream;
END;

-- Sums over the samples of each minute.
CREATE TABLE utilization (
    minute INTEGER PRIMARY KEY,
    samples INTEGER NOT NULL,
    gpus INTEGER NOT NULL,
    allocated INTEGER NOT NULL,
    measured INTEGER NOT NULL,
    busy INTEGER NOT NULL,
    waiting INTEGER NOT NULL
) STRICT;
