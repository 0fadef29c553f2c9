//! Carries byte streams between clients, controllers and workers over gRPC (`stream.proto`).

pub mod client;
mod frames;
pub mod server;
mod socket;
pub mod worker;

pub use self::{frames::Offer, socket::ForwardedSocket};
