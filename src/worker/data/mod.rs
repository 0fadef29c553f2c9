//! The files and sockets in the data directory, which the agent and the shims share.

pub mod attempt_dir;
pub(crate) mod cache;
pub(crate) mod checkpoint_dir;
pub(crate) mod compile_caches;
pub mod contact;
pub(crate) mod control;
pub(crate) mod curves;
pub(crate) mod datasets;
pub(crate) mod downloads;
pub mod handover;
pub mod output;
pub(crate) mod own_names;
pub(crate) mod package_socket;
pub(crate) mod project_dir;
pub(crate) mod relay;
pub(crate) mod results;
pub(crate) mod results_format;
pub mod room;
pub(crate) mod scope;
pub(crate) mod secrets;
pub mod settings;
pub mod suspension;
pub mod symptom;
