//! A machine that starts may have missed a rebuild. Until it knows, its worker does not start, and its controller accepts no writes.

use tokio::time::Instant;
use tracing::{info, warn};

use crate::{
    jobs::running_jobs,
    layout::{Layout, Readers, remove, write},
    lineage, programs,
    records::{Settings, State},
};
use drigs_client::api::machines::{ASK_TIMEOUT, MachineOrders};
use drigs_worker::{agent::connection::identity::Identity, system::clock::boot_id};

/// Holds the deadline while the machine asks.
#[derive(Default)]
pub struct Asking(Option<Instant>);

impl Asking {
    pub fn begin(layout: &Layout, settings: &Settings, state: &State) -> Asking {
        let has_others = state.names.keys().any(|it| *it != settings.name);
        let has_just_rebuilt = lineage::known(layout).next.is_some();
        let is_same_boot = Identity::read(&layout.worker())
            .is_ok_and(|it| it.boot_id == boot_id().unwrap_or_default());
        // Running jobs need their worker, and an upgrade restarts the agent without a pause.
        let goes_on =
            is_same_boot && (running_jobs(layout) > 0 || programs::is_on_probation(layout, state));
        if !has_others || has_just_rebuilt || goes_on {
            return Asking(None);
        }
        info!("asking the other machines whether the lab was rebuilt");
        // The agent must also run if its disk is full.
        if let Err(error) = write(&layout.asking(), "", Readers::Owner) {
            warn!("{error:#}");
        }
        Asking(Some(Instant::now() + ASK_TIMEOUT))
    }

    pub fn is_open(&self) -> bool {
        self.0.is_some()
    }

    /// Takes the answer of the machine's own lineage, if no other has won over it.
    pub fn update(
        &mut self,
        layout: &Layout,
        orders: Option<&MachineOrders>,
    ) -> anyhow::Result<()> {
        // The machines of a working cluster have already asked.
        let is_working = |it: &MachineOrders| it.contender.as_ref().is_some_and(|it| it.is_working);
        if orders.is_some_and(|it| it.is_leader && (!it.misses_candidates || is_working(it))) {
            self.0 = None;
        } else if self.0.take_if(|end| *end <= Instant::now()).is_some() {
            warn!("going on without an answer from every machine");
        }
        if self.is_open() { Ok(()) } else { remove(&layout.asking()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::Contender;

    #[tokio::test(start_paused = true)]
    async fn a_machine_waits_for_a_leader_that_knows_but_not_for_ever() {
        let dir = tempfile::tempdir().unwrap();
        let (layout, settings) = (Layout::at(dir.path().to_owned()), Settings::default());
        std::fs::create_dir(layout.controller_config()).unwrap();
        assert!(!Asking::begin(&layout, &settings, &State::default()).is_open());
        let state = State { names: [("b".into(), "b:7070".into())].into(), ..State::default() };
        for (is_leader, misses_candidates, is_working, waits) in [
            (true, false, false, false),
            (true, true, true, false),
            (true, true, false, true),
            (false, false, false, true),
        ] {
            let contender = Some(Contender { is_working, ..Contender::default() });
            let orders = MachineOrders {
                is_leader,
                misses_candidates,
                contender,
                ..MachineOrders::default()
            };
            let mut asking = Asking::begin(&layout, &settings, &state);
            asking.update(&layout, Some(&orders)).unwrap();
            assert_eq!([asking.is_open(), layout.asking().exists()], [waits; 2], "{orders:?}");
            tokio::time::advance(ASK_TIMEOUT).await;
            asking.update(&layout, None).unwrap();
            assert!(!asking.is_open() && !layout.asking().exists());
        }
    }
}
