//! The parts of a [`Launch`](super::attempt_dir::Launch), which the agent writes and the shim reads.

pub mod apptainer;
pub mod checkpoints;
pub mod command;
pub mod port_guard;
pub mod setup;
pub mod steps;
