//! The controller's side of [managed machines](drigs_client::api::machines). The Raft membership records the roles, the state
//! records the machines, and each machine repeats the rest in its reports.

mod autopilot;
mod contender;
mod downloads;
mod health;
mod observation;
mod programs;
mod recorder;
mod registry;
mod revocations;
pub(crate) mod service;
mod survey;

pub use self::autopilot::Autopilot;
pub(crate) use self::health::start_or_forget;
