//! The leader's side of fast failover. It asks each voter which machine it runs on, and tells the voters to stop renewing the
//! [run leases](drigs_core::model::RunLease) of unreachable workers.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::raft::Raft;
use crate::{
    leadership::{reconcile, term::Term},
    workers::renewer::Renewer,
};
use drigs_client::api::ApiError;
use drigs_client::rpc::{dialer::Dialer, failover};
use drigs_core::model::{Collect as _, Recipient, RunLease, Timestamp, WorkerId};
use drigs_core::state::State;

pub struct Fencer {
    pub raft: Raft,
    pub dialer: Dialer,
    pub renewer: Renewer,
}

/// The leader's last request to one voter.
#[derive(Clone, Copy)]
struct Asked {
    at: Instant,
    is_answered: bool,
    /// Whether the leader's request that this voter stop renewing a worker's lease has failed. Used to log the failure only once.
    has_failed: bool,
}

const TICK: Duration = Duration::from_millis(500);
/// Interval at which the leader asks each voter for its machine's boot id, which changes when the voter moves or reboots. A
/// voter that did not answer is asked again at every tick.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

impl Fencer {
    /// Polls the voters and tells them which workers' leases to stop renewing, whenever this controller leads a cluster that uses
    /// fast failover. Runs until `stopping` is cancelled.
    pub async fn run(
        self,
        mut terms: watch::Receiver<Option<Arc<Term>>>,
        stopping: CancellationToken,
    ) {
        loop {
            let term = terms.borrow_and_update().clone();
            let poll = async {
                match term {
                    Some(term) => self.poll(&term).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = stopping.cancelled() => return,
                changed = terms.changed() => if changed.is_err() { return },
                () = poll => {}
            }
        }
    }

    /// Serves one term. Never returns.
    async fn poll(&self, term: &Term) {
        let mut asked = BTreeMap::new();
        loop {
            if self.raft.read(is_in_use) {
                self.round(term, &mut asked).await;
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn round(&self, term: &Term, asked: &mut BTreeMap<u64, Asked>) {
        let members = self.raft.status().members;
        let voters = members.iter().filter(|it| it.voter).map(|it| it.id).into_set();
        term.observe(|seen| seen.set_voters(&voters));
        let leases = term.leases();
        let pending = self.raft.read(|state| reconcile::pending_fences(state, &leases, term.now()));
        let requests = members.iter().filter_map(|member| {
            let workers = pending.get(&member.id).cloned().unwrap_or_default();
            let last = asked.get(&member.id).copied();
            let is_due = last.is_none_or(|it| !it.is_answered || it.at.elapsed() >= REFRESH_INTERVAL);
            (is_due || !workers.is_empty()).then_some(async move {
                let result = self.fence(term, member.id, &member.address, &workers).await;
                let is_answered = result.is_ok();
                if !is_answered {
                    term.observe(|seen| seen.record_failure(member.id, term.now()));
                }
                let error = result.err().filter(|_| !workers.is_empty());
                if let Some(error) = error.as_ref().filter(|_| last.is_none_or(|it| !it.has_failed)) {
                    warn!(controller = member.id, %error, "cannot requeue an unreachable worker's jobs yet, because another controller may still be renewing the worker's lease; waiting for that controller's confirmation or the jobs' lost_after timeout");
                }
                (member.id, Asked { at: Instant::now(), is_answered, has_failed: error.is_some() })
            })
        });
        let answered = join_all(requests).await;
        asked.extend(answered);
    }

    async fn fence(
        &self,
        term: &Term,
        controller: u64,
        address: &str,
        workers: &[(WorkerId, RunLease)],
    ) -> Result<(), ApiError> {
        let leases = workers.iter().map(|(_, lease)| *lease).collect();
        let to = Recipient { cluster_id: self.raft.cluster_id(), controller };
        let reply = match controller == self.raft.id() {
            true => self.renewer.fence_locally(leases).await?,
            false => failover::fence(&self.dialer, address, to, leases).await?,
        };
        let now = term.now();
        term.observe(|seen| {
            seen.record_machine(controller, reply.machine);
            for ((worker, lease), age) in workers.iter().zip(reply.ages) {
                info!(%worker, controller, "a controller confirmed that it stopped renewing an unreachable worker's lease");
                let renewed = Timestamp(now.0.saturating_sub(age.0));
                seen.record_fence(*worker, controller, lease.version, renewed);
            }
        });
        Ok(())
    }
}

/// Whether the cluster has workers and uses fast failover, or did so in the past. Past use counts because tasks that started then
/// still run under a lease that the controllers must renew.
fn is_in_use(state: &State) -> bool {
    let was_on = state.counters.renewal_version > 0;
    !state.workers.is_empty() && (was_on || state.settings().failover.is_some())
}
