//! Queries about notifications: where a job's notifications go, which wait for delivery, and which warnings are due.

use std::collections::BTreeSet;

use crate::model::{
    Collect as _, Destination, JobId, Notification, Notify, OutboxKey, Timestamp, UserName,
};
use crate::state::State;

/// Where one notification goes: the name of a webhook or mail server and, for a mail server, the recipient's address.
pub(super) type Route = (String, Option<String>);

impl State {
    /// Returns the undelivered notifications for a webhook or mail server, oldest first, with their sequence numbers.
    pub fn backlog(&self, name: &str) -> impl Iterator<Item = (u64, &Notification)> + use<'_> {
        let key = |number| OutboxKey { destination: name.to_owned(), number };
        self.outbox.range(key(0)..=key(u64::MAX)).map(|(key, it)| (key.number, it))
    }

    /// Returns the jobs whose owners must be warned at `now` that the time limit is near.
    pub fn due_time_limit_warnings(&self, now: Timestamp) -> impl Iterator<Item = JobId> + '_ {
        let watched = self.indexes.time_limit_watched.iter().copied();
        watched.filter(move |id| self.task_near_time_limit(*id, now).is_some())
    }

    /// Returns the index of a running task that has used nine tenths of the job's current time limit, and the time at which it
    /// reaches the limit. Returns `None` if the job wants no warning, or already had one for this limit.
    pub(super) fn task_near_time_limit(
        &self,
        id: JobId,
        now: Timestamp,
    ) -> Option<(u32, Timestamp)> {
        let job = self.jobs.get(&id)?;
        let limit = job.unwarned_time_limit()?;
        self.tasks_of(id).find_map(|(id, task)| {
            let attempt = task.attempt().filter(|it| it.stop.is_none())?;
            let is_near = now.since(attempt.command_start()?).0 >= limit.0 - limit.0 / 10;
            Some((id.index, attempt.time_limit_at(&job.spec).filter(|_| is_near)?))
        })
    }

    /// Returns why the notifications requested by a job of `user` could not be sent, or `None` if they could.
    pub fn notify_problem(&self, notify: &Notify, user: &UserName) -> Option<String> {
        let choices = self.open_destinations(user).map(|(name, it)| match it.settings.is_mail() {
            true => format!("{name} (addresses at {})", it.settings.domains.join(", ")),
            false => name.clone(),
        });
        let choices = choices.collect::<Vec<_>>().join(", ");
        if choices.is_empty() {
            return Some(format!(
                "no destination accepts notifications for {user}; an admin can add one with `drigs notify set`"
            ));
        }
        if let Some(target) = notify.to.iter().find(|it| self.route_to(it, user).is_none()) {
            return Some(format!("{user} cannot notify `{target}`; choose from: {choices}"));
        }
        self.routes(notify, user).is_empty().then(|| {
            format!("{user} has no mail address; give one with --notify-to. Available notification destinations: {choices}")
        })
    }

    /// Returns the webhooks and mail recipients that currently receive the notifications requested by a job of `user`.
    pub(super) fn routes(&self, notify: &Notify, user: &UserName) -> BTreeSet<Route> {
        let targets: Vec<&String> = match notify.to.is_empty() {
            true => self.destinations.keys().collect(),
            false => notify.to.iter().collect(),
        };
        targets.into_iter().filter_map(|target| self.route_to(target, user)).into_set()
    }

    /// Finds the webhook or mail server, and any recipient address, through which to notify `target`. The target is a mail address,
    /// or the name of a webhook or mail server. Returns `None` if `user` may not send notifications to it.
    fn route_to(&self, target: &str, user: &UserName) -> Option<Route> {
        let (name, destination) = self
            .open_destinations(user)
            .find(|(name, it)| *name == target || it.settings.may_mail(target))?;
        let recipient = match destination.settings.is_mail() {
            true if name == target => Some(destination.settings.address_of(user)?),
            true => Some(target.to_owned()),
            false => None,
        };
        Some((name.clone(), recipient))
    }

    fn open_destinations(&self, user: &UserName) -> impl Iterator<Item = (&String, &Destination)> {
        self.destinations.iter().filter(move |(_, it)| it.settings.is_open_to(user))
    }
}
