//! Commands that change and delete queues, and the limits that queues set for their jobs.

use crate::model::{JobSpec, Millis, Queue, QueueLimits, QueueName, is_default};
use crate::state::{Conflict, Event, InvalidValue, Outcome, Rejection, State, feed::Feed};

impl State {
    /// Creates or replaces a queue. A queue without `limits`, as older clients send it, keeps the limits that it had.
    pub(super) fn put_queue(&mut self, name: QueueName, mut queue: Queue) -> Vec<Event> {
        let old = self.queue_limits(&name);
        let limits = queue.limits.take().unwrap_or_else(|| old.clone());
        if limits.workers != old.workers {
            // The scheduler caches the eligible workers of every waiting job. A new feed makes it rebuild its caches.
            self.feed = Feed::default();
        }
        queue.limits = Some(limits).filter(|limits| !is_default(limits));
        self.queues.insert(name.clone(), queue);
        vec![Event::QueueChanged(name)]
    }

    pub(super) fn delete_queue(&mut self, name: QueueName) -> Outcome {
        if !self.queues.contains(&name) {
            return Err(Rejection::UnknownQueue(name));
        }
        if name == QueueName::default() {
            return Err(Conflict::DefaultQueue.into());
        }
        if let Some((id, _)) =
            self.jobs.iter().find(|(_, job)| !job.is_finished() && job.spec.queue == name)
        {
            return Err(Conflict::QueueInUse { queue: name, job: *id }.into());
        }
        self.queues.delete(&name);
        Ok(vec![Event::QueueChanged(name)])
    }

    /// Returns the limits of a queue. An unknown queue has none.
    pub fn queue_limits(&self, name: &QueueName) -> &QueueLimits {
        self.queues.get(name).map_or(QueueLimits::none(), Queue::limits)
    }

    /// Returns the time limit that a job has in its queue: its own, or else the queue's default, or else the queue's maximum.
    pub fn time_limit_in_queue(&self, spec: &JobSpec) -> Option<Millis> {
        let limits = self.queue_limits(&spec.queue);
        spec.time_limit.or(limits.default_time).or(limits.max_time)
    }

    /// Checks the time limit and priority of a job that enters its queue.
    pub(super) fn check_queue_limits(&self, spec: &JobSpec) -> Result<(), Rejection> {
        let limit = self.time_limit_in_queue(spec);
        let notice = spec.checkpoint.as_ref().and_then(|it| it.notice);
        if let (None, Some(limit), Some(notice)) = (spec.time_limit, limit, notice)
            && notice.before >= limit
        {
            return Err(
                InvalidValue::LeadTimeAboveDefault { queue: spec.queue.clone(), limit }.into()
            );
        }
        self.check_max_time(&spec.queue, limit)?;
        self.check_max_priority(&spec.queue, spec.priority)
    }

    pub(super) fn check_max_time(
        &self,
        queue: &QueueName,
        limit: Option<Millis>,
    ) -> Result<(), Rejection> {
        match self.queue_limits(queue).max_time {
            Some(max) if limit.is_none_or(|limit| limit > max) => {
                Err(InvalidValue::TimeAboveMax { queue: queue.clone(), max }.into())
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn check_max_priority(
        &self,
        queue: &QueueName,
        priority: u32,
    ) -> Result<(), Rejection> {
        match self.queue_limits(queue).max_priority {
            Some(max) if priority > max => {
                Err(InvalidValue::PriorityAboveMax { queue: queue.clone(), max }.into())
            }
            Some(_) | None => Ok(()),
        }
    }
}
