-- The machines of a lab. Both the key and the body are JSON.
CREATE TABLE IF NOT EXISTS machines (key TEXT PRIMARY KEY, body TEXT NOT NULL) WITHOUT ROWID;
