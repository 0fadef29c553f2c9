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

pub(crate) mod auth;
pub(crate) mod blob;
mod codec;
pub(crate) mod convert;
pub(crate) mod dialer;
pub(crate) mod discovery;
pub(crate) mod dns;
pub(crate) mod failover;
mod fixed_name;
pub(crate) mod join;
pub(crate) mod pinned_ca;
pub(crate) mod secret_service;
pub(crate) mod stream;
mod transport;

/// Code generated from `proto/`. Only `rpc` and `raft` may use it.
pub(crate) mod proto {
    #![allow(
        missing_debug_implementations,
        clippy::all,
        reason = "generated code follows its generator's style"
    )]
    tonic::include_proto!("drigs.v1");
}

#[cfg(test)]
pub(crate) mod tests;

deprecated_aliases! {
    connector as ways, crate::compat::rpc_access as access, crate::compat::rpc_audit as audit,
    crate::api as api, crate::api::json as json, crate::api::offline as offline,
    crate::api::output as output, crate::api::stamps as stamps,
}
