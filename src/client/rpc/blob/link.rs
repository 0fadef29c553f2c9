//! gRPC connections for blob storage (job file) requests. During a request, the controller is probed to distinguish a slow transfer
//! from a controller that has stopped responding.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status, client::Grpc, codegen::http::uri::PathAndQuery};

use crate::api::{
    ApiError, ErrorKind,
    blob::{Response, unsupported},
};
use crate::rpc::{
    codec::RawCodec,
    connector::GrpcChannel,
    convert::{self, Failure},
    dialer::{Dialer, status_error},
    proto,
    transport::MESSAGE_LIMIT,
};
use drigs_core::model::BlobHash;

pub const CLIENT_PATH: &str = "/drigs.v1.Blobs/CallBlobs";
pub const PEER_PATH: &str = "/drigs.v1.BlobPeer/CallBlobPeer";
/// Request header that gives the size of the request body in bytes, so that the server can reserve memory before reading it.
pub const LENGTH_HEADER: &str = "drigs-length";
/// Timeout of one request, including its transfer.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval between liveness probes of a controller while a request to it is pending. Each probe uses a new connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// A pool of connections for blob storage requests: one to each controller, opened on first use.
pub struct Links {
    pub dialer: Dialer,
    path: &'static str,
    /// The connection to each address; `None` if it has broken.
    open: Mutex<BTreeMap<String, Option<Arc<Link>>>>,
}

struct Link {
    channel: GrpcChannel,
    /// When the controller was last probed for liveness, and whether it responded. Concurrent requests share this result.
    probed: tokio::sync::Mutex<(Instant, bool)>,
}

impl Links {
    pub fn new(dialer: Dialer, path: &'static str) -> Links {
        Links { dialer, path, open: Mutex::default() }
    }

    /// Sends an encoded blob storage request to the controller at `address`, without retries. If the response is a chunk of file
    /// data, checks it against the expected hash, `wanted`.
    pub async fn call(
        &self,
        address: &str,
        body: Bytes,
        wanted: Option<BlobHash>,
    ) -> Result<Response, ApiError> {
        let link = self.link(address)?;
        let result = tokio::select! {
            result = self.send(link.channel.clone(), body) => result,
            _ = timeout(CALL_TIMEOUT, self.until_unresponsive(address, &link)) => Err(Status::unavailable("no response")),
        };
        let body = result.map_err(|status| {
            if is_broken(&status) {
                self.open.lock().insert(address.to_owned(), None);
            }
            match status.code() {
                Code::Unimplemented => unsupported(),
                _ => status_error(address, &status),
            }
        })?;
        match convert::decode::<proto::BlobResponse, Response>(body)? {
            Response::Chunk(chunk) if Some(BlobHash::of(&chunk)) != wanted => {
                let message = format!("controller {address} sent a corrupt chunk");
                Err(ApiError::new(ErrorKind::Unavailable, message))
            }
            response => Ok(response),
        }
    }

    /// Whether the most recent connection to the controller at `address` has failed.
    pub fn has_failed(&self, address: &str) -> bool {
        self.open.lock().get(address).is_some_and(Option::is_none)
    }

    fn link(&self, address: &str) -> Result<Arc<Link>, ApiError> {
        let mut open = self.open.lock();
        if let Some(Some(link)) = open.get(address) {
            return Ok(link.clone());
        }
        let probed = tokio::sync::Mutex::new((Instant::now(), true));
        let link = Arc::new(Link { channel: self.dialer.channel(address)?, probed });
        open.insert(address.to_owned(), Some(link.clone()));
        Ok(link)
    }

    async fn send(&self, channel: GrpcChannel, body: Bytes) -> Result<Bytes, Status> {
        let length = body.len();
        let mut request = self.dialer.request(body);
        request.metadata_mut().insert(LENGTH_HEADER, length.into());
        let mut grpc = Grpc::new(channel).max_decoding_message_size(MESSAGE_LIMIT);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let response = grpc.unary(request, PathAndQuery::from_static(self.path), RawCodec).await?;
        Ok(response.into_inner())
    }

    async fn until_unresponsive(&self, address: &str, link: &Link) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let mut probed = link.probed.lock().await;
            if probed.0.elapsed() >= PROBE_INTERVAL {
                let responds = self.responds(address).await;
                *probed = (Instant::now(), responds);
            }
            if !probed.1 {
                return;
            }
        }
    }

    /// Whether the controller at `address` is alive. The probe is an empty request, which a working controller rejects at once.
    async fn responds(&self, address: &str) -> bool {
        let Ok(channel) = self.dialer.channel(address) else { return false };
        let result = timeout(PROBE_TIMEOUT, self.send(channel, Bytes::new())).await;
        result.is_ok_and(|result| !result.is_err_and(|status| is_broken(&status)))
    }
}

fn is_broken(status: &Status) -> bool {
    matches!(convert::from_status(status), Failure::Broken(_))
}
