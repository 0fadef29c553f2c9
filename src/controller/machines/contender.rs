//! What a controller knows about its own lineage, and about the others that call it.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use crate::{host::Host, raft::Raft};
use drigs_client::api::machines::{FreshIds, MachineReport};
use drigs_core::model::{Contender, Lineage, Problem, ProblemKind, lineage::rebuilds_before};
use drigs_core::state::Counters;

#[derive(Debug, Default)]
pub struct Lineages {
    /// The start and the end of the latest period with a leader.
    led: Option<(Instant, Instant)>,
    /// The candidates of other lineages by address: their latest report, and its time.
    rivals: BTreeMap<String, (MachineReport, Instant)>,
}

/// See [`Contender::is_working`].
const WORKING_AFTER: Duration = Duration::from_secs(30);
/// The longest time without a leader, or without a rival's report, that changes nothing.
const MAX_GAP: Duration = Duration::from_secs(15);

impl Lineages {
    pub fn saw_leader(&mut self) {
        let now = Instant::now();
        self.led = Some((self.led_since().unwrap_or(now), now));
    }

    pub fn saw_rival(&mut self, report: &MachineReport) {
        self.rivals.retain(|_, (_, at)| at.elapsed() < MAX_GAP);
        self.rivals.extend(report.address.clone().map(|at| (at, (report.clone(), Instant::now()))));
    }

    pub fn own(&self, raft: &Raft, host: &Host) -> Contender {
        let cluster_id = raft.cluster_id();
        let recorded = raft.read(|state| state.counters.lab.lineage.clone());
        let lineage =
            recorded.filter(|it| it.cluster_id == cluster_id).unwrap_or_else(|| Lineage {
                rebuilds: rebuilds_before(raft.status().term),
                ..host.lineage.of(&cluster_id)
            });
        let is_working = self.led_since().is_some_and(|it| it.elapsed() >= WORKING_AFTER);
        Contender { lineage, is_working }
    }

    pub fn rivals(&self) -> impl Iterator<Item = &MachineReport> {
        self.rivals.values().filter(|(_, at)| at.elapsed() < MAX_GAP).map(|(report, _)| report)
    }

    pub fn problems(&self) -> impl Iterator<Item = Problem> {
        self.rivals().map(|MachineReport { name, cluster_id, .. }| {
            let cause = format!("it belongs to a second cluster of this lab, {cluster_id}");
            let remedy = "let the machines of both reach each other; one cluster then gives way";
            Problem::new(ProblemKind::Lineage, cause, remedy).on(name)
        })
    }

    fn led_since(&self) -> Option<Instant> {
        self.led.filter(|(_, last)| last.elapsed() < MAX_GAP).map(|(first, _)| first)
    }
}

/// Returns `None` if the cluster was never rebuilt.
pub fn fresh_ids(counters: &Counters) -> Option<FreshIds> {
    let job = u64::from(counters.skipped_jobs.last()?) + 1;
    Some(FreshIds { job, attempt: counters.doubtful_attempts.saturating_add(1) })
}
