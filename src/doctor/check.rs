//! The result of a check, and the helpers that checks share.

use std::{io, process::Command, time::Duration};

use serde::Serialize;

use crate::worker::tool;

pub(super) const CONTROLLERS: &str = "controllers";
const TOOL_TIMEOUT: Duration = Duration::from_secs(30);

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
    pub(super) fn ok(name: &'static str, message: impl Into<String>) -> Check {
        Check { name, status: Status::Ok, message: message.into(), fix: None }
    }

    pub(super) fn skipped(name: &'static str, message: impl Into<String>) -> Check {
        Check { status: Status::Skipped, ..Check::ok(name, message) }
    }

    pub(super) fn warning(
        name: &'static str,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> Check {
        Check { status: Status::Warning, fix: Some(fix.into()), ..Check::ok(name, message) }
    }

    pub(super) fn error(
        name: &'static str,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> Check {
        Check { status: Status::Error, ..Check::warning(name, message, fix) }
    }
}

pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("a check does not panic")
}

pub(super) fn tool_output(program: &str, arguments: &[&str]) -> io::Result<String> {
    tool::output(Command::new(program).args(arguments), TOOL_TIMEOUT)
}
