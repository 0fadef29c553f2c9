//! Authentication, authorization, rate limits and the audit log.

pub mod access;
pub(crate) mod admission;
pub mod audit;
pub(crate) mod authentication;
pub(crate) mod blob_admission;
pub(crate) mod client_admission;
pub(crate) mod principal;
pub(crate) mod privacy;
pub(crate) mod rate_limiter;
