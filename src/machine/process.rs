//! This process's messages, signals and subprocesses.

use std::{io, process::Stdio};

use anyhow::{Context as _, ensure};
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
};
use tokio_util::sync::CancellationToken;

use drigs_client::telemetry::{print_stderr, sanitize::sanitize};

pub fn note(text: impl AsRef<str>) {
    print_stderr(format_args!("{}", sanitize(text.as_ref())));
}

/// Returns a token that SIGTERM and SIGINT cancel from now on.
pub fn termination() -> io::Result<CancellationToken> {
    let token = CancellationToken::new();
    for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
        let (mut signals, token) = (signal(kind)?, token.clone());
        drigs_client::spawn(async move { signals.recv().await.map(|()| token.cancel()) });
    }
    Ok(token)
}

pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Runs a program to its end, and returns its output. The error has its error output.
pub async fn output(command: &mut Command) -> anyhow::Result<String> {
    let program = command.as_std().get_program().display().to_string();
    let done = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let done = done.with_context(|| format!("cannot run {program}"))?;
    let errors = String::from_utf8_lossy(&done.stderr);
    match errors.trim().trim_start_matches("drigs: ") {
        "" => ensure!(done.status.success(), "{program} failed with {}", done.status),
        errors => ensure!(done.status.success(), "{errors}"),
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}
