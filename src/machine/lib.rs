//! Sets up a [managed machine](drigs_client::api::machines), and runs its machine agent.
//!
//! The commands write the machine's settings and start the agent. The agent reports to the controllers, and starts, stops and upgrades
//! the ordinary controller and worker programs as they order.
//!
//! This is an internal crate. Its API can change in any release.

mod agent;
mod args;
mod cluster;
mod job_dirs;
mod jobs;
mod launch;
mod layout;
mod leave;
mod lineage;
mod locate;
mod login;
mod network;
mod process;
mod programs;
mod records;
mod service;
mod services;
mod set_aside;
mod setup;
mod systemd;
mod tenancy;
mod unit_files;

use std::process::ExitCode;

pub use self::args::MachineCommand;
use self::{
    args::Internal,
    layout::Layout,
    process::{is_root, note, termination},
};
use drigs_client::telemetry::{self, LogFormat};

/// Runs a command. `daemons` has the subcommands `controller` and `worker`, whose variables the command may set.
pub fn run(command: MachineCommand, daemons: &clap::Command) -> ExitCode {
    // Children get a signal when the thread that started them ends, so that must be the main thread.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(Into::into).and_then(|it| it.block_on(dispatch(command, daemons))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            note(format!("drigs: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn dispatch(command: MachineCommand, daemons: &clap::Command) -> anyhow::Result<()> {
    match command {
        MachineCommand::Init(args) => setup::init(args, daemons).await?,
        MachineCommand::Join(args) => setup::join(args, daemons).await?,
        MachineCommand::Leave(args) => leave::run(args).await?,
        MachineCommand::Machine(Internal::Run { service, dir, parent }) => {
            match launch::exec(&Layout::at(dir), service, parent)? {}
        }
        MachineCommand::Machine(Internal::Agent { dir }) => {
            telemetry::init(LogFormat::default());
            agent::run(Layout::at(dir)).await?;
        }
        MachineCommand::Machine(Internal::Check { dir }) => agent::check(Layout::at(dir)).await?,
    }
    Ok(())
}
