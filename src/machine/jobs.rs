//! Counts and stops the jobs of the machine's worker.

use std::fs;

use crate::{cluster::drigs, layout::Layout, process::output};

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
