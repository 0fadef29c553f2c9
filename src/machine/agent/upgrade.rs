//! Tries a new program, and ends its [probation](crate::programs). A trial exists only in memory, so after a failure or a crash the
//! stored state brings the old program back.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::{
    process::Command,
    time::{Instant, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::daemons::Daemons;
use crate::{
    cluster::Cluster, launch, layout::Layout, process::output, programs, records::State,
    service::Service,
};
use drigs_client::api::machines::{MachineReport, ProgramChunk, UpgradeOrder, UpgradeResult};

pub struct Upgrade {
    layout: Layout,
    current: Option<(UpgradeOrder, Phase)>,
}

enum Phase {
    Fetching(AbortOnDropHandle<anyhow::Result<()>>),
    /// `judged` is the only daemon that must work, if the other had a fault before and keeps its program.
    Trying {
        since: Instant,
        judged: Option<Service>,
    },
}

/// The output of `drigs machine check`.
pub const CHECK_PASSED: &str = "this program can manage the machine";
/// Time within which the new program must pass its check, and then its daemons must work.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which the daemons must run without a crash before their program is committed.
const PROBATION: Duration = Duration::from_secs(60);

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
        let task = drigs_client::spawn(async move {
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
        is_controller_ready: bool,
    ) -> Option<State> {
        let tried = self.tried_state(state);
        let (order, phase) = self.current.as_mut()?;
        let error = match phase {
            Phase::Fetching(task) if task.is_finished() => {
                let Err(error) = task.await.map_err(anyhow::Error::from).flatten() else {
                    let had_fault = fault.is_some() || daemons.crashing().next().is_some();
                    let judged =
                        (order.controller_only && had_fault).then_some(Service::Controller);
                    *phase = Phase::Trying { since: Instant::now(), judged };
                    return None;
                };
                Some(format!("{error:#}; nothing was restarted"))
            }
            Phase::Trying { judged, .. }
                if judged.map_or(fault.is_none(), |_| is_controller_ready)
                    && daemons.are_stable(*judged) =>
            {
                None
            }
            Phase::Trying { since, judged }
                if daemons.failure(*judged).is_some() || since.elapsed() > TIMEOUT =>
            {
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
        programs::delete_unused(&self.layout, state)
    }

    /// Returns the state with the committed program, if the one on probation is that of a service that keeps crashing.
    pub async fn roll_back(&self, state: &State, crashes: &[(Service, String)]) -> Option<State> {
        let program = programs::committed(&self.layout).filter(|_| self.is_on_probation(state))?;
        let is_new = |service| service == Service::Controller || state.program != program;
        let (_, crash) = crashes.iter().find(|(service, _)| is_new(*service))?;
        // The level can have risen without this machine, and a controller that sometimes runs is better than none.
        programs::check_level(&self.layout, &program, state).await.ok()?;
        let error = format!("rolled back, because with the new program {crash}");
        info!(program, error, "upgrade finished");
        let id = state.upgrade.as_ref().map_or(0, |it| it.id);
        let upgrade = Some(UpgradeResult { id, error: Some(shorten(error)) });
        Some(State { controller_program: program.clone(), program, upgrade, ..state.clone() })
    }

    /// Returns the state to store before the current program is committed, once that has passed its probation.
    pub async fn pass(&self, state: &State, daemons: &Daemons) -> Option<State> {
        let is_whole = state.program == state.controller_program;
        if !(self.is_on_probation(state) && is_whole && daemons.have_run_for(PROBATION, None)) {
            return None;
        }
        let Some(old) = programs::committed(&self.layout) else { return Some(state.clone()) };
        let level = programs::level(&self.layout, &old).await.ok();
        Some(State { previous_program: level.map(|it| (old, it)), ..state.clone() })
    }

    fn is_on_probation(&self, state: &State) -> bool {
        let is_agent = self.layout.agent_program().read_link();
        let is_agent = is_agent.is_ok_and(|it| it == self.layout.program(&state.program));
        self.current.is_none() && is_agent && programs::is_on_probation(&self.layout, state)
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

#[cfg(test)]
mod tests;
