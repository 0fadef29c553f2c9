//! The released paths below `drigs::cli`.

use std::{ffi::OsString, process::ExitCode};

pub use drigs_cli::{parse, run_lab, run_slurm_command};

pub mod lab {
    pub use drigs_cli::lab::{LabAction, LabArgs, run};
}

/// Runs the `drigs` client with this machine's checks for `drigs doctor`. See [`drigs_cli::main`].
pub fn main(
    args: impl IntoIterator<Item = OsString>,
    offline: &dyn crate::api::offline::Offline,
    roles: &clap::Command,
) -> ExitCode {
    drigs_cli::main(args, offline, &drigs_worker::MachineDoctor, roles)
}
