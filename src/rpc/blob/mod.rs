//! Blob storage over gRPC, on connections that carry nothing else.

mod client;
mod link;
mod server;

pub(crate) use self::client::{PeerClient, over};
pub(crate) use self::server::{AdmitBlobs, PeerHandler, client_routes, peer_routes};
