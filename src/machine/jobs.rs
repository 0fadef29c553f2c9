//! Counts and stops the jobs of the machine's worker, and has it store their output files.

use std::{fs, time::Duration};

use tokio::time::{Instant, sleep};

use crate::{cluster::drigs, layout::Layout, note, process::output};
use drigs_worker::data::handover::Status;

/// A connected worker notices a request at its next heartbeat.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the number of attempts that run here, or whose results the cluster does not have yet.
pub fn running_jobs(layout: &Layout) -> usize {
    let entries = fs::read_dir(layout.worker().join("attempts")).into_iter().flatten().flatten();
    let is_attempt = |name: &str| name.parse::<drigs_core::model::AttemptId>().is_ok();
    entries.filter(|it| it.file_name().to_str().is_some_and(is_attempt)).count()
}

pub async fn stop_jobs(layout: &Layout) -> anyhow::Result<()> {
    if layout.worker().join("attempts").exists() {
        output(drigs(layout, ["worker", "stop-all", "--data-dir"]).arg(layout.worker())).await?;
    }
    Ok(())
}

/// Has the worker store the output files that it keeps, for at most `limit`. A failure is only a warning, because they stay on the disk.
pub async fn store_output_files(layout: &Layout, limit: Duration) {
    let (dir, began) = (layout.worker(), Instant::now());
    let mut finished = fs::read_dir(dir.join("finished")).into_iter().flatten().flatten();
    if !finished.any(|it| it.path().join("files").exists()) {
        return;
    }
    note("storing the output files of finished jobs");
    let mut status = Status::Requested.write(&dir).ok().map(|()| Status::Requested);
    while let Some(timeout) = match status {
        Some(Status::Requested) => Some(NOTICE_TIMEOUT),
        Some(Status::Running) => Some(limit),
        Some(Status::Done { .. }) | None => None,
    } && began.elapsed() < timeout
    {
        sleep(POLL_INTERVAL).await;
        status = Status::read(&dir);
    }
    Status::clear(&dir);
    if status != Some(Status::Done { failed: 0 }) {
        note(
            "warning: some output files are not stored, and stay only on this machine, in `worker/finished` of its remaining data",
        );
    }
}
