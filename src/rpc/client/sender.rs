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
        retry::{Deadline, Retries, TryError},
        route::{Connection, Route, Stub},
    },
    convert::{self, Failure, Malformed},
    proto,
    transport::{FORWARDED_HEADER, MEMBERS_HEADER},
};

/// What all clones of a client share.
pub(super) struct Sender {
    pub(super) route: Route,
    pub(super) bearer: Option<MetadataValue<Ascii>>,
    pub(super) deadline: Duration,
    pub(super) forwarding: bool,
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

impl Sender {
    /// `patience` is how long a controller may think about it, beside the time that any call takes.
    pub(super) async fn ask<Q, P, A, F>(
        &self,
        question: &Q,
        timeout: Duration,
        method: impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<A, ApiError>
    where
        Q: Clone,
        A: TryFrom<P, Error = Malformed>,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        let mut tries = Retries::new(self.deadline + timeout);
        let (line, answer) = self.call(question, timeout, &mut tries, method).await?;
        A::try_from(answer).map_err(|error| malformed_response(&line, &error))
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
        let line = self.route.connection(drop).await.map_err(TryError::into_error)?;
        let end = Retries::new(self.deadline).end();
        let answer = self.answer_over(&line, question, Duration::ZERO, end, &method).await;
        let answer = answer.map_err(|miss| match miss.into_error() {
            error if error.kind == ErrorKind::Unavailable && !self.forwarding => {
                let message =
                    format!("{}; the request may or may not have been applied", error.message);
                ApiError { message, ..error }
            }
            error => error,
        })?;
        A::try_from(answer).map_err(|error| malformed_response(&line, &error))
    }

    /// The answer as it came, and over which line.
    pub(super) async fn call<Q, P, F>(
        &self,
        question: &Q,
        timeout: Duration,
        tries: &mut Retries,
        method: impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<(Connection, P), ApiError>
    where
        Q: Clone,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        let end = tries.end();
        let calling = self.call_until_answered(question, timeout, tries, method);
        if self.listener().is_none() {
            return calling.await;
        }
        tokio::pin!(calling);
        tokio::select! {
            biased;
            answer = &mut calling => return answer,
            () = tokio::time::sleep(timeout + LONG) => {}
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
        timeout: Duration,
        tries: &mut Retries,
        method: impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<(Connection, P), ApiError>
    where
        Q: Clone,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        loop {
            let miss = match self.call_once(question, timeout, tries, &method).await {
                Ok(answer) => return Ok(answer),
                Err(miss) => miss,
            };
            if self.forwarding {
                return Err(miss.into_error());
            }
            tries.back_off(miss).await?;
        }
    }

    /// A controller that stands still takes connections and questions, and only silence tells it from one that thinks.
    /// So after a while of silence the next one is asked the same (whatever can be asked may be asked twice), and the
    /// first answer counts.
    async fn call_once<Q, P, F>(
        &self,
        question: &Q,
        timeout: Duration,
        tries: &mut Retries,
        method: impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<(Connection, P), TryError>
    where
        Q: Clone,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        let mut asked = FuturesUnordered::new();
        let mut latest = self.route.connection(|skipped| tries.record(skipped)).await?;
        let mut refused = false;
        let end = tries.end();
        asked.push(self.call_over(latest.clone(), question, timeout, end, &method));
        loop {
            tokio::select! {
                biased;
                Some((line, answer)) = asked.next() => match answer {
                    // Whoever is asked beside it may still answer, or say why nobody can.
                    Err(TryError::Unavailable(tried)) if !asked.is_empty() => {
                        refused |= line.is(&latest);
                        tries.record(tried);
                    }
                    Err(miss) => return Err(miss),
                    Ok(answer) => return Ok((line, answer)),
                },
                () = self.doubt(&latest, refused, timeout), if asked.len() < self.route.names() => {
                    self.route.abandon(&latest);
                    latest = self.route.connection(|skipped| tries.record(skipped)).await?;
                    refused = false;
                    asked.push(self.call_over(latest.clone(), question, timeout, end, &method));
                }
            }
        }
    }

    /// Returns when another controller should be asked beside the one on `line`.
    async fn doubt(&self, line: &Connection, refused: bool, timeout: Duration) {
        if refused {
            return tokio::time::sleep(AFTER_REFUSAL).await;
        }
        tokio::time::sleep(timeout).await;
        loop {
            tokio::time::sleep(SECOND_OPINION).await;
            // A busy one still answers others.
            if !line.responded_within(SECOND_OPINION) {
                return;
            }
        }
    }

    async fn call_over<Q, P, F>(
        &self,
        line: Connection,
        question: &Q,
        timeout: Duration,
        end: Deadline,
        method: &impl Fn(Stub, Request<Q>) -> F,
    ) -> (Connection, Result<P, TryError>)
    where
        Q: Clone,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        let answer = self.answer_over(&line, question, timeout, end, method).await;
        (line, answer)
    }

    async fn answer_over<Q, P, F>(
        &self,
        line: &Connection,
        question: &Q,
        timeout: Duration,
        end: Deadline,
        method: &impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<P, TryError>
    where
        Q: Clone,
        F: Future<Output = Result<Response<P>, Status>>,
    {
        let mut request = self.request(question.clone());
        request.set_timeout(end.left() + SERVER_GRACE);
        let calling = method(line.stub.clone(), request);
        tokio::pin!(calling);
        let limit = self.try_limit() + timeout;
        loop {
            let limit = limit.min(end.left());
            match tokio::time::timeout(limit, &mut calling).await {
                Ok(Ok(answer)) => {
                    line.mark_response();
                    if let (false, Some(members)) =
                        (self.forwarding, answer.metadata().get(MEMBERS_HEADER))
                    {
                        self.route.set_members(members.to_str().unwrap_or_default());
                    }
                    return Ok(answer.into_inner());
                }
                Ok(Err(status)) => return Err(self.classify(line, &status)),
                // It has much to do, and asking once more elsewhere would only make more of it.
                Err(_) if line.responded_within(limit) && !end.left().is_zero() => {}
                Err(_) => {
                    self.route.abandon(line);
                    return Err(TryError::timed_out(
                        line,
                        format!("no response within {limit:.1?}"),
                    ));
                }
            }
        }
    }

    fn request<Q>(&self, question: Q) -> Request<Q> {
        let mut request = Request::new(question);
        if let Some(bearer) = &self.bearer {
            request.metadata_mut().insert("authorization", bearer.clone());
        }
        if self.forwarding {
            request.metadata_mut().insert(FORWARDED_HEADER, MetadataValue::from_static("1"));
        }
        request
    }

    /// A controller that hangs must not use up the whole deadline while another would answer.
    fn try_limit(&self) -> Duration {
        if self.forwarding { self.deadline } else { self.deadline / 3 }
    }

    /// What a failure over this line means.
    pub(super) fn classify(&self, line: &Connection, status: &Status) -> TryError {
        let miss = match convert::from_status(status) {
            Failure::Answered(error) => {
                line.mark_response();
                TryError::answered(line, error)
            }
            Failure::Broken(reason) => TryError::broken(line, reason),
        };
        if miss.should_fail_over() {
            self.route.abandon(line);
        }
        miss
    }

    /// For whoever follows something for long: hears from any controller where they all are.
    pub(super) async fn refresh_members(&self) {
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
        timeout: Duration,
    ) -> Result<WaitAnswer, ApiError> {
        let end = Instant::now() + timeout.min(LONGEST_WAIT);
        loop {
            let asked = Instant::now();
            let left = end.saturating_duration_since(asked);
            let question = proto::WaitRequest::from((jobs.clone(), left));
            let method = |mut stub: Stub, it| async move { stub.wait(it).await };
            let answer: WaitAnswer = self.ask(&question, left, method).await?;
            if answer.done || self.forwarding || Instant::now() >= end {
                return Ok(answer);
            }
            tokio::time::sleep_until(end.min(asked + WAIT_PACE)).await;
        }
    }
}

pub(super) fn malformed_response(line: &Connection, error: &Malformed) -> ApiError {
    let message = format!("malformed response from {}: {error}", line.address);
    ApiError::new(ErrorKind::Internal, message)
}
