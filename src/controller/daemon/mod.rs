//! The controller as a process: its flags, ports, services and files.

pub(crate) mod config;
pub(crate) mod http;
pub(crate) mod offline;
pub(crate) mod optional_ports;
pub(crate) mod port;
pub(crate) mod services;
pub(crate) mod snapshots;
mod tls;
