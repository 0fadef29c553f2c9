//! The worker connects to the controllers, runs the attempts assigned to it, and reports their results until acknowledged.
//!
//! This is an internal crate. Its API can change in any release.

pub mod agent;
pub mod data;
mod doctor;
pub mod launcher;
pub mod shim;
pub mod system;

pub use self::agent::config::{Config, WorkerAction, WorkerArgs, check_name, read_stdin};
pub use self::agent::run;
pub use self::data::curves::fuzz::training_log as fuzz_training_log;
pub use self::doctor::MachineDoctor;
pub use self::system::machine::outer_address;
pub use self::system::tree::remove as remove_tree;
use crate::agent::{stop_all, sweep};
use crate::launcher::standby;

/// If this process was started as one of the worker's helper processes, such as the job launcher, runs that helper and never returns.
/// Every program that can run a worker must call this function before it starts a second thread.
pub fn run_if_asked() {
    system::cgroup::drop_ambient_capabilities();
    launcher::run_if_asked();
    standby::run_if_asked();
    shim::exec::run_sftp_if_asked();
    shim::apptainer::step::run_if_asked();
    shim::results::reread::run_if_asked();
    system::gpu::nvml::run_if_asked();
    system::gpu::cuda::probe::run_if_asked();
    system::gpu::cuda::exercise::run_if_asked();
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
