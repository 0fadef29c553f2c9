//! The helpers that checks share.

use std::{io, process::Command, time::Duration};

use crate::system::tool;

pub(super) const CONTROLLERS: &str = "controllers";
const TOOL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    drigs_client::spawn_blocking(work).await.expect("a check does not panic")
}

pub(super) fn tool_output(program: &str, arguments: &[&str]) -> io::Result<String> {
    tool::output(Command::new(program).args(arguments), TOOL_TIMEOUT)
}
