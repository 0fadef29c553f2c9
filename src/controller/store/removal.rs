//! Removes the contents of a removed user's archived jobs. Their names, resources, times and outcomes remain.

use std::sync::Arc;

use rusqlite::{Connection, Error, params, types::Type};

use crate::store::body::Body as _;
use drigs_core::level::PROTECTION_LEVEL;
use drigs_core::model::{Job, JobId, Removal, UserName};

/// Jobs after `last` belong to the next person with the name.
pub(super) fn erase_jobs(
    connection: &Connection,
    user: &UserName,
    last: JobId,
) -> Result<(), Error> {
    let mut select =
        connection.prepare("SELECT id FROM jobs WHERE archived = 1 AND user = ?1 AND id <= ?2")?;
    let ids = select.query_map(params![user.as_str(), last.0 as i64], |row| row.get(0))?;
    let ids: Vec<i64> = ids.collect::<Result<_, _>>()?;
    let mut read = connection.prepare("SELECT body FROM jobs WHERE id = ?1")?;
    let mut write = connection.prepare("UPDATE jobs SET user = ?2, body = ?3 WHERE id = ?1")?;
    // The tasks hold the last lines of output, and the results.
    let mut delete_tasks = connection.prepare("DELETE FROM tasks WHERE job = ?1")?;
    for id in ids {
        let job = Job::read(&read.query_row([id], |row| row.get::<_, String>(0))?);
        let mut job =
            job.map_err(|it| Error::FromSqlConversionFailure(0, Type::Text, it.into()))?;
        (job.user, job.warning) = (Removal::former_name(user), None);
        job.first_failure.iter_mut().for_each(|it| it.ending.message = None);
        Arc::make_mut(&mut job.spec).redact();
        write.execute(params![id, job.user.as_str(), job.write(PROTECTION_LEVEL)])?;
        delete_tasks.execute([id])?;
    }
    Ok(())
}
