//! gRPC transport for blob storage, where the controllers keep job files. It uses dedicated connections, so that large transfers do
//! not delay other calls.

mod balancer;
mod client;
mod link;
mod server;

pub use self::client::{PeerClient, over};
pub use self::server::{AdmitBlobs, PeerHandler, client_routes, peer_routes};
