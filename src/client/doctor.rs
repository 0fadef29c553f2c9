//! The interface between `drigs doctor` and the checks of a machine, which are part of the worker.

use std::path::PathBuf;

use futures::future::LocalBoxFuture;
use serde::Serialize;

use crate::api::Api;

/// Inspects this machine as a worker would.
pub trait Doctor: Sync {
    /// Checks the GPUs and the operating system, and then the controllers and this machine's worker.
    fn run<'a>(&self, scope: Scope<'a>) -> LocalBoxFuture<'a, Vec<Check>>;

    /// Returns one line for each GPU, or a single line that says why no GPU was found.
    fn describe_gpus(&self) -> LocalBoxFuture<'static, Vec<String>>;
}

/// What a [`Doctor`] checks besides the machine.
pub struct Scope<'a> {
    /// The cluster to check, if any.
    pub api: Option<&'a dyn Api>,
    /// The name of this machine's worker. Defaults to the host name.
    pub name: Option<String>,
    /// Whether no controllers are configured, so that the worker's own records are read if none answers.
    pub is_unconfigured: bool,
    /// The worker's data directory, if it is not a default one.
    pub data_dir: Option<PathBuf>,
    /// If set, the GPUs are tested with jobs of this user, in place of the other checks.
    pub self_test: Option<drigs_core::model::UserName>,
    /// The image of the self-test's container.
    pub image: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Ok,
    /// The check does not apply to this machine, or cannot be made.
    Skipped,
    /// The check found a problem that lets jobs run, but without some feature or protection.
    Warning,
    /// The check found a problem that keeps jobs from running or from using the hardware.
    Error,
}

/// The result of one `drigs doctor` check. Every warning and error comes with a suggested fix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Check {
    pub name: &'static str,
    pub status: Status,
    pub message: String,
    pub fix: Option<String>,
}

impl Check {
    pub fn ok(name: &'static str, message: impl Into<String>) -> Check {
        Check { name, status: Status::Ok, message: message.into(), fix: None }
    }

    pub fn skipped(name: &'static str, message: impl Into<String>) -> Check {
        Check { status: Status::Skipped, ..Check::ok(name, message) }
    }

    pub fn warning(
        name: &'static str,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> Check {
        Check { status: Status::Warning, fix: Some(fix.into()), ..Check::ok(name, message) }
    }

    pub fn error(name: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Check {
        Check { status: Status::Error, ..Check::warning(name, message, fix) }
    }
}
