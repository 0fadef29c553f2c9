//! Polling for a condition.

use std::time::{Duration, Instant};

use anyhow::ensure;

/// Timeout of every wait in a test. Long enough for a loaded machine; a passing test never reaches it.
///
/// To show that something does not wait for a timer, set that timer to an hour.
pub const TIMEOUT: Duration = Duration::from_secs(180);
/// Also the resolution of the benchmarks that measure a wait.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A blocking condition often starts a program, so its interval grows up to this during a long wait.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Polls `condition` until it holds.
///
/// # Panics
/// If it is still false after [`TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    if let Err(error) = try_wait_until(what, TIMEOUT, condition) {
        panic!("{error}");
    }
}

/// The async form of [`wait_until`].
pub async fn wait_until_async(what: &str, condition: impl AsyncFnMut() -> bool) {
    if let Err(error) = try_wait_until_async(what, TIMEOUT, condition).await {
        panic!("{error}");
    }
}

/// Like [`wait_until`], for a caller that handles the failure or needs another timeout.
///
/// # Errors
/// If `condition` is still false after `timeout`.
pub fn try_wait_until(
    what: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> bool,
) -> anyhow::Result<()> {
    let began = Instant::now();
    while !condition() {
        check_timeout(what, began, timeout)?;
        std::thread::sleep((began.elapsed() / 10).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
    Ok(())
}

/// The async form of [`try_wait_until`]. Each poll advances tokio's clock if that is paused, but `timeout` is always real time.
///
/// # Errors
/// If `condition` is still false after `timeout`.
pub async fn try_wait_until_async(
    what: &str,
    timeout: Duration,
    mut condition: impl AsyncFnMut() -> bool,
) -> anyhow::Result<()> {
    let began = Instant::now();
    while !condition().await {
        check_timeout(what, began, timeout)?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn check_timeout(what: &str, began: Instant, timeout: Duration) -> anyhow::Result<()> {
    ensure!(began.elapsed() < timeout, "timed out after {timeout:?} waiting until {what}");
    Ok(())
}
