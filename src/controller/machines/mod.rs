//! The controller's side of [managed machines](drigs_client::api::machines). Nothing here is replicated: the Raft membership records
//! the roles, and each machine repeats the rest in its reports.

mod autopilot;
mod programs;
mod registry;
pub(crate) mod service;

pub use self::autopilot::Autopilot;
