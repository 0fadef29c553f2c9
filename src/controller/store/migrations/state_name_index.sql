-- The index for searching archived jobs by name; see `name_index.rs`. Triggers queue the changed jobs, so the index also stays
-- correct while an older version writes the database.
BEGIN IMMEDIATE;

CREATE TABLE IF NOT EXISTS unindexed_names (id INTEGER PRIMARY KEY);

-- Queues the existing jobs. The left side of the join is empty once the index exists, so later runs do not read `jobs`.
INSERT INTO unindexed_names
SELECT id FROM (SELECT 1 WHERE NOT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = 'archived_names'))
CROSS JOIN jobs INDEXED BY archived_by_queue WHERE archived = 1;

CREATE VIRTUAL TABLE IF NOT EXISTS archived_names
USING fts5(name, content = '', contentless_delete = 1, detail = none, tokenize = 'trigram case_sensitive 1');

CREATE TRIGGER IF NOT EXISTS job_archived AFTER INSERT ON jobs WHEN new.archived = 1 BEGIN
    INSERT OR IGNORE INTO unindexed_names VALUES (new.id);
END;

CREATE TRIGGER IF NOT EXISTS archived_job_deleted AFTER DELETE ON jobs WHEN old.archived = 1 BEGIN
    INSERT OR IGNORE INTO unindexed_names VALUES (old.id);
END;

COMMIT;
