//! Tests real clients and servers over loopback, with fake controllers behind the servers.

mod calls;
mod failover;
mod fake;
pub(crate) mod samples;
mod streams;
mod tls;
