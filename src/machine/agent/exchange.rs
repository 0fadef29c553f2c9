//! Sends the machine's report to the controllers, and finds the leader of its own lineage and of any that wins over it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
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
use drigs_core::model::{Collect as _, Contender, Lineage, Timestamp, contest::Reason};

#[derive(Default)]
pub struct Exchange {
    /// The search for other lineages that runs in the background.
    scan: Option<AbortOnDropHandle<Replies>>,
    next_scan: Option<Instant>,
    /// When the machine's lineage last said that it is [working](Contender::is_working).
    working: Option<(String, Instant)>,
    /// The number of consecutive failed reports by member's address.
    failures: BTreeMap<String, u32>,
    /// The lineages that have answered in the last round, and the machine's own.
    pub contenders: Vec<Contender>,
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
    /// regularly by a machine that runs a controller. `known` is what the machine knows about its own lineage.
    pub async fn run(
        &mut self,
        client: &mut MachineClient,
        report: &MachineReport,
        (state, seeds): (&State, &[String]),
        known: Contender,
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
        self.judge(replies, report, known)
    }

    /// Returns the members that the machine cannot call.
    pub fn unreachable(&self, state: &State) -> Vec<u64> {
        let fails = |at: &String| self.failures.get(at).is_some_and(|it| *it >= MAX_FAILURES);
        state.ids.iter().filter(|(_, at)| fails(at)).map(|(id, _)| *id).collect()
    }

    fn judge(&mut self, replies: Replies, report: &MachineReport, known: Contender) -> Outcome {
        let id = known.lineage.cluster_id.clone();
        let of_own = || answers(&replies).filter(|it| it.cluster_id == id);
        if of_own().any(|it| it.contender.as_ref().map_or(it.is_leader, |it| it.is_working)) {
            self.working = Some((id.clone(), Instant::now()));
        }
        let best = of_own().max_by_key(|it| (it.is_leader, it.view.is_some()));
        let described = of_own().filter_map(|it| Some((it.is_leader, it.contender.as_ref()?)));
        let fullest = described.clone().max_by_key(|(leads, it)| (*leads, it.own_writes()));
        let mut own = Contender {
            yields_to: described.clone().find_map(|(_, it)| it.yields_to.clone()),
            is_working: self
                .working
                .as_ref()
                .is_some_and(|(of, at)| *of == id && at.elapsed() < WORKING_FOR),
            ..fullest.map_or(known, |(_, it)| it.clone())
        };
        // Only the leader and the machine's own controller know what that controller has.
        let knows = |(at, reply): &(String, Result<MachineOrders, _>)| {
            reply.as_ref().is_ok_and(|it| {
                it.cluster_id == id
                    && (it.is_leader || report.address.as_ref() == Some(at))
                    && describe(it).work.is_some()
            })
        };
        own.work.take_if(|_| report.controller.is_some() && !replies.iter().any(knows));
        self.contenders =
            answers(&replies).filter(|it| it.cluster_id != id).map(describe).collect();
        self.contenders.push(own.clone());
        let rivals = replies.iter().filter_map(|(at, reply)| Some((at, reply.as_ref().ok()?)));
        let mut rivals = rivals.filter(|(_, it)| it.is_leader && it.cluster_id != id);
        let winner = rivals.clone().find(|(_, it)| wins(it, &own, report).is_some());
        let orders = best.cloned().ok_or_else(|| match rivals.next().filter(|_| winner.is_none()) {
            Some((at, it)) => anyhow!(
                "its cluster {id} does not answer, and cluster {0} at {at} does not replace it; if the first is gone for good, run `drigs cluster choose {0}`, which sets its data aside",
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

/// Returns why the machine must leave `own` for the lineage of the leader that gave this answer.
pub fn wins(rival: &MachineOrders, own: &Contender, report: &MachineReport) -> Option<Reason> {
    let mut other = rival.is_leader.then(|| describe(rival))?;
    let reason = other.wins_over(own);
    if reason.is_some() || report.controller.is_some() || own.has_leader || own.is_working {
        return reason;
    }
    // A machine without a controller has no data that needs a confirmation.
    other.lineage.is_unconfirmed = false;
    match (&own.work, &other.work) {
        (Some(_), Some(_)) => other.wins_over(own),
        (None, _) | (_, None) => other.outranks(own),
    }
}

/// Returns what a clock that reads `now` read at one fixed instant, so that readings of different age can be compared.
pub fn at_origin(now: Timestamp) -> Timestamp {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    Timestamp(now.0.saturating_sub(ORIGIN.elapsed().as_millis() as u64))
}

pub async fn ask_one(
    client: &MachineClient,
    at: String,
    report: &MachineReport,
) -> Result<MachineOrders, ApiError> {
    let mut orders = client.report(at, report).await?;
    orders.contender.iter_mut().for_each(|it| it.now = at_origin(it.now));
    Ok(orders)
}

async fn ask(client: MachineClient, report: MachineReport, addresses: Vec<String>) -> Replies {
    let (client, report) = (&client, &report);
    let ask = |at: String| async move { (at.clone(), ask_one(client, at, report).await) };
    join_all(addresses.into_iter().map(ask)).await
}

/// Older controllers leave out all or parts of their description.
fn describe(orders: &MachineOrders) -> Contender {
    let it = orders.contender.clone().unwrap_or_default();
    let lineage = Lineage { cluster_id: orders.cluster_id.clone(), ..it.lineage };
    Contender { lineage, has_leader: it.has_leader || orders.is_leader, ..it }
}

fn answers(replies: &Replies) -> impl Iterator<Item = &MachineOrders> + Clone {
    replies.iter().filter_map(|(_, reply)| reply.as_ref().ok())
}

fn named(replies: &Replies) -> BTreeSet<String> {
    answers(replies).flat_map(|it| it.members.values().chain(&it.candidates)).cloned().into_set()
}
