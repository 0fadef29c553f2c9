//! The worker's side of byte streams between clients and jobs. The worker listens for a controller's requests to open a stream
//! (offers), and answers each by connecting back on a new connection.

use futures::{StreamExt as _, stream::BoxStream};
use uuid::Uuid;

use super::frames::{self, Call, MAX_MESSAGE_BYTES};
use crate::api::{
    ApiError, ErrorKind,
    stream::{Duplex, StreamRequest},
};
use crate::rpc::{
    convert::Wire,
    dialer::{Dialer, status_error, with_timeout},
    proto::{self, stream_frame::Kind, streams_client::StreamsClient},
};

/// A controller's request that this worker open a byte stream to one of its jobs.
pub struct ReceivedOffer {
    pub id: u64,
    /// The request for a byte stream, which says what the client wants to connect to in a job. `None` if this version of the worker
    /// does not understand the request.
    pub request: Option<StreamRequest>,
    /// See [`Offer::owner`](super::Offer::owner).
    pub owner: Option<String>,
}

/// Maximum number of connections that a worker opens to answer one stream request. Behind a load balancer, a connection may reach a
/// controller other than the one that sent the request.
const ANSWER_TRIES: usize = 16;

/// Subscribes this worker to a controller's requests to open byte streams to its jobs.
///
/// # Errors
/// The controller is unreachable, does not support byte streams, belongs to another cluster, or rejects the token.
pub async fn listen(
    dialer: &Dialer,
    address: &str,
    worker: Uuid,
    cluster_id: String,
) -> Result<BoxStream<'static, Result<ReceivedOffer, ApiError>>, ApiError> {
    let mut stub = StreamsClient::new(dialer.control_channel(address)?);
    let request = dialer.request(proto::ListenRequest { worker: worker.to_proto(), cluster_id });
    let offers = with_timeout(dialer.timeout(), address, stub.listen(request)).await?.into_inner();
    let address = address.to_owned();
    let decoded = offers.map(move |offer| {
        let offer = offer.map_err(|status| status_error(&address, &status))?;
        let request = offer.request.and_then(|it| StreamRequest::from_proto(it, "request").ok());
        Ok(ReceivedOffer { id: offer.id, request, owner: offer.owner })
    });
    Ok(decoded.boxed())
}

/// Connects back to the controller to answer its stream request `id`, and returns the worker's end of the byte stream. If `refusal`
/// is set, the client gets that error instead of a stream.
///
/// # Errors
/// The controller is unreachable, or no longer waits for the answer.
pub async fn answer(
    dialer: &Dialer,
    address: &str,
    id: u64,
    refusal: Option<&ApiError>,
) -> Result<Duplex, ApiError> {
    let answer = proto::StreamAnswer { id, refusal: refusal.map(|error| error.to_proto()) };
    let mut tries = 1;
    loop {
        let (channel, connection) = dialer.closable_channel(address)?;
        let (outbound, messages) = frames::queue(Kind::Answer(answer.clone()));
        let mut stub = StreamsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        match with_timeout(dialer.timeout(), address, stub.accept(dialer.request(messages))).await {
            Err(error) if error.kind == ErrorKind::NotFound && tries < ANSWER_TRIES => tries += 1,
            response => {
                let (inbound, peer) = (response?.into_inner(), format!("controller {address}"));
                return Ok(Call { inbound, outbound, peer }.spawn(connection));
            }
        }
    }
}
