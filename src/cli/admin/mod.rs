//! Commands that administer a cluster.

pub(crate) mod cluster;
mod install_line;
pub(crate) mod notify;
pub(crate) mod settings;
pub(crate) mod storage;
pub(crate) mod token;
pub(crate) mod user;
