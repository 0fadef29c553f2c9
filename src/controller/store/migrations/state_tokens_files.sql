CREATE TABLE IF NOT EXISTS tokens (name TEXT PRIMARY KEY, body TEXT NOT NULL) WITHOUT ROWID;

-- The archives uploaded with `drigs submit --files`.
CREATE TABLE IF NOT EXISTS files (job INTEGER PRIMARY KEY, packed BLOB NOT NULL);
