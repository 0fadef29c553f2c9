//! Removes the contents of archived jobs, after the removal of their user or their data. Their names, resources, times and outcomes remain.

use std::sync::Arc;

use rusqlite::{Connection, Error, OptionalExtension as _, Row, params, types::Type};

use crate::store::body::Body;
use drigs_core::level::{OUTPUT_DELETION, PROTECTION_LEVEL};
use drigs_core::model::{Job, JobId, PartStatus, Removal, Task, TaskStatus, UserName};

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
        let mut job: Job = read.query_row([id], body)?;
        (job.user, job.warning) = (Removal::former_name(user), None);
        job.first_failure.iter_mut().for_each(|it| it.ending.message = None);
        Arc::make_mut(&mut job.spec).redact();
        write.execute(params![id, job.user.as_str(), job.write(PROTECTION_LEVEL)])?;
        delete_tasks.execute([id])?;
    }
    Ok(())
}

/// See [`Changes::deleted_output`](drigs_core::state::Changes::deleted_output).
pub(super) fn delete_output(
    connection: &Connection,
    job: JobId,
    last_attempt: Option<u32>,
) -> Result<(), Error> {
    let id = job.0 as i64;
    let read_job =
        || connection.query_row("SELECT body FROM jobs WHERE id = ?1", [id], body::<Job>);
    if last_attempt.is_none()
        && let Some(mut job) = read_job().optional()?
    {
        job.delete_output();
        let update = "UPDATE jobs SET body = ?2 WHERE id = ?1";
        connection.execute(update, params![id, job.write(OUTPUT_DELETION)])?;
    }
    let mut select = connection
        .prepare("SELECT idx FROM tasks WHERE job = ?1 AND archived = 1 AND attempts <= ?2")?;
    let indices =
        select.query_map(params![id, last_attempt.unwrap_or(u32::MAX)], |row| row.get(0))?;
    let mut read = connection.prepare("SELECT body FROM tasks WHERE job = ?1 AND idx = ?2")?;
    let mut write = connection.prepare("UPDATE tasks SET body = ?3 WHERE job = ?1 AND idx = ?2")?;
    for index in indices.collect::<Result<Vec<i64>, _>>()? {
        let mut task: Task = read.query_row([id, index], body)?;
        let TaskStatus::Ended { attempt, ending } = &mut task.status else { continue };
        ending.delete_output();
        for part in
            attempt.iter_mut().chain(task.given_up.as_deref_mut()).flat_map(|it| &mut it.parts)
        {
            if let PartStatus::Ended(ending) = &mut part.status {
                ending.delete_output();
            }
        }
        write.execute(params![id, index, task.write(OUTPUT_DELETION)])?;
    }
    Ok(())
}

fn body<T: Body>(row: &Row<'_>) -> Result<T, Error> {
    T::read(&row.get::<_, String>(0)?)
        .map_err(|it| Error::FromSqlConversionFailure(0, Type::Text, it.into()))
}
