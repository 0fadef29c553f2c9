//! The service gateway: an HTTP reverse proxy from `/USER/NAME/` to the jobs that were submitted with `--service NAME`.
//!
//! It has its own port, so that a job's web pages never share an origin with the dashboard or the API. It uses only this
//! controller's applied state and streams to workers, so only waking a service needs a leader.

pub mod address;
pub mod registry;
pub mod start;

mod auth;
mod endpoint;
mod headers;
mod load;
mod models;
mod proxy;
mod server;
mod sessions;
