//! Delivers the notifications in the outbox, a queue in the replicated state. Runs on the leader. Each
//! [destination](drigs_core::model::Destination) has its own task, so a slow receiver delays only its own notifications. A
//! notification leaves the outbox only once its delivery is committed, so a new leader may send it again.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::{
    failure::{Failure, Retry},
    transport::Transport,
};
use crate::raft::Raft;
use crate::{calls::replica::Replica, leadership::term::Term, secrets::Secrets};
use drigs_core::model::{DeliveryResults, Destination, Notification, NotifyChange, Timestamp};
use drigs_core::state::Command;

/// Interval at which the leader looks for new notifications and for jobs near their time limit.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of notifications, or of warnings that a job is near its time limit, in one Raft proposal.
const MAX_BATCH: usize = 100;
/// Maximum time spent sending notifications before the deliveries are recorded in Raft. This limits how many a new leader sends
/// again.
const MAX_BATCH_TIME: Duration = Duration::from_secs(1);
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// Time for which one leader has known an undelivered notification when it drops it.
const MAX_AGE: Duration = Duration::from_secs(72 * 3600);

/// Delivers notifications during each of this controller's terms as the leader.
pub async fn run(replica: Replica, secrets: Secrets) {
    let mut terms = replica.terms.clone();
    loop {
        let term = terms.borrow_and_update().clone();
        if let Some(term) = term {
            term.ended.run_until_cancelled(lead(&replica.raft, &secrets, &term)).await;
        }
        if terms.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps one delivery task running for each notification destination, and queues warnings for jobs that are near their time limit.
/// Never returns.
async fn lead(raft: &Raft, secrets: &Secrets, term: &Arc<Term>) {
    // A destination that is set again gets a new task, which uses the new URL without waiting for a retry delay.
    let mut senders: HashMap<(String, Timestamp), AbortOnDropHandle<()>> = HashMap::new();
    loop {
        let (current, due): (Vec<_>, Vec<_>) = raft.read(|state| {
            let current = state.destinations.iter().map(|(name, it)| (name.clone(), it.updated_at));
            (current.collect(), state.due_time_limit_warnings(term.now()).take(MAX_BATCH).collect())
        });
        senders.retain(|key, _| current.contains(key));
        for key in current {
            senders.entry(key).or_insert_with_key(|(name, _)| {
                let sender = Sender::new(name.clone(), raft.clone(), secrets.clone(), term.clone());
                AbortOnDropHandle::new(drigs_client::spawn(sender.run()))
            });
        }
        if !due.is_empty() {
            propose(term, due.into_iter().map(|job| NotifyChange::WarnTimeLimit { job }).collect())
                .await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Proposes changes to the replicated queue of notifications, and returns whether they were committed.
async fn propose(term: &Term, changes: Vec<NotifyChange>) -> bool {
    let commands = changes.into_iter().map(Command::ChangeNotifications).collect();
    let result = term.propose(commands).await;
    result
        .inspect_err(|error| warn!(%error, "cannot update the notification queue; retrying"))
        .is_ok()
}

/// Delivers the notifications of one destination, oldest first.
struct Sender {
    name: String,
    raft: Raft,
    secrets: Secrets,
    term: Arc<Term>,
    /// The client for the destination's webhook or mail server. It is created at the first delivery.
    transport: Option<Transport>,
    /// The retry delay after a failure that affects the whole destination, such as an unreachable server.
    backoff: Option<Backoff>,
    /// The retry delay of each recipient whose mail the server has temporarily rejected. Mail to other recipients continues.
    deferred: BTreeMap<Option<String>, Backoff>,
    ages: Ages,
}

/// When the leader first saw each notification. Cluster time would also count shutdowns and jumps of the clock.
#[derive(Default)]
struct Ages(BTreeMap<u64, Instant>);

impl Ages {
    fn update(&mut self, backlog: impl Iterator<Item = u64>) {
        let now = Instant::now();
        self.0 = backlog.map(|it| (it, self.0.get(&it).copied().unwrap_or(now))).collect();
    }

    fn is_too_old(&self, number: u64) -> bool {
        self.0.get(&number).is_some_and(|seen| seen.elapsed() > MAX_AGE)
    }
}

/// An exponentially growing delay before a retry.
#[derive(Clone, Copy)]
struct Backoff {
    delay: Duration,
    until: Instant,
}

impl Backoff {
    fn after(previous: Option<Backoff>) -> Backoff {
        let delay = previous.map_or(FIRST_RETRY_DELAY, |it| (it.delay * 2).min(MAX_RETRY_DELAY));
        Backoff { delay, until: Instant::now() + delay }
    }

    fn is_waiting(&self) -> bool {
        Instant::now() < self.until
    }
}

impl Sender {
    fn new(name: String, raft: Raft, secrets: Secrets, term: Arc<Term>) -> Sender {
        let (deferred, ages) = Default::default();
        Sender { name, raft, secrets, term, transport: None, backoff: None, deferred, ages }
    }

    async fn run(mut self) {
        loop {
            let Some((destination, batch)) = self.next_batch() else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let results = self.deliver(&destination, batch).await;
            let change = NotifyChange::Acknowledge { name: self.name.clone(), results };
            while !propose(&self.term, vec![change.clone()]).await {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the next batch of notifications for this webhook or mail server, oldest first, together with its settings. Returns
    /// `None` if nothing may be sent now.
    fn next_batch(&mut self) -> Option<(Destination, Vec<(u64, Notification)>)> {
        // A delay that ended long ago belongs to an address that has no notifications left.
        self.deferred.retain(|_, backoff| backoff.until.elapsed() < MAX_RETRY_DELAY);
        if self.backoff.is_some_and(|backoff| backoff.is_waiting()) {
            return None;
        }
        let is_deferred =
            |it: &Notification| self.deferred.get(&it.recipient).is_some_and(Backoff::is_waiting);
        let (destination, batch) = self.raft.read(|state| {
            let destination =
                state.destinations.get(&self.name).filter(|it| it.status.backlog > 0)?;
            let ready = state.backlog(&self.name).filter(|(_, it)| !is_deferred(it));
            let batch: Vec<_> = ready.take(MAX_BATCH).map(|(n, it)| (n, it.clone())).collect();
            if !batch.is_empty() {
                self.ages.update(state.backlog(&self.name).map(|(number, _)| number));
            }
            Some((destination.clone(), batch))
        })?;
        // A leader without a quorum could not acknowledge the deliveries, so the next leader would repeat them.
        (!batch.is_empty() && self.term.may_act()).then_some((destination, batch))
    }

    /// Sends the notifications in `batch` in order, until one fails or `MAX_BATCH_TIME` has passed.
    async fn deliver(
        &mut self,
        destination: &Destination,
        batch: Vec<(u64, Notification)>,
    ) -> DeliveryResults {
        let (mut results, started) = (DeliveryResults::default(), Instant::now());
        for (number, notification) in batch {
            if self.ages.is_too_old(number) {
                results.dropped.insert(number);
                continue;
            }
            if let Err(failure) = self.send(destination, number, &notification).await {
                warn!(destination = %self.name, error = %failure.message, "cannot deliver a notification");
                match failure.retry {
                    Retry::Destination => {
                        let Backoff { delay, until } = Backoff::after(self.backoff);
                        let until = until.max(Instant::now() + failure.retry_after);
                        self.backoff = Some(Backoff { delay, until });
                    }
                    Retry::Recipient => {
                        let backoff = Backoff::after(self.deferred.remove(&notification.recipient));
                        self.deferred.insert(notification.recipient, backoff);
                    }
                    Retry::Never => drop(results.dropped.insert(number)),
                }
                results.error = Some(failure.message);
                break;
            }
            results.delivered.insert(number);
            self.backoff = None;
            self.deferred.remove(&notification.recipient);
            if started.elapsed() >= MAX_BATCH_TIME {
                break;
            }
        }
        results
    }

    async fn send(
        &mut self,
        destination: &Destination,
        number: u64,
        notification: &Notification,
    ) -> Result<(), Failure> {
        let transport = match self.transport.take() {
            Some(open) if self.secrets.is_current_key(&destination.url.key_id) => open,
            _ => Transport::open(&self.secrets, &self.name, destination).await?,
        };
        self.transport.insert(transport).send(number, notification).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_notification_ages_from_when_the_leader_first_sees_it() {
        let mut ages = Ages::default();
        for (newest, expected) in [(1, [false, false]), (2, [true, false]), (2, [true, true])] {
            ages.update(1..=newest);
            sleep(MAX_AGE * 2 / 3).await;
            assert_eq!([1, 2].map(|it| ages.is_too_old(it)), expected);
        }
    }
}
