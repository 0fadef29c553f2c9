//! The checks of `drigs doctor`. They use the worker's own probes, so they see what a worker would see.

mod cluster;
mod gpu;
mod service;
mod smi;
mod system;

use std::{io, process::Command, time::Duration};

use serde::Serialize;

pub use self::{cluster::Cluster, gpu::describe_gpus};
use crate::worker::tool;

const TOOL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Ok,
    /// The check does not apply to this machine, or cannot be made.
    Skipped,
    /// Jobs run, but without some feature or protection.
    Warning,
    /// Jobs cannot run, or cannot use the hardware.
    Error,
}

/// The result of one check. Every warning and error has a fix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Check {
    pub name: &'static str,
    pub status: Status,
    pub message: String,
    pub fix: Option<String>,
}

impl Check {
    fn ok(name: &'static str, message: impl Into<String>) -> Check {
        Check { name, status: Status::Ok, message: message.into(), fix: None }
    }

    fn skipped(name: &'static str, message: impl Into<String>) -> Check {
        Check { status: Status::Skipped, ..Check::ok(name, message) }
    }

    fn warning(name: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Check {
        Check { status: Status::Warning, fix: Some(fix.into()), ..Check::ok(name, message) }
    }

    fn error(name: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Check {
        Check { status: Status::Error, ..Check::warning(name, message, fix) }
    }
}

/// Checks this machine, and appends the checks of `cluster`.
pub async fn run(cluster: Cluster) -> Vec<Check> {
    let (mut checks, has_gpus) = gpu::checks().await;
    checks.extend(blocking(move || system::checks(cluster.worker.as_ref(), has_gpus)).await);
    checks.extend(cluster.checks);
    checks
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("a check does not panic")
}

fn tool_output(program: &str, arguments: &[&str]) -> io::Result<String> {
    tool::output(Command::new(program).args(arguments), TOOL_TIMEOUT)
}
