//! The command that grants and revokes read access to a job.

use crate::model::{JobId, Readers, UserName};
use crate::state::{Conflict, Outcome, Rejection, State};

impl State {
    /// Whether the job's owner has granted `user` read access.
    pub fn is_reader(&self, job: JobId, user: &UserName) -> bool {
        self.counters.readers.get(&job).is_some_and(|it| Readers::includes(&it.users, user))
    }

    pub(super) fn set_reader(
        &mut self,
        job: JobId,
        owner: UserName,
        reader: UserName,
        allow: bool,
    ) -> Outcome {
        self.check_dependency(job).or(Err(Rejection::UnknownJob(job)))?;
        let all = &mut self.counters.readers;
        if !allow {
            all.get_mut(&job).into_iter().for_each(|it| _ = it.users.remove(&reader));
            all.retain(|_, it| !it.users.is_empty());
        } else if !all.get(&job).is_some_and(|it| it.users.contains(&reader)) {
            let own = || all.iter().filter(|(_, it)| it.owner == owner);
            if own().map(|(_, it)| it.users.len()).sum::<usize>() >= Readers::MAX_PER_OWNER {
                let oldest = own().next().map_or(job, |(id, _)| *id);
                return Err(Conflict::TooManyReaders { owner, oldest }.into());
            }
            all.entry(job).or_insert(Readers { owner, users: [].into() }).users.insert(reader);
        }
        Ok(Vec::new())
    }
}
