//! Asks one [`Helper`] in the background, and repeats a request until the driver has answered it.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::Mutex,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::helper::{Answer, DriverError, Helper, Request};
use super::reader::BUSY;
use crate::system::clock::BootTime;
use crate::system::gpu::delay::NOT_RESPONDING;

/// Has at most one request and one process at a time, also if that process cannot be killed.
#[derive(Debug)]
pub struct Client {
    retrier: Arc<Mutex<Retrier>>,
    pending: Option<Pending>,
    /// The time that the last answer took.
    took: Option<Duration>,
}

#[derive(Debug)]
struct Pending {
    asked_at: BootTime,
    /// Until when a poll waits for the answer.
    awaited_until: Instant,
    task: AbortOnDropHandle<(Answer, Duration)>,
}

#[derive(Debug)]
struct Retrier {
    helper: Box<dyn Helper>,
    /// The time after which a helper that has not answered is replaced. It doubles each time, so that any slow call gets through.
    timeout: Duration,
    not_before: Instant,
}

/// How long a poll waits for one card. The answer of a slower one goes into a later poll.
const POLL_WAIT: Duration = Duration::from_secs(1);
/// An answer is late after twice the time of the previous one, within these bounds.
const MIN_LATE: Duration = Duration::from_secs(5);
const MAX_LATE: Duration = Duration::from_secs(30);
const MIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Also the timeout of a start. Without persistence mode, each new process would begin that from nothing.
const MAX_TIMEOUT: Duration = Duration::from_secs(600);
const REPEAT_AFTER: Duration = Duration::from_secs(1);
const RESTART_AFTER: Duration = Duration::from_secs(5);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

impl Client {
    pub fn new(helper: Box<dyn Helper>) -> Self {
        let retrier = Retrier { helper, timeout: MIN_TIMEOUT, not_before: Instant::now() };
        Client { retrier: Arc::new(Mutex::new(retrier)), pending: None, took: None }
    }

    /// Does nothing while an earlier request is pending.
    pub fn ask(&mut self, request: Request) {
        if self.pending.is_some() {
            return;
        }
        // A worker registers again for each part of the inventory that arrives by itself.
        let is_inventory = self.took.is_none() || matches!(request, Request::Links(_));
        let (retrier, began) = (self.retrier.clone(), Instant::now());
        let task = drigs_client::spawn(async move {
            (retrier.lock().await.ask(request).await, began.elapsed())
        });
        self.pending = Some(Pending {
            asked_at: BootTime::now(),
            awaited_until: began + if is_inventory { MIN_LATE } else { POLL_WAIT },
            task: AbortOnDropHandle::new(task),
        });
    }

    /// Returns the answer with the time of its request, unless it takes longer than a poll waits.
    pub async fn answer(&mut self) -> Option<(BootTime, Answer)> {
        let pending = self.pending.as_mut()?;
        let joined = timeout_at(pending.awaited_until, &mut pending.task).await.ok()?;
        let asked_at = self.pending.take()?.asked_at;
        let (answer, took) = joined.ok()?;
        self.took = Some(took);
        Some((asked_at, answer))
    }

    pub fn is_idle(&self) -> bool {
        self.pending.is_none()
    }

    /// Returns the time of the pending request, if its answer is late.
    pub fn late_since(&self) -> Option<BootTime> {
        let limit = (self.took.unwrap_or_default() * 2).clamp(MIN_LATE, MAX_LATE);
        let asked_at = self.pending.as_ref()?.asked_at;
        (BootTime::now().since(asked_at).to_duration() >= limit).then_some(asked_at)
    }

    /// Ends the helper. One that cannot be killed is waited for before the next starts.
    pub async fn close(&mut self) {
        (self.pending, self.took) = (None, None);
        let retrier = self.retrier.clone();
        let stop = drigs_client::spawn(async move { retrier.lock().await.helper.stop().await });
        let _ = timeout(STOP_TIMEOUT, stop).await;
    }
}

impl Retrier {
    async fn ask(&mut self, request: Request) -> Answer {
        if self.not_before > Instant::now() {
            sleep_until(self.not_before).await;
        }
        let mut has_warned = false;
        loop {
            match self.ask_once(request).await {
                Err(DriverError::Failed(text)) if text == BUSY => {}
                Err(error)
                    if matches!(error, DriverError::NoAnswer(_)) || error.message() == BUSY =>
                {
                    if !std::mem::replace(&mut has_warned, true) {
                        warn!(?request, cause = error.message(), "replacing an NVML helper");
                    }
                    self.helper.stop().await;
                }
                // A driver can only be replaced while no process has it open.
                Err(error)
                    if matches!(
                        (&error, request),
                        (DriverError::Unavailable(_), _) | (_, Request::Survey)
                    ) =>
                {
                    self.helper.stop().await;
                    self.not_before = Instant::now() + RESTART_AFTER;
                    return Err(error);
                }
                answer => return answer,
            }
            sleep(REPEAT_AFTER).await;
        }
    }

    async fn ask_once(&mut self, request: Request) -> Answer {
        let silent = || DriverError::NoAnswer(NOT_RESPONDING.to_owned());
        timeout(MAX_TIMEOUT, self.helper.start()).await.map_err(|_| silent())??;
        let began = Instant::now();
        let answer = timeout(self.timeout, self.helper.call(request)).await;
        self.timeout = (began.elapsed() * 2).clamp(MIN_TIMEOUT, MAX_TIMEOUT);
        answer.map_err(|_| silent())?
    }
}
