//! Sends the machine's report to the controllers, and finds the leader of its own lineage and of any that wins over it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::anyhow;
use futures::future::join_all;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::records::State;
use drigs_client::api::{
    ApiError,
    machines::{MachineOrders, MachineReport},
};
use drigs_client::rpc::machines::MachineClient;
use drigs_core::model::{Collect as _, Contender, Lineage};

#[derive(Default)]
pub struct Exchange {
    /// The search for other lineages that runs in the background.
    scan: Option<AbortOnDropHandle<Replies>>,
    next_scan: Option<Instant>,
    /// When the machine's lineage last said that it is [working](Contender::is_working).
    working: Option<(String, Instant)>,
    /// The number of consecutive failed reports by member's address.
    failures: BTreeMap<String, u32>,
}

pub struct Outcome {
    /// The best answer of the machine's own lineage.
    pub orders: anyhow::Result<MachineOrders>,
    /// The address of the leader of a lineage that wins.
    pub winner: Option<String>,
    pub own: Contender,
    /// The addresses that the answers have named.
    pub candidates: BTreeSet<String>,
}

type Replies = Vec<(String, Result<MachineOrders, ApiError>)>;

const SCAN_INTERVAL: Duration = Duration::from_secs(4);
/// Time for which a lineage counts as working after it last said so, because a few reports can get lost.
const WORKING_FOR: Duration = Duration::from_secs(15);
const MAX_FAILURES: u32 = 2;

impl Exchange {
    /// Reports to all members, so that a new leader knows the machines. The other known addresses are tried if no member leads, and
    /// regularly by a machine that runs a controller. `lineage` is what the machine knows about its own.
    pub async fn run(
        &mut self,
        client: &mut MachineClient,
        report: &MachineReport,
        (state, seeds): (&State, &[String]),
        lineage: Lineage,
    ) -> Outcome {
        let mut replies = ask(client.clone(), report.clone(), state.members.clone()).await;
        let count = |(at, reply): &(String, Result<_, _>)| {
            (at.clone(), if reply.is_ok() { 0 } else { self.failures.get(at).unwrap_or(&0) + 1 })
        };
        self.failures = replies.iter().map(count).into_map();
        let mut others: BTreeSet<String> = named(&replies);
        others.extend(state.candidates.iter().chain(seeds).cloned());
        others.retain(|it| !state.members.contains(it));
        let is_own = |it: &MachineOrders| it.cluster_id == report.cluster_id;
        let scanned = self.scan.take_if(|task| task.is_finished());
        if !answers(&replies).any(|it| it.is_leader && is_own(it)) {
            replies.extend(ask(client.clone(), report.clone(), Vec::from_iter(others)).await);
        } else if let Some(task) = scanned {
            let found = task.await.into_iter().flatten();
            replies.extend(found.filter(|(_, reply)| reply.as_ref().is_ok_and(|it| !is_own(it))));
        } else if report.controller.is_some()
            && self.scan.is_none()
            && self.next_scan.is_none_or(|at| at <= Instant::now())
        {
            // A firewall may let only the established connections pass.
            *client = MachineClient::new(client.dialer.clone());
            let task =
                drigs_client::spawn(ask(client.clone(), report.clone(), Vec::from_iter(others)));
            self.scan = Some(AbortOnDropHandle::new(task));
            self.next_scan = Some(Instant::now() + SCAN_INTERVAL);
        }
        self.judge(replies, lineage)
    }

    /// Returns the members that the machine cannot call.
    pub fn unreachable(&self, state: &State) -> Vec<u64> {
        let fails = |at: &String| self.failures.get(at).is_some_and(|it| *it >= MAX_FAILURES);
        state.ids.iter().filter(|(_, at)| fails(at)).map(|(id, _)| *id).collect()
    }

    fn judge(&mut self, replies: Replies, lineage: Lineage) -> Outcome {
        let id = lineage.cluster_id.clone();
        let of_own = || answers(&replies).filter(|it| it.cluster_id == id);
        if of_own().any(|it| it.contender.as_ref().map_or(it.is_leader, |it| it.is_working)) {
            self.working = Some((id.clone(), Instant::now()));
        }
        let best = of_own().max_by_key(|it| (it.is_leader, it.view.is_some()));
        let own = Contender {
            lineage: best.and_then(|it| it.contender.clone()).map_or(lineage, |it| it.lineage),
            is_working: self
                .working
                .as_ref()
                .is_some_and(|(of, at)| *of == id && at.elapsed() < WORKING_FOR),
        };
        let rivals = replies.iter().filter_map(|(at, reply)| Some((at, reply.as_ref().ok()?)));
        let mut rivals = rivals.filter(|(_, it)| it.is_leader && it.cluster_id != id);
        let winner = rivals.clone().find(|(_, it)| wins(it, &own));
        let orders = best.cloned().ok_or_else(|| match rivals.next().filter(|_| winner.is_none()) {
            Some((at, it)) => anyhow!(
                "its cluster {id} does not answer, and cluster {} at {at} does not replace it; if the first is gone for good, run `drigs leave --force`, and join again",
                it.cluster_id
            ),
            None => {
                let errors = replies.iter().filter_map(|(_, reply)| reply.as_ref().err());
                let causes = errors.map(|it| it.message.as_str()).into_set();
                anyhow!("cannot report to the cluster: {}", Vec::from_iter(causes).join("; "))
            }
        });
        let winner = winner.map(|(at, _)| at.clone());
        Outcome { orders, winner, own, candidates: named(&replies) }
    }
}

/// Whether the leader that gave this answer belongs to a lineage that wins over `own`. A controller of 0.4.0 answers only the lineages
/// that it replaces.
pub fn wins(rival: &MachineOrders, own: &Contender) -> bool {
    rival.is_leader && rival.contender.as_ref().map_or(!own.is_working, |it| it.wins_over(own))
}

async fn ask(client: MachineClient, report: MachineReport, addresses: Vec<String>) -> Replies {
    let (client, report) = (&client, &report);
    let ask = |at: String| async move { (at.clone(), client.report(at, report).await) };
    join_all(addresses.into_iter().map(ask)).await
}

fn answers(replies: &Replies) -> impl Iterator<Item = &MachineOrders> + Clone {
    replies.iter().filter_map(|(_, reply)| reply.as_ref().ok())
}

fn named(replies: &Replies) -> BTreeSet<String> {
    answers(replies).flat_map(|it| it.members.values().chain(&it.candidates)).cloned().into_set()
}
