//! The worker connects to the controllers, runs the attempts assigned to it, and reports their results until acknowledged.
//!
//! This is an internal crate. Its API is unstable and can change in any release; programs use the `drigs` crate.

pub mod agent;
pub mod attempt_dir;
pub mod cgroup;
mod checkpoint_dir;
mod cleanup;
mod compat;
mod config;
pub mod connection;
mod doctor;
pub mod driver;
pub mod gpu;
pub mod launcher;
mod metrics;
pub mod output;
mod pressure;
pub mod project;
pub mod room;
pub mod shim;
mod staging;
mod stream;
pub mod supervisor;
pub mod system;

pub use self::agent::run;
pub use self::config::WorkerAction;
pub use self::config::{Config, WorkerArgs, check_name, read_stdin};
pub use self::doctor::MachineDoctor;
pub(crate) use self::system::machine::host_name;
pub use self::system::machine::outer_address;
pub use self::system::tree::remove as remove_tree;
use self::{
    cleanup::{stop_all, sweep},
    launcher::standby,
};

/// If this process was started as one of the worker's helper processes, such as the job launcher, runs that helper and never returns.
/// Every program that can run a worker must call this function before it starts a second thread.
pub fn run_if_asked() {
    cgroup::drop_ambient_capabilities();
    launcher::run_if_asked();
    standby::run_if_asked();
    shim::exec::run_sftp_if_asked();
    driver::apptainer::step::run_if_asked();
    gpu::nvml::run_if_asked();
    gpu::cuda::probe::run_if_asked();
    gpu::cuda::exercise::run_if_asked();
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
