//! Commands that connect to a running job.

pub(crate) mod console;
pub(crate) mod exec;
pub(crate) mod local_gateway;
mod local_owner;
pub(crate) mod outage;
pub(crate) mod port_forward;
pub(crate) mod running;
pub(crate) mod scp;
pub(crate) mod services;
pub(crate) mod shell;
pub(crate) mod ssh;
pub(crate) mod ssh_proxy;
pub(crate) mod step;
mod token_proxy;
