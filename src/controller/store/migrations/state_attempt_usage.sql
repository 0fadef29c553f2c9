-- What each finished attempt held and used on each of its nodes. Times are Unix milliseconds, `gpu_ms` and `cpu_ms` are
-- allocated time, and a measurement is NULL if the worker reported none.
CREATE TABLE IF NOT EXISTS attempt_usage (
    job               INTEGER NOT NULL,
    idx               INTEGER NOT NULL,
    attempt           INTEGER NOT NULL,
    node              INTEGER NOT NULL,
    worker            TEXT NOT NULL,
    started_at        INTEGER NOT NULL,
    ended_at          INTEGER NOT NULL,
    gpu_ms            INTEGER NOT NULL,
    cpu_ms            INTEGER NOT NULL,
    cpu_time_ms       INTEGER,
    peak_memory_bytes INTEGER,
    peak_vram_bytes   INTEGER,
    gpu_percent       INTEGER,
    PRIMARY KEY (job, idx, attempt, node)
) WITHOUT ROWID;

-- The measurements over time of the most recent attempts, as zstd-compressed JSON. `id` increases with every row.
CREATE TABLE IF NOT EXISTS attempt_series (
    id      INTEGER PRIMARY KEY,
    job     INTEGER NOT NULL,
    idx     INTEGER NOT NULL,
    attempt INTEGER NOT NULL,
    node    INTEGER NOT NULL,
    series  BLOB NOT NULL,
    UNIQUE (job, idx, attempt, node)
);
