-- The decayed past usage of each user in each queue, for the fair-share order. Both the key and the body are JSON.
CREATE TABLE IF NOT EXISTS shares (key TEXT PRIMARY KEY, body TEXT NOT NULL) WITHOUT ROWID;
