-- Usage totals per quarter of an hour. `asked` to `waited` are GPU milliseconds; `cpu` is CPU milliseconds.
CREATE TABLE IF NOT EXISTS usage (
    quarter  INTEGER NOT NULL,
    user     TEXT NOT NULL,
    queue    TEXT NOT NULL,
    name     TEXT NOT NULL,
    attempts INTEGER NOT NULL,
    asked    INTEGER NOT NULL,
    measured INTEGER NOT NULL,
    used     INTEGER NOT NULL,
    wasted   INTEGER NOT NULL,
    waited   INTEGER NOT NULL,
    cpu      INTEGER NOT NULL,
    PRIMARY KEY (quarter, user, queue, name)
) WITHOUT ROWID;
