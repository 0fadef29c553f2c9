//! Polling with a timeout.

use std::time::{Duration, Instant};

use anyhow::bail;

/// Polls a condition until it holds, or fails after `within`.
pub async fn wait_until(
    what: &str,
    within: Duration,
    mut condition: impl AsyncFnMut() -> bool,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + within;
    while !condition().await {
        if Instant::now() > deadline {
            bail!("timed out after {} s waiting until {what}", within.as_secs());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}
