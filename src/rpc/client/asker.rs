//! One question, asked until somebody answers it.

use std::{
    future::Future,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::Instant;
use tonic::{
    Request, Response, Status,
    metadata::{Ascii, MetadataValue},
};

use crate::model::JobId;
use crate::rpc::{
    api::{ApiError, Consistency, ErrorKind, StatusView, WaitAnswer},
    client::{
        route::{Line, Route, Stub},
        tries::{Deadline, Miss, Tries},
    },
    convert::{self, Failure, Malformed},
    proto,
    transport::{MEMBERS, PASSED_ON},
};

/// What all clones of a client share.
pub(super) struct Asker {
    pub(super) route: Route,
    pub(super) bearer: Option<MetadataValue<Ascii>>,
    pub(super) deadline: Duration,
    pub(super) passing_on: bool,
    /// Who wants to hear of the first call that takes long.
    pub(super) listener: Mutex<Option<Listener>>,
}

/// Is told for how long the call goes on.
pub(super) type Listener = Box<dyn FnOnce(Duration) + Send>;

/// A server gives a call up only after its client has.
const SERVER_GRACE: Duration = Duration::from_millis(100);
/// The trait's own limit.
const LONGEST_WAIT: Duration = Duration::from_secs(60);
/// When nothing at all was heard over a line for so long, while an answer is due, another controller is asked as well.
const SECOND_OPINION: Duration = Duration::from_millis(400);
/// The same when it refused, while one that was asked before it still thinks.
const AFTER_REFUSAL: Duration = Duration::from_millis(50);
const LOOK_AROUND: Duration = Duration::from_secs(1);
/// A person who has heard nothing for so long wonders.
const LONG: Duration = Duration::from_secs(2);
/// A controller may answer a wait early; it is not asked again faster than this.
const WAIT_PACE: Duration = Duration::from_millis(100);

impl Asker {
    /// `patience` is how long a controller may think about it, beside the time that any call takes.
    pub(super) async fn ask<Q, P, A, F>(
        &self,
        question: &Q,
        patience: Duration,
        method: impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<A, ApiError>
    where
        Q: Clone,
        A: TryFrom<P, Error = Malformed>,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        let mut tries = Tries::new(self.deadline + patience);
        let (line, answer) = self.call(question, patience, &mut tries, method).await?;
        A::try_from(answer).map_err(|fault| nonsense(&line, &fault))
    }

    /// For what may be done twice if it is asked twice.
    pub(super) async fn ask_once<Q, P, A, F>(
        &self,
        question: &Q,
        method: impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<A, ApiError>
    where
        Q: Clone,
        A: TryFrom<P, Error = Malformed>,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        let line = self.route.line(drop).await.map_err(Miss::into_error)?;
        let end = Tries::new(self.deadline).end();
        let answer = self.answer_over(&line, question, Duration::ZERO, end, &method).await;
        let answer = answer.map_err(|miss| match miss.into_error() {
            error if error.kind == ErrorKind::Unavailable && !self.passing_on => {
                let message =
                    format!("{}; the request may or may not have been applied", error.message);
                ApiError { message, ..error }
            }
            error => error,
        })?;
        A::try_from(answer).map_err(|fault| nonsense(&line, &fault))
    }

    /// The answer as it came, and over which line.
    pub(super) async fn call<Q, P, F>(
        &self,
        question: &Q,
        patience: Duration,
        tries: &mut Tries,
        method: impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<(Line, P), ApiError>
    where
        Q: Clone,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        let end = tries.end();
        let calling = self.call_until_answered(question, patience, tries, method);
        if self.listener().is_none() {
            return calling.await;
        }
        tokio::pin!(calling);
        tokio::select! {
            biased;
            answer = &mut calling => return answer,
            () = tokio::time::sleep(patience + LONG) => {}
        }
        let left = end.left();
        // Where it is about to end, that is soon said.
        if left >= LONG / 2
            && let Some(listener) = self.listener().take()
        {
            listener(left);
        }
        calling.await
    }

    pub(super) fn listener(&self) -> MutexGuard<'_, Option<Listener>> {
        self.listener.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn call_until_answered<Q, P, F>(
        &self,
        question: &Q,
        patience: Duration,
        tries: &mut Tries,
        method: impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<(Line, P), ApiError>
    where
        Q: Clone,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        loop {
            let miss = match self.call_once(question, patience, tries, &method).await {
                Ok(answer) => return Ok(answer),
                Err(miss) => miss,
            };
            if self.passing_on {
                return Err(miss.into_error());
            }
            tries.after(miss).await?;
        }
    }

    /// A controller that stands still takes connections and questions, and only silence tells it from one that thinks.
    /// So after a while of silence the next one is asked the same (whatever can be asked may be asked twice), and the
    /// first answer counts.
    async fn call_once<Q, P, F>(
        &self,
        question: &Q,
        patience: Duration,
        tries: &mut Tries,
        method: impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<(Line, P), Miss>
    where
        Q: Clone,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        let mut asked = FuturesUnordered::new();
        let mut latest = self.route.line(|skipped| tries.remember(skipped)).await?;
        let mut refused = false;
        let end = tries.end();
        asked.push(self.call_over(latest.clone(), question, patience, end, &method));
        loop {
            tokio::select! {
                biased;
                Some((line, answer)) = asked.next() => match answer {
                    // Whoever is asked beside it may still answer, or say why nobody can.
                    Err(Miss::Unavailable(tried)) if !asked.is_empty() => {
                        refused |= line.is(&latest);
                        tries.remember(tried);
                    }
                    Err(miss) => return Err(miss),
                    Ok(answer) => return Ok((line, answer)),
                },
                () = self.doubt(&latest, refused, patience), if asked.len() < self.route.names() => {
                    self.route.leave(&latest);
                    latest = self.route.line(|skipped| tries.remember(skipped)).await?;
                    refused = false;
                    asked.push(self.call_over(latest.clone(), question, patience, end, &method));
                }
            }
        }
    }

    /// Returns when another controller should be asked beside the one on `line`.
    async fn doubt(&self, line: &Line, refused: bool, patience: Duration) {
        if refused {
            return tokio::time::sleep(AFTER_REFUSAL).await;
        }
        tokio::time::sleep(patience).await;
        loop {
            tokio::time::sleep(SECOND_OPINION).await;
            // A busy one still answers others.
            if !line.was_heard_within(SECOND_OPINION) {
                return;
            }
        }
    }

    async fn call_over<Q, P, F>(
        &self,
        line: Line,
        question: &Q,
        patience: Duration,
        end: Deadline,
        method: &impl Fn(Stub, Request<Q>) -> F,
    ) -> (Line, Result<P, Miss>)
    where
        Q: Clone,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        let answer = self.answer_over(&line, question, patience, end, method).await;
        (line, answer)
    }

    async fn answer_over<Q, P, F>(
        &self,
        line: &Line,
        question: &Q,
        patience: Duration,
        end: Deadline,
        method: &impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<P, Miss>
    where
        Q: Clone,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        let mut request = self.request(question.clone());
        request.set_timeout(end.left() + SERVER_GRACE);
        let calling = method(line.stub.clone(), request);
        tokio::pin!(calling);
        let limit = self.try_limit() + patience;
        loop {
            let limit = limit.min(end.left());
            match tokio::time::timeout(limit, &mut calling).await {
                Ok(Ok(answer)) => {
                    line.heard();
                    if let (false, Some(members)) =
                        (self.passing_on, answer.metadata().get(MEMBERS))
                    {
                        self.route.learn(members.to_str().unwrap_or_default());
                    }
                    return Ok(answer.into_inner());
                }
                Ok(Err(status)) => return Err(self.missed(line, &status)),
                // It has much to do, and asking once more elsewhere would only make more of it.
                Err(_) if line.was_heard_within(limit) && !end.left().is_zero() => {}
                Err(_) => {
                    self.route.leave(line);
                    return Err(Miss::silent(line, format!("no response within {limit:.1?}")));
                }
            }
        }
    }

    fn request<Q>(&self, question: Q) -> Request<Q> {
        let mut request = Request::new(question);
        if let Some(bearer) = &self.bearer {
            request.metadata_mut().insert("authorization", bearer.clone());
        }
        if self.passing_on {
            request.metadata_mut().insert(PASSED_ON, MetadataValue::from_static("1"));
        }
        request
    }

    /// A controller that hangs must not use up the whole deadline while another would answer.
    fn try_limit(&self) -> Duration {
        if self.passing_on { self.deadline } else { self.deadline / 3 }
    }

    /// What a failure over this line means.
    pub(super) fn missed(&self, line: &Line, status: &Status) -> Miss {
        let miss = match convert::from_status(status) {
            Failure::Answered(error) => {
                line.heard();
                Miss::answered(line, error)
            }
            Failure::Broken(reason) => Miss::broken(line, reason),
        };
        if miss.asks_for_another() {
            self.route.leave(line);
        }
        miss
    }

    /// For whoever follows something for long: hears from any controller where they all are.
    pub(super) async fn look_around(&self) {
        let method = |mut stub: Stub, it| async move { stub.get_status(it).await };
        let question = proto::ListRequest::from(Consistency::Stale);
        let asking = self.ask::<_, _, StatusView, _>(&question, Duration::ZERO, method);
        // It will be asked again.
        let _ = tokio::time::timeout(LOOK_AROUND, asking).await;
    }

    /// Asks again, perhaps another controller, until the jobs are over or `patience` ends.
    pub(super) async fn wait(
        &self,
        jobs: Vec<JobId>,
        patience: Duration,
    ) -> Result<WaitAnswer, ApiError> {
        let end = Instant::now() + patience.min(LONGEST_WAIT);
        loop {
            let asked = Instant::now();
            let left = end.saturating_duration_since(asked);
            let question = proto::WaitRequest::from((jobs.clone(), left));
            let method = |mut stub: Stub, it| async move { stub.wait(it).await };
            let answer: WaitAnswer = self.ask(&question, left, method).await?;
            if answer.done || self.passing_on || Instant::now() >= end {
                return Ok(answer);
            }
            tokio::time::sleep_until(end.min(asked + WAIT_PACE)).await;
        }
    }
}

pub(super) fn nonsense(line: &Line, fault: &Malformed) -> ApiError {
    let message = format!("malformed response from {}: {fault}", line.address);
    ApiError::new(ErrorKind::Internal, message)
}
