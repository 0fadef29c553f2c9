-- In these tables, both the key and the body are JSON.

-- Webhooks and mail servers. Their URLs are encrypted.
CREATE TABLE IF NOT EXISTS destinations (key TEXT PRIMARY KEY, body TEXT NOT NULL);

-- Notifications that wait for delivery.
CREATE TABLE IF NOT EXISTS outbox (key TEXT PRIMARY KEY, body TEXT NOT NULL) WITHOUT ROWID;
