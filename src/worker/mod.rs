//! The worker connects to the controllers, runs the attempts assigned to it, and reports their results until acknowledged.

// No I/O, clock or randomness.
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod reconcile;

pub mod account;
mod agent;
pub mod attempt_dir;
pub mod cgroup;
mod checkpoint_dir;
pub mod clock;
mod config;
pub mod contact;
mod control;
// Public only for the simulated workers of the benchmarks, like `link`.
#[doc(hidden)]
pub mod credential;
pub mod driver;
mod exec;
pub mod gpu;
pub mod identity;
pub mod launcher;
#[doc(hidden)]
#[allow(missing_debug_implementations, reason = "the module is not part of the interface")]
pub mod link;
pub(crate) mod logind;
mod logs;
mod machine;
mod metrics;
mod orphans;
pub mod process;
pub mod shim;
mod staging;
mod standby;
mod stop_all;
mod stream;
pub mod supervisor;
mod sweep;
pub mod symptom;
mod sys;
mod tail;
mod token_bucket;
pub(crate) mod tool;

pub use self::agent::run;
pub use self::config::WorkerAction;
pub use self::config::{Config, WorkerArgs};
pub(crate) use self::machine::host_name;
pub use self::machine::outer_address;

/// If this process was started as one of the worker's helper processes (job launcher, standby process or NVML reader), runs that helper and never
/// returns. Every program that can run a worker must call this function before it starts a second thread.
pub fn run_if_asked() {
    cgroup::drop_ambient_capabilities();
    launcher::run_if_asked();
    standby::run_if_asked();
    gpu::nvml::run_if_asked();
}

/// Runs a maintenance command on a worker's data directory.
///
/// # Errors
/// The directory cannot be used, or some processes cannot be killed.
pub async fn act(action: WorkerAction) -> anyhow::Result<()> {
    match action {
        WorkerAction::StopAll { data_dir } => stop_all::stop_all(&data_dir).await,
        WorkerAction::Sweep { data_dir, dry_run } => sweep::run(&data_dir, dry_run).await,
    }
}
