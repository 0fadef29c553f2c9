//! The gRPC transport: generated messages and their conversions, clients, servers, TLS and name resolution.

pub mod account;
pub mod admit;
pub mod peer;
pub mod proxy;
pub mod secret;
pub mod session;
pub mod tls;

pub mod client;
pub mod connector;
pub mod hub_client;
pub mod server;

pub mod auth;
pub mod authority;
pub mod blob;
mod codec;
pub mod convert;
pub mod derived_ca;
pub mod dialer;
pub mod discovery;
pub mod dns;
pub mod encryption;
pub mod failover;
mod fixed_name;
pub mod join;
pub mod join_line;
pub mod known_cluster;
mod level;
pub mod machines;
pub mod pinned_ca;
pub mod secret_service;
pub mod stream;
mod transport;

/// Code generated from `proto/`. Only `rpc` and `raft` may use it.
pub mod proto {
    #![allow(
        missing_debug_implementations,
        clippy::all,
        reason = "generated code follows its generator's style"
    )]
    tonic::include_proto!("drigs.v1");
}

/// The encoded protobuf descriptors of all messages and services.
#[cfg(any(test, feature = "testing"))]
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/calls.bin"));

#[cfg(any(test, feature = "testing"))]
pub mod samples;
#[cfg(test)]
mod tests;
