//! A trigram index over the names of archived jobs. It only narrows a search: the caller still compares the names.
//!
//! Indexing many names at once is much cheaper than one at a time, so changed jobs first wait in the table `unindexed_names`.

use rusqlite::{Connection, OptionalExtension as _, params};

/// Indexing starts once this many jobs are in `unindexed_names`.
const MIN_BATCH: u32 = 256;
/// Maximum number of jobs that one transaction indexes. The first start with the index queues the whole history.
const MAX_BATCH: u32 = 10_000;
/// Maximum number of trigrams that a search looks up.
const MAX_TRIGRAMS: usize = 64;

/// Indexes a batch of the waiting jobs, if there are enough.
pub(super) fn update(connection: &Connection) -> rusqlite::Result<()> {
    let select = "SELECT id FROM unindexed_names ORDER BY id LIMIT 1 OFFSET ?1";
    let mut select = connection.prepare_cached(select)?;
    let mut nth = |count: u32| select.query_row([count - 1], |row| row.get::<_, i64>(0)).optional();
    if nth(MIN_BATCH)?.is_none() {
        return Ok(());
    }
    let last = nth(MAX_BATCH)?.unwrap_or(i64::MAX);
    for statement in [
        "DELETE FROM archived_names WHERE rowid IN (SELECT id FROM unindexed_names WHERE id <= ?1)",
        "INSERT INTO archived_names (rowid, name) SELECT id, name \
         FROM unindexed_names CROSS JOIN jobs USING (id) WHERE id <= ?1 AND archived = 1",
        "DELETE FROM unindexed_names WHERE id <= ?1",
    ] {
        connection.execute(statement, [last])?;
    }
    Ok(())
}

/// Returns the `limit` highest IDs below `before` of the archived jobs whose name may contain `text`, in descending order. Returns
/// `None` if `text` has no trigram.
pub(super) fn candidates(
    connection: &Connection,
    text: &str,
    before: i64,
    limit: u32,
) -> rusqlite::Result<Option<Vec<i64>>> {
    let chars: Vec<char> = text.chars().collect();
    // A NUL would end the FTS5 query.
    let trigrams = chars.windows(3).filter(|it| !it.contains(&'\0')).take(MAX_TRIGRAMS);
    let quoted =
        |trigram: &[char]| format!("\"{}\"", String::from_iter(trigram).replace('"', "\"\""));
    let query = trigrams.map(quoted).collect::<Vec<_>>().join(" AND ");
    if query.is_empty() {
        return Ok(None);
    }
    let mut select = connection.prepare_cached(
        "SELECT rowid FROM archived_names WHERE archived_names MATCH ?1 AND rowid < ?3 \
         UNION SELECT id FROM unindexed_names CROSS JOIN jobs USING (id) WHERE id < ?3 AND instr(name, ?2) > 0 \
         ORDER BY 1 DESC LIMIT ?4",
    )?;
    let ids = select.query_map(params![query, text, before, limit], |row| row.get(0))?;
    ids.collect::<Result<_, _>>().map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::sqlite;

    const MIGRATION: &str = include_str!("migrations/state_name_index.sql");

    fn put(database: &Connection, id: u32, name: &str, archived: bool) {
        let insert = "INSERT OR REPLACE INTO jobs (id, name, user, queue, priority, state, tasks, submitted_at, archived, body) \
            VALUES (?1, ?2, '', '', 0, '', 1, '', ?3, '')";
        database.execute(insert, params![id, name, archived]).unwrap();
    }

    /// Archives enough other jobs that all waiting ones are indexed.
    fn index(database: &Connection) {
        (0..MIN_BATCH).for_each(|number| put(database, 1000 + number, "", true));
        update(database).unwrap();
        let waiting =
            database.query_row("SELECT count(*) FROM unindexed_names", [], |it| it.get(0));
        assert_eq!(waiting, Ok(0));
    }

    fn find(database: &Connection, text: &str) -> Option<Vec<i64>> {
        candidates(database, text, i64::MAX, 100).unwrap()
    }

    fn open(dir: &tempfile::TempDir) -> Connection {
        sqlite::open(&dir.path().join("state.db"), &sqlite::STATE, "PRAGMA synchronous = OFF")
            .unwrap()
    }

    /// Reported for other programs: query syntax in the text (mitre/cis-bench#12, varnamproject/govarnam#27, spences10/ccrecall#29),
    /// an empty text (sqldelight/sqldelight#3566), short words (tommy0103/obelisk#76 and #194, userstyles-world/userstyles.world#227),
    /// and text without spaces (tommy0103/obelisk#9).
    #[test]
    fn any_text_is_searched_literally() {
        let dir = tempfile::tempdir().unwrap();
        let database = open(&dir);
        let names = [
            "ubuntu 20.04",
            "lr-1e-4",
            "don't",
            "\"\"\"a\"",
            "x AND y",
            "NEAR(a b)*",
            "quick ok",
            "quick",
            "50%_",
            "重跑gen后",
            "Émile",
            "émile",
        ];
        (1..).zip(names).for_each(|(id, name)| put(&database, id, name, true));
        for _ in ["waiting", "indexed"] {
            for text in names.into_iter().chain(["跑ge", "k o", "\"\"\"", "mil", "absent"]) {
                let matches = (1..).zip(names).filter(|(_, name)| name.contains(text));
                let mut expected: Vec<i64> = matches.map(|(id, _)| id).collect();
                expected.reverse();
                assert_eq!(find(&database, text), Some(expected), "{text}");
            }
            assert_eq!(
                ["", "ok", "重跑", "a\0b"].map(|it| find(&database, it)),
                [const { None }; 4]
            );
            assert!(find(&database, &"quick\0".repeat(10_000)).is_some());
            index(&database);
        }
    }

    #[test]
    fn the_index_follows_the_jobs_and_includes_those_from_before_its_creation() {
        let dir = tempfile::tempdir().unwrap();
        let database = open(&dir);
        let undo = "DROP TRIGGER job_archived; DROP TRIGGER archived_job_deleted; \
            DROP TABLE archived_names; DROP TABLE unindexed_names";
        database.execute_batch(undo).unwrap();
        (1..=4).for_each(|id| put(&database, id, "train", id < 4));
        for _ in 0..2 {
            database.execute_batch(MIGRATION).unwrap();
            index(&database);
            assert_eq!(find(&database, "rain"), Some(vec![3, 2, 1]));
        }
        assert_eq!(candidates(&database, "rain", 3, 1), Ok(Some(vec![2])));
        put(&database, 4, "train", true);
        put(&database, 1, "renamed", true);
        database.execute("DELETE FROM jobs WHERE id = 2", []).unwrap();
        index(&database);
        assert_eq!(
            [find(&database, "rain"), find(&database, "name")],
            [vec![4, 3], vec![1]].map(Some)
        );
        let path = dir.path().join("state.db");
        sqlite::quick_check(&sqlite::open_reader(&path).unwrap(), &path).unwrap();
    }
}
