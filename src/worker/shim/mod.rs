//! The shim is a small process that supervises one attempt and is the ancestor of all its processes. It outlives the agent, copies
//! the job's output, enforces its limits and records its result. Its parent, the watchdog, enforces the lease and suspends
//! the job for snapshots. Neither has an async runtime, and the shim has one thread.

pub(super) mod activate;
pub(crate) mod apptainer;
mod capture;
mod checkpoint_signal;
mod entry;
pub(super) mod exec;
mod freeze;
mod gate;
mod grace;
mod halt;
mod helper;
mod hook;
mod inbox;
mod lease;
mod limits;
mod mask;
mod members;
mod oom_kills;
mod outcome;
pub mod output;
pub(crate) mod pool;
pub(crate) mod port;
mod progress;
mod relay;
pub(crate) mod results;
mod reuse;
mod scratch;
pub(super) mod script;
pub(crate) mod setup;
mod shutdown;
pub(crate) mod start;
mod stdio;
mod stop;
mod stop_message;
mod stop_signal;
mod stopper;
mod supervise;
mod suspender;
mod tracker;
mod tree;
mod watchdog;

pub use self::entry::run;
pub(super) use self::entry::{LAUNCHER_IGNORES, serve};
pub use crate::system::process::SHIM_NAME as NAME;
