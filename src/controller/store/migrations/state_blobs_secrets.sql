-- In these tables, both the key and the body are JSON.

-- References to the files, artifacts, checkpoints and logs in the blob store.
CREATE TABLE IF NOT EXISTS blobs (key TEXT PRIMARY KEY, body TEXT NOT NULL) WITHOUT ROWID;

-- The finish time of each finished job that has data in the blob store.
CREATE TABLE IF NOT EXISTS retained_jobs (key TEXT PRIMARY KEY, body TEXT NOT NULL) WITHOUT ROWID;

-- Encrypted secrets. The encryption key is not in this database.
CREATE TABLE IF NOT EXISTS secrets (key TEXT PRIMARY KEY, body TEXT NOT NULL);
