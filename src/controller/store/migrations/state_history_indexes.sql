-- Indexes for finding rare jobs in a long history. They cover only archived jobs, so a submission does not update them.
CREATE INDEX IF NOT EXISTS archived_unsuccessful ON jobs (id) WHERE archived = 1 AND state <> 'COMPLETED';
CREATE INDEX IF NOT EXISTS archived_by_user ON jobs (user) WHERE archived = 1;
CREATE INDEX IF NOT EXISTS archived_by_queue ON jobs (queue) WHERE archived = 1;
CREATE INDEX IF NOT EXISTS archived_by_end ON jobs (julianday(finished_at)) WHERE archived = 1;
