//! What a user owns in the replicated state: its limit, and its removal.

use std::collections::BTreeSet;

use crate::level::{CLOCK_RESET_LEVEL, PRIVACY_LEVEL};
use crate::model::{
    Collect as _, Grant, JobId, Removal, Rules, Settings, Timestamp, UserName, WorkerId,
};
use crate::state::{Conflict, Counters, Event, Outcome, Rejection, State, Table};

/// Maximum number of one user's unfinished jobs under [protection](Settings::protection). Every controller keeps them in memory, so
/// a large job counts several times.
pub const MAX_UNFINISHED_JOBS: u64 = 100_000;

impl State {
    /// Returns the users who can submit no further job.
    pub fn users_at_job_limit(&self) -> impl Iterator<Item = &UserName> {
        self.indexes.unfinished.keys().filter(|user| self.check_job_limit(user).is_err())
    }

    pub(super) fn check_job_limit(&self, user: &UserName) -> Result<(), Rejection> {
        match self.indexes.unfinished.get(user) {
            Some(MAX_UNFINISHED_JOBS..) if self.settings().protection => {
                Err(Conflict::TooManyJobs { user: user.clone(), max: MAX_UNFINISHED_JOBS }.into())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns cluster time, raised if necessary to be later than the last [removal](Removal::at) of a user with this name.
    pub(super) fn now_after_removal(&self, user: &UserName) -> Timestamp {
        let last = self.counters.removed_users.get(user);
        let last = last.filter(|_| self.counters.feature_level >= CLOCK_RESET_LEVEL);
        self.now().max(Timestamp(last.map_or(0, |it| it.at.0.saturating_add(1))))
    }

    /// This is the list of what a user owns. Its patterns name every field, so a new kind of data does not compile until it is here.
    pub(super) fn remove_user(&mut self, user: UserName) -> Outcome {
        if self.indexes.unfinished.contains_key(&user) {
            return Err(Conflict::UserHasJobs(user).into());
        }
        let own = self.all_datasets().filter(|it| it.id.owner == user).map(|it| it.created_at);
        let latest = own.fold(self.now_after_removal(&user), Ord::max);
        let at = if self.counters.feature_level >= CLOCK_RESET_LEVEL { latest } else { self.now() };
        self.disown_workers(&user);
        let State {
            jobs,
            blobs,
            datasets,
            tokens,
            secrets,
            shares,
            queues,
            destinations,
            counters,
            blob_index,
            new_removals,
            // These go with the jobs and their uploads.
            tasks: _,
            retained_jobs: _,
            new_deleted_output: _,
            // These expire by themselves.
            keys: _,
            recalled_keys: _,
            outbox: _,
            // Accounting and events remain.
            new_usage: _,
            new_attempt_usage: _,
            new_events: _,
            // See `disown_workers`.
            workers: _,
            // No user owns these.
            machines: _,
            indexes: _,
            assignment_versions: _,
            feed: _,
        } = self;
        let (jobs, blobs) =
            (select(jobs, |_, it| it.user == user), select(blobs, |_, it| it.owner == user));
        for id in select(datasets, |id, _| id.owner == user) {
            if let Some(tree) = datasets.get(&id).and_then(|it| it.dataset.as_ref()?.tree()) {
                blob_index.count_tree(&user, tree, false);
            }
            datasets.delete(&id);
        }
        delete(
            tokens,
            |_, it| matches!(&it.grant, Grant::Person { user: own, .. } if *own == user),
        );
        delete(secrets, |id, _| id.user == user);
        delete(shares, |key, _| key.user == user);
        for name in select(queues, |_, it| it.users.contains(&user)) {
            let mut queue = queues.get(&name).expect("selected above").clone();
            remove_name(&mut queue.users, &user);
            queues.insert(name, queue);
        }
        for name in select(destinations, |_, it| it.settings.users.contains(&user)) {
            let mut destination = destinations.get(&name).expect("selected above").clone();
            remove_name(&mut destination.settings.users, &user);
            destinations.insert(name, destination);
        }
        new_removals.push((user.clone(), JobId(counters.jobs_submitted)));
        remove_from_counters(counters, user, at);
        blobs.into_iter().for_each(|key| self.delete_blob(key));
        let mut events = self.retire_jobs(jobs);
        events.extend([Event::TokensChanged, Event::RulesChanged]);
        Ok(events)
    }
}

fn remove_from_counters(counters: &mut Counters, user: UserName, at: Timestamp) {
    let Counters {
        rules: Rules { users, bookings, settings, known_users, policy: _ },
        model_owners,
        readers,
        removed_users,
        workers_registered,
        feature_level,
        now: _,
        jobs_submitted: _,
        tasks_completed: _,
        tasks_failed: _,
        tasks_cancelled: _,
        retired_ok: _,
        doubtful_jobs: _,
        doubtful_attempts: _,
        adopted_cluster: _,
        skipped_jobs: _,
        gc_epoch: _,
        renewal_version: _,
        retention_restarted_at: _,
        retention_lag: _,
        secret_key: _,
        notifications: _,
        task_numbers: _,
        keys_archived_before: _,
        deleted_jobs: _,
        lab: _,
        time_shifts: _,
        streaks: _,
    } = counters;
    let Settings {
        user_storage_quotas,
        storage_quota: _,
        retention: _,
        max_files_size: _,
        private_jobs: _,
        failover: _,
        protection: _,
        gpus: _,
    } = settings;
    users.remove(&user);
    known_users.remove(&user);
    user_storage_quotas.remove(&user);
    readers.retain(|_, it| {
        it.users.remove(&user);
        it.owner != user && !it.users.is_empty()
    });
    bookings.retain(|_, it| !(it.users.remove(&user) && it.users.is_empty()));
    // Others may still call these models, so the names do not pass on either.
    for (owner, _) in model_owners.values_mut().filter(|(owner, _)| *owner == user) {
        *owner = Removal::former_name(&user);
    }
    let (last_worker, retires_uid) =
        (WorkerId(*workers_registered), *feature_level >= PRIVACY_LEVEL);
    removed_users.insert(user, Removal { at, last_worker, retires_uid });
}

/// Never leaves the list empty, because that can mean everyone.
fn remove_name(users: &mut BTreeSet<UserName>, user: &UserName) {
    if users.remove(user) && users.is_empty() {
        users.insert(Removal::former_name(user));
    }
}

fn select<K: Ord + Clone, V>(table: &Table<K, V>, is_own: impl Fn(&K, &V) -> bool) -> BTreeSet<K> {
    table.iter().filter(|(key, row)| is_own(key, row)).map(|(key, _)| key.clone()).into_set()
}

fn delete<K: Ord + Clone, V>(table: &mut Table<K, V>, is_own: impl Fn(&K, &V) -> bool) {
    select(table, is_own).iter().for_each(|key| table.delete(key));
}
