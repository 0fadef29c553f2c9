//! Tries a new program. A trial exists only in memory, so after a failure or a crash the stored state brings the old program back.

use std::{fs, time::Duration};

use anyhow::{Context as _, ensure};
use tokio::{
    process::Command,
    time::{Instant, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::daemons::Daemons;
use crate::{
    cluster::Cluster,
    launch,
    layout::{Layout, remove},
    process::output,
    records::State,
};
use drigs_client::api::machines::{MachineReport, ProgramChunk, UpgradeOrder, UpgradeResult};

pub struct Upgrade {
    layout: Layout,
    current: Option<(UpgradeOrder, Phase)>,
}

enum Phase {
    Fetching(AbortOnDropHandle<anyhow::Result<()>>),
    Trying { since: Instant },
}

/// The output of `drigs machine check`.
pub const CHECK_PASSED: &str = "this program can manage the machine";
/// Time within which the new program must pass its check, and then its daemons must work.
const TIMEOUT: Duration = Duration::from_secs(120);

impl Upgrade {
    pub fn new(layout: Layout) -> Upgrade {
        Upgrade { layout, current: None }
    }

    /// Begins an order, unless it is done or another is in progress.
    pub fn begin(&mut self, order: UpgradeOrder, state: &State, is_allowed: bool, from: &Cluster) {
        if self.current.is_some() || state.upgrade.as_ref().is_some_and(|it| it.id == order.id) {
            return;
        }
        let (layout, cluster, hash) = (self.layout.clone(), from.clone(), order.program.clone());
        let task = tokio::spawn(async move {
            ensure!(is_allowed, "the machine has opted out of upgrades");
            fetch(&layout, &cluster, &hash).await?;
            check(&layout, &hash).await.context("the new program does not work on this machine")
        });
        self.current = Some((order, Phase::Fetching(AbortOnDropHandle::new(task))));
    }

    /// Returns `state` with the programs that should run now.
    pub fn tried_state(&self, state: &State) -> State {
        let mut state = state.clone();
        if let Some((order, Phase::Trying { .. })) = &self.current {
            state.controller_program.clone_from(&order.program);
            if !order.controller_only {
                state.program.clone_from(&order.program);
            }
        }
        state
    }

    /// Advances the upgrade, given the machine's current fault. When it ends, returns the state to store.
    pub async fn poll(
        &mut self,
        state: &State,
        daemons: &Daemons,
        fault: Option<&str>,
    ) -> Option<State> {
        let tried = self.tried_state(state);
        let (order, phase) = self.current.as_mut()?;
        let error = match phase {
            Phase::Fetching(task) if task.is_finished() => {
                let Err(error) = task.await.map_err(anyhow::Error::from).flatten() else {
                    *phase = Phase::Trying { since: Instant::now() };
                    return None;
                };
                Some(format!("{error:#}; nothing was restarted"))
            }
            Phase::Trying { .. } if fault.is_none() && daemons.are_stable() => None,
            Phase::Trying { since } if daemons.failure().is_some() || since.elapsed() > TIMEOUT => {
                let fault = fault.unwrap_or("a daemon keeps restarting");
                Some(format!("rolled back, because with the new program {fault}"))
            }
            Phase::Fetching(_) | Phase::Trying { .. } => return None,
        };
        info!(program = order.program, error, "upgrade finished");
        let state = if error.is_none() { tried } else { state.clone() };
        let upgrade = Some(UpgradeResult { id: order.id, error: error.map(shorten) });
        self.current = None;
        Some(State { upgrade, ..state })
    }

    pub fn delete_unused_programs(&self, state: &State) -> anyhow::Result<()> {
        let own = self.layout.agent_program().read_link()?;
        if self.current.is_some() || own != self.layout.program(&state.program) {
            return Ok(());
        }
        for entry in fs::read_dir(self.layout.programs())? {
            let entry = entry?;
            if entry.file_name() != *state.program && entry.file_name() != *state.controller_program
            {
                remove(&entry.path())?;
            }
        }
        Ok(())
    }
}

async fn fetch(layout: &Layout, cluster: &Cluster, hash: &str) -> anyhow::Result<()> {
    if layout.program(hash).exists() {
        return Ok(());
    }
    let (client, mut bytes) = (&cluster.machines, Vec::new());
    while bytes.len() as u64 <= ProgramChunk::MAX_PROGRAM_SIZE {
        let (program, offset) = (hash.to_owned(), bytes.len() as u64);
        let request = ProgramChunk { program, offset, data: Default::default() };
        match client.on_any(|at| client.get_program(at, &request)).await?.data {
            data if data.is_empty() => break,
            data => bytes.extend_from_slice(&data),
        }
    }
    let is_intact = blake3::hash(&bytes).to_hex().as_str() == hash;
    ensure!(is_intact, "the downloaded program is damaged; repeat the upgrade");
    // On this thread, because a child that is forked meanwhile would keep the file open for writing, and so prevent its execution.
    layout.add_program(&bytes).map(drop)
}

async fn check(layout: &Layout, hash: &str) -> anyhow::Result<()> {
    let mut command = Command::from(launch::command(layout.program(hash)));
    command.args(["machine", "check", "--dir"]).arg(&layout.root);
    let printed = timeout(TIMEOUT, output(&mut command)).await.context("it hangs")??;
    ensure!(printed.trim() == CHECK_PASSED, "it is not DRIGS");
    Ok(())
}

/// Cuts an error to the length that a report allows.
pub fn shorten(text: String) -> String {
    text.chars().take(MachineReport::MAX_TEXT).collect()
}
