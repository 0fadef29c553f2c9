//! Tests real clients and servers over loopback, with fake controllers behind the servers.

mod calls;
mod failover;
mod fake;
mod levels;
mod streams;
mod tls;
