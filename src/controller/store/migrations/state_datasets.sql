-- The versions of datasets. Both the key and the body are JSON.
CREATE TABLE IF NOT EXISTS datasets (key TEXT PRIMARY KEY, body TEXT NOT NULL) WITHOUT ROWID;
