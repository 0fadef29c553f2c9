//! Opens a byte stream from a client to a running job (for exec, port forwarding or file copies), through any controller that can
//! reach the job's worker.

use std::{collections::VecDeque, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep};
use tokio_util::sync::DropGuard;
use tonic::metadata::MetadataValue;

use super::frames::{self, Call, MAX_MESSAGE_BYTES};
use crate::api::{
    Answer, ApiError, ErrorKind,
    stream::{Duplex, StreamRequest},
};
use crate::rpc::{
    convert::Wire as _,
    dialer::{Dialer, with_timeout},
    proto::{stream_frame::Kind, streams_client::StreamsClient},
    transport::FORWARDED_HEADER,
};

/// How long the client waits for a controller to acknowledge a request to open a stream, before it also sends the request to the
/// next controller.
const HEDGE_DELAY: Duration = Duration::from_millis(700);
/// Initial delay before the client tries again to open a stream, after all controllers have failed to open it. It is short because
/// the target node may just be starting, and a job's nodes start within milliseconds of each other.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(10);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Time allowed for a controller to connect the stream to the worker after it has acknowledged the request. Longer than the
/// controller's own timeout for that.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);

struct Opener {
    dialer: Dialer,
    request: StreamRequest,
    forwarded: bool,
}

/// Opens a byte stream from a client to a running job. While the controllers or the job's worker are unavailable, retries until the
/// dialer's timeout.
pub fn open(dialer: Dialer, request: StreamRequest) -> Answer<Duplex> {
    Box::pin(async move {
        let deadline = Instant::now() + dialer.timeout();
        let opener = Opener { dialer, request, forwarded: false };
        let mut delay = MIN_RETRY_DELAY;
        loop {
            match opener.try_each(deadline).await {
                Err(error) if error.kind == ErrorKind::Unavailable && Instant::now() < deadline => {
                    sleep(delay).await;
                    delay = MAX_RETRY_DELAY.min(delay * 2);
                }
                result => return result,
            }
        }
    })
}

/// Forwards a client's request for a byte stream to the other controllers, when this controller has authorized it but is not
/// connected to the job's worker. Tries each of them once. They do not forward the request further.
pub fn forward(dialer: Dialer, request: StreamRequest) -> Answer<Duplex> {
    let deadline = Instant::now() + dialer.timeout();
    Box::pin(async move { Opener { dialer, request, forwarded: true }.try_each(deadline).await })
}

impl Opener {
    /// Tries the controllers in turn, until one opens the stream or returns an error that the others would also return.
    async fn try_each(&self, deadline: Instant) -> Result<Duplex, ApiError> {
        let mut untried = VecDeque::from(self.dialer.addresses());
        let mut answered = None;
        loop {
            let (address, mut call, connection) = match self.first_to_respond(&mut untried).await {
                Ok(responded) => responded,
                // An error from a live controller explains more than a failure to reach another.
                Err(error) => return Err(answered.unwrap_or(error)),
            };
            match with_timeout(OPEN_TIMEOUT, &address, frames::next(&mut call.inbound)).await {
                Ok(Some(Kind::Opened(_))) => {
                    self.dialer.prefer(&address);
                    return Ok(call.spawn(connection));
                }
                Ok(_) => {
                    let message =
                        format!("controller {address} closed the stream without accepting it");
                    answered = Some(ApiError::new(ErrorKind::Unavailable, message));
                }
                Err(error) if error.kind == ErrorKind::Unavailable && Instant::now() < deadline => {
                    answered = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends the request to open a stream to one controller after another, and returns the address and gRPC call of the first that
    /// responds. The next controller is called as soon as the previous one fails or is slow, and unanswered calls are cancelled at
    /// the end.
    ///
    /// `untried` lists the addresses to call, in order. Those that failed or responded are removed from it.
    async fn first_to_respond(
        &self,
        untried: &mut VecDeque<String>,
    ) -> Result<(String, Call, DropGuard), ApiError> {
        let mut waiting = untried.clone();
        let mut calls = FuturesUnordered::new();
        let mut failure = ApiError::new(ErrorKind::Unavailable, "no controller address is known");
        loop {
            if let Some(address) = waiting.pop_front() {
                calls.push(async move { (self.call(&address).await, address) });
            }
            let finished = tokio::select! {
                finished = calls.next() => finished,
                () = sleep(HEDGE_DELAY), if !waiting.is_empty() => continue,
            };
            let Some((result, address)) = finished else { return Err(failure) };
            untried.retain(|other| *other != address);
            match result {
                Ok((call, connection)) => return Ok((address, call, connection)),
                Err(error) if failure.kind == ErrorKind::Unavailable => failure = error,
                Err(_) => {}
            }
        }
    }

    async fn call(&self, address: &str) -> Result<(Call, DropGuard), ApiError> {
        let (channel, connection) = self.dialer.closable_channel(address)?;
        let (outbound, messages) = frames::queue(Kind::Request(self.request.to_proto()));
        let mut request = self.dialer.request(messages);
        if self.forwarded {
            request.metadata_mut().insert(FORWARDED_HEADER, MetadataValue::from_static("1"));
        }
        let mut stub = StreamsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let response = with_timeout(self.dialer.timeout(), address, stub.open(request)).await?;
        let peer = format!("controller {address}");
        Ok((Call { inbound: response.into_inner(), outbound, peer }, connection))
    }
}
