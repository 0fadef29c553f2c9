//! Serves the output of jobs.

pub(crate) mod curves;
pub(crate) mod log_broker;
pub(crate) mod log_tail;
pub(crate) mod output;
pub(crate) mod stored_log;
