//! A worker: dials out to the controllers, runs what they order, and reports until it is acknowledged.

// Pure, like the core.
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod reconcile;

pub mod account;
mod agent;
pub mod attempt_dir;
pub mod cgroup;
pub mod clock;
mod config;
pub mod contact;
mod credential;
pub mod driver;
pub mod gpu;
pub mod identity;
pub mod launcher;
mod link;
pub(crate) mod logind;
mod logs;
mod machine;
pub mod process;
pub mod shim;
mod stop_all;
mod strays;
pub mod supervisor;
mod sweep;
pub mod symptom;
mod sys;
mod tail;
pub(crate) mod tool;

pub use self::agent::run;
pub use self::config::WorkerAction;
pub use self::config::{Config, WorkerArgs};
pub(crate) use self::machine::host_name;
pub use self::machine::outer_address;

/// Every program that may run jobs calls this first of all, before there is a second thread: it may have been started to
/// become one of a worker's own processes, and then this does not return.
pub fn run_if_asked() {
    cgroup::drop_ambient_capabilities();
    launcher::run_if_asked();
    gpu::nvml::run_if_asked();
}

/// Does what an operator asked of a data directory instead of running a worker on it.
///
/// # Errors
/// As the action says.
pub async fn act(action: WorkerAction) -> anyhow::Result<()> {
    match action {
        WorkerAction::StopAll { data_dir } => stop_all::stop_all(&data_dir).await,
        WorkerAction::Sweep { data_dir, dry_run } => sweep::act(&data_dir, dry_run).await,
    }
}
