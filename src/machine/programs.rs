//! The programs that a machine keeps: the current ones, the committed one, and the one before that.
//!
//! A new program is *on probation* until the agent commits it. Until then the machine can return to the committed program, and its
//! controller keeps the cluster's feature level from rising.

use std::{fs, time::Duration};

use anyhow::{Context as _, ensure};
use tokio::{process::Command, time::timeout};

use crate::{
    launch,
    layout::{Layout, Readers, remove, write},
    process::output,
    records::State,
};

const TIMEOUT: Duration = Duration::from_secs(60);

pub fn committed(layout: &Layout) -> Option<String> {
    fs::read_to_string(layout.committed_program()).ok()
}

pub fn commit(layout: &Layout, hash: &str) -> anyhow::Result<()> {
    write(&layout.committed_program(), hash, Readers::Everyone)
}

pub fn is_on_probation(layout: &Layout, state: &State) -> bool {
    committed(layout).is_none_or(|it| it != state.program || it != state.controller_program)
}

/// Returns the highest feature level that a program supports.
pub async fn level(layout: &Layout, hash: &str) -> anyhow::Result<u32> {
    let mut command = Command::from(launch::command(layout.program(hash)));
    let printed =
        timeout(TIMEOUT, output(command.arg("--version"))).await.context("it hangs")??;
    let (_, level) = printed.split_once("(feature level ").unwrap_or_default();
    level.trim().trim_end_matches(')').parse().ok().context("it does not print a feature level")
}

/// Fails unless a program can run this machine, and open its controller's data.
pub async fn check_level(layout: &Layout, hash: &str, state: &State) -> anyhow::Result<()> {
    let (own, needed) = (level(layout, hash).await?, state.feature_level);
    ensure!(
        own >= needed || state.controller.is_none(),
        "it supports feature level {own}, and the cluster's data is at {needed}; use a later version"
    );
    Ok(())
}

pub fn delete_unused(layout: &Layout, state: &State) -> anyhow::Result<()> {
    let previous = state.previous_program.clone().map(|(hash, _)| hash);
    let mut kept = vec![state.program.clone(), state.controller_program.clone()];
    kept.extend(previous.into_iter().chain(committed(layout)));
    for entry in fs::read_dir(layout.programs())? {
        let entry = entry?;
        if entry.path() != layout.committed_program()
            && kept.iter().all(|it| entry.file_name() != **it)
        {
            remove(&entry.path())?;
        }
    }
    Ok(())
}
