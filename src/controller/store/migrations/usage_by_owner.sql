-- The `usage` table summed over job names, so that a report by user or queue does not read one row for every job name. Triggers
-- maintain it, so it also stays correct while an older version writes the database.
BEGIN IMMEDIATE;

CREATE TABLE IF NOT EXISTS usage_by_owner (
    quarter  INTEGER NOT NULL,
    user     TEXT NOT NULL,
    queue    TEXT NOT NULL,
    attempts INTEGER NOT NULL,
    asked    INTEGER NOT NULL,
    measured INTEGER NOT NULL,
    used     INTEGER NOT NULL,
    wasted   INTEGER NOT NULL,
    waited   INTEGER NOT NULL,
    cpu      INTEGER NOT NULL,
    PRIMARY KEY (quarter, user, queue)
) WITHOUT ROWID;

-- Sums the existing rows. The left side of the join is empty once that was done, so later runs do not read `usage`.
INSERT INTO usage_by_owner
SELECT quarter, user, queue, sum(attempts), sum(asked), sum(measured), sum(used), sum(wasted), sum(waited), sum(cpu)
FROM (SELECT 1 WHERE NOT EXISTS (SELECT 1 FROM usage_by_owner)) CROSS JOIN usage
GROUP BY quarter, user, queue;

CREATE TRIGGER IF NOT EXISTS usage_inserted AFTER INSERT ON usage BEGIN
    INSERT INTO usage_by_owner
    VALUES (new.quarter, new.user, new.queue, new.attempts, new.asked, new.measured, new.used, new.wasted, new.waited, new.cpu)
    ON CONFLICT (quarter, user, queue) DO UPDATE SET
        attempts = attempts + new.attempts, asked = asked + new.asked, measured = measured + new.measured,
        used = used + new.used, wasted = wasted + new.wasted, waited = waited + new.waited, cpu = cpu + new.cpu;
END;

CREATE TRIGGER IF NOT EXISTS usage_updated AFTER UPDATE ON usage BEGIN
    UPDATE usage_by_owner SET
        attempts = attempts + (new.attempts - old.attempts), asked = asked + (new.asked - old.asked),
        measured = measured + (new.measured - old.measured), used = used + (new.used - old.used),
        wasted = wasted + (new.wasted - old.wasted), waited = waited + (new.waited - old.waited), cpu = cpu + (new.cpu - old.cpu)
    WHERE quarter = new.quarter AND user = new.user AND queue = new.queue;
END;

COMMIT;
