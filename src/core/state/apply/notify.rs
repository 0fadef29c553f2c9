//! Queues notifications as jobs and workers change. Also applies the commands that configure webhooks and mail servers and record
//! deliveries.

use std::collections::BTreeSet;

use crate::model::{
    DeliveryResults, DeliveryStatus, Destination, DestinationSettings, EncryptedUrl,
    FailureSummary, Gpu, GpuHealth, Job, JobId, JobSummary, Mode, Notification, NotificationEvent,
    Notify, NotifyChange, NotifyEvent, OutboxKey, TaskId, TaskState, Worker, WorkerId,
};
use crate::state::{Outcome, Rejection, State, notify_query::Route};

/// Maximum number of characters that an alert quotes from a worker's reason for quarantining a GPU.
const MAX_REASON_LEN: usize = 200;

impl State {
    pub(super) fn change_notifications(&mut self, change: NotifyChange) -> Outcome {
        match change {
            NotifyChange::Put { name, settings, url } => {
                self.put_destination(name, settings, url)?
            }
            NotifyChange::Delete { name } => self.delete_destination(&name),
            NotifyChange::Acknowledge { name, results } => self.acknowledge(name, results),
            NotifyChange::WarnTimeLimit { job } => self.warn_time_limit(job),
        }
        Ok(Vec::new())
    }

    /// Queues the notification that a job has started, if the job requests one and none was queued before.
    pub(super) fn notify_start(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id) else { return };
        if !job.notifies(NotifyEvent::Start) || job.notified.as_ref().is_some_and(|it| it.start) {
            return;
        }
        let mut job = job.clone();
        job.notified.get_or_insert_default().start = true;
        self.notify_owner(&job, &NotificationEvent::JobStarted { job: summary(id, &job) });
        self.put_job(id, job);
    }

    /// Queues the notification that a job has just finished in `state`, if the job requests one.
    pub(super) fn notify_finish(&mut self, id: JobId, state: TaskState) {
        let Some(job) = self.jobs.get(&id) else { return };
        let is_wanted = job.notifies(NotifyEvent::End)
            || (state == TaskState::Failed && job.notifies(NotifyEvent::Fail));
        if !is_wanted {
            return;
        }
        let event = NotificationEvent::JobFinished {
            job: summary(id, job),
            state,
            completed: job.completed.len(),
            failed: job.failed.len(),
            cancelled: job.cancelled.len(),
            first_failure: job.first_failure.as_ref().map(|it| FailureSummary {
                task: it.index,
                reason: it.ending.reason,
                exit_code: it.ending.exit_code,
                signal: it.ending.signal,
            }),
        };
        self.notify_owner(&job.clone(), &event);
    }

    /// Tells the owner once that a snapshot did not fit. A job that asks for no notifications uses only the owner's own destinations.
    pub(super) fn notify_unstored(&mut self, task: TaskId) {
        let mut job = self.jobs.get(&task.job).expect("a task's job is in memory").clone();
        if std::mem::replace(&mut job.notified.get_or_insert_default().snapshot, true) {
            return;
        }
        let event =
            NotificationEvent::SnapshotNotStored { job: summary(task.job, &job), task: task.index };
        if job.spec.notify.is_none() {
            for route in self.routes(&Notify::default(), &job.user) {
                let is_own =
                    |it: &Destination| !it.settings.all_users && it.settings.users.len() == 1;
                if route.1.is_some() || self.destinations.get(&route.0).is_some_and(is_own) {
                    self.enqueue(route, &event);
                }
            }
        }
        self.notify_owner(&job, &event);
        self.put_job(task.job, job);
    }

    /// Alerts the admins if a worker's updated record, `new`, shows that it has become unreachable or has a newly quarantined GPU.
    pub(super) fn alert_on_worker_change(&mut self, id: WorkerId, new: &Worker) {
        if self.destinations.is_empty() {
            return;
        }
        let old = self.workers.get(&id);
        let mut events = Vec::new();
        // A recovery or restore marks all workers as unreachable and unreconciled, although none has failed.
        if old.is_some_and(Worker::is_connected) && !new.is_connected() && !new.estranged {
            let attempts = self.attempts_on(id).count() as u64;
            let may_leave = new.ephemeral || matches!(new.mode, Mode::Draining { .. });
            if attempts > 0 || !may_leave {
                events.push(NotificationEvent::WorkerLost { worker: new.name.clone(), attempts });
            }
        }
        for gpu in &new.gpus {
            let GpuHealth::Quarantined { reason } = &gpu.health else { continue };
            let before = old.and_then(|old| old.gpus.iter().find(|it| it.uuid == gpu.uuid));
            let has_fault = |it: &Gpu| {
                let is_withheld = it.withheld_for().is_some()
                    && self.counters.feature_level >= crate::level::USABLE_GPUS_LEVEL;
                let is_waiting =
                    it.is_waiting() && self.counters.feature_level >= crate::level::DRIVERS_LEVEL;
                !it.is_healthy() && !is_withheld && !is_waiting
            };
            if has_fault(gpu) && !before.is_some_and(has_fault) {
                events.push(NotificationEvent::GpuQuarantined {
                    worker: new.name.clone(),
                    gpu: gpu.index,
                    uuid: gpu.uuid.clone(),
                    reason: reason.chars().take(MAX_REASON_LEN).collect(),
                });
            }
        }
        events.iter().for_each(|event| self.alert(event));
    }

    fn warn_time_limit(&mut self, id: JobId) {
        let Some((task, ends_at)) = self.task_near_time_limit(id, self.now()) else { return };
        let mut job = self.jobs.get(&id).expect("a task's job is in memory").clone();
        let time_limit = job.spec.time_limit.expect("the task is near the limit");
        job.notified.get_or_insert_default().time_limit = Some(time_limit);
        let event =
            NotificationEvent::TimeLimitNear { job: summary(id, &job), task, time_limit, ends_at };
        self.notify_owner(&job, &event);
        self.put_job(id, job);
    }

    fn notify_owner(&mut self, job: &Job, event: &NotificationEvent) {
        let Some(notify) = &job.spec.notify else { return };
        self.routes(notify, &job.user).into_iter().for_each(|route| self.enqueue(route, event));
    }

    pub(super) fn alert(&mut self, event: &NotificationEvent) {
        let mut routes: Vec<Route> = Vec::new();
        for (name, destination) in self.destinations.iter().filter(|(_, it)| it.settings.alerts) {
            let settings = &destination.settings;
            match settings.is_mail() {
                true => {
                    routes.extend(settings.admins.iter().map(|to| (name.clone(), Some(to.clone()))))
                }
                false => routes.push((name.clone(), None)),
            }
        }
        routes.into_iter().for_each(|route| self.enqueue(route, event));
    }

    /// Queues a notification for a webhook or mail server. If that destination's backlog is full, drops its oldest notification.
    fn enqueue(&mut self, (name, recipient): Route, event: &NotificationEvent) {
        let mut destination = self.destinations.get(&name).expect("a route's destination").clone();
        if destination.status.backlog < Destination::MAX_BACKLOG {
            destination.status.backlog += 1;
        } else {
            let (oldest, _) = self.backlog(&name).next().expect("the backlog is full");
            self.remove_notification(&name, oldest);
            destination.status.dropped += 1;
        }
        self.counters.notifications += 1;
        let key = OutboxKey { destination: name.clone(), number: self.counters.notifications };
        self.outbox.insert(key, Notification { at: self.now(), recipient, event: event.clone() });
        self.destinations.insert(name, destination);
    }

    fn acknowledge(&mut self, name: String, results: DeliveryResults) {
        let Some(mut destination) = self.destinations.get(&name).cloned() else { return };
        let status = &mut destination.status;
        // A notification is missing if it was displaced during its delivery, or if the acknowledgement is repeated.
        let mut remove = |numbers: &BTreeSet<u64>| {
            numbers.iter().filter(|number| self.remove_notification(&name, **number)).count() as u64
        };
        let (delivered, dropped) = (remove(&results.delivered), remove(&results.dropped));
        status.backlog -= delivered + dropped;
        status.delivered += delivered;
        status.dropped += dropped;
        if delivered > 0 {
            status.last_delivered_at = Some(self.now());
        }
        if results.error.is_some() {
            (status.last_error, status.last_error_at) = (results.error, Some(self.now()));
        }
        self.destinations.insert(name, destination);
    }

    /// Removes a notification from the delivery queue, and returns whether it was there. The caller must update the delivery
    /// counters of its webhook or mail server.
    fn remove_notification(&mut self, name: &str, number: u64) -> bool {
        let key = OutboxKey { destination: name.to_owned(), number };
        let existed = self.outbox.contains(&key);
        self.outbox.delete(&key);
        existed
    }

    fn put_destination(
        &mut self,
        name: String,
        settings: DestinationSettings,
        url: EncryptedUrl,
    ) -> Result<(), Rejection> {
        if self.counters.secret_key.as_ref() != Some(&url.key_id) {
            return Err(Rejection::StaleSecretKey);
        }
        let status = match self.destinations.get(&name) {
            Some(old) if old.settings.is_mail() != settings.is_mail() => {
                return Err(Rejection::DestinationKindChanged(name));
            }
            Some(old) => {
                DeliveryStatus { last_error: None, last_error_at: None, ..old.status.clone() }
            }
            None if self.destinations.len() >= Destination::MAX_COUNT => {
                return Err(Rejection::TooManyDestinations(Destination::MAX_COUNT));
            }
            None => DeliveryStatus::default(),
        };
        let destination = Destination { settings, url, updated_at: self.now(), status };
        self.destinations.insert(name, destination);
        Ok(())
    }

    fn delete_destination(&mut self, name: &String) {
        for number in self.backlog(name).map(|(number, _)| number).collect::<Vec<_>>() {
            self.remove_notification(name, number);
        }
        self.destinations.delete(name);
    }
}

fn summary(id: JobId, job: &Job) -> JobSummary {
    JobSummary {
        id,
        name: job.spec.name.clone(),
        user: job.user.clone(),
        queue: job.spec.queue.clone(),
        tasks: job.spec.tasks(),
    }
}
