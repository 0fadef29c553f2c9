-- The entries of the Raft log.
CREATE TABLE entries (
    idx      INTEGER PRIMARY KEY,
    term     INTEGER NOT NULL,
    checksum INTEGER NOT NULL,
    body     BLOB NOT NULL
);
-- A single row with this replica's vote and its purge and commit positions.
CREATE TABLE head (
    one             INTEGER PRIMARY KEY CHECK (one = 1),
    vote_term       INTEGER,
    vote_node       INTEGER,
    vote_committed  INTEGER,
    purged_term     INTEGER,
    purged_index    INTEGER,
    committed_term  INTEGER,
    committed_index INTEGER,
    checksum        INTEGER NOT NULL
);
