-- Allocated GPU milliseconds by phase, for the rows of `attempt_usage` and `usage` with the same key. Older versions could not
-- write those tables if they had more columns.
CREATE TABLE IF NOT EXISTS attempt_phases (
    job      INTEGER NOT NULL,
    idx      INTEGER NOT NULL,
    attempt  INTEGER NOT NULL,
    node     INTEGER NOT NULL,
    download INTEGER NOT NULL,
    setup    INTEGER NOT NULL,
    command  INTEGER NOT NULL,
    upload   INTEGER NOT NULL,
    PRIMARY KEY (job, idx, attempt, node)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS usage_phases (
    quarter  INTEGER NOT NULL,
    user     TEXT NOT NULL,
    queue    TEXT NOT NULL,
    name     TEXT NOT NULL,
    download INTEGER NOT NULL,
    setup    INTEGER NOT NULL,
    command  INTEGER NOT NULL,
    upload   INTEGER NOT NULL,
    PRIMARY KEY (quarter, user, queue, name)
) WITHOUT ROWID;
