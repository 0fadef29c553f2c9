//! Checks that this node of a job can connect to the others. Behind a firewall, its ranks would hold their GPUs until a long timeout.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use futures::future::join_all;
use tokio::{task::JoinSet, time::Instant};

use crate::{data::attempt_dir::outcome_now, system::reachability};
use drigs_client::firewall::Firewall;
use drigs_core::model::{
    Assignment, AttemptId, Backend, EndReason, Ending, TaskId, WorkerName, submit_context,
};

#[derive(Default)]
pub struct Peers {
    running: JoinSet<(AttemptId, Option<Blocked>)>,
    /// Whether the check of each attempt has ended.
    checked: BTreeMap<AttemptId, bool>,
    /// When a task first found a worker blocked.
    suspects: BTreeMap<(TaskId, WorkerName), Instant>,
}

pub struct Blocked {
    peer: WorkerName,
    cause: String,
    remedy: String,
}

pub enum Reaction {
    Warn(String),
    End(Box<Ending>),
}

const SUSPECT_FOR: Duration = Duration::from_secs(24 * 3600);

impl Peers {
    /// Whether the attempt may start. The first call begins its check.
    pub fn admit(&mut self, assignment: &Assignment) -> bool {
        let Assignment { attempt, node, node_list, .. } = assignment;
        let Some(own) = node_list.get(*node as usize).cloned() else { return true };
        let nodes = node_list
            .iter()
            .filter_map(|it| Some((it.name.clone(), it.address.parse::<IpAddr>().ok()?)));
        let (attempt, nodes) =
            (*attempt, Vec::from_iter(nodes.filter(|(_, at)| !at.is_loopback())));
        let peers =
            Vec::from_iter(nodes.iter().filter(|(_, at)| own.address.parse() != Ok(*at)).cloned());
        if peers.is_empty() {
            return true;
        }
        let check = async move {
            let answers = join_all(peers.iter().map(|(_, at)| reachability::obstacle(*at))).await;
            let blocked = peers.into_iter().zip(answers).find_map(|((peer, at), cause)| {
                let cause = format!("other nodes cannot connect to {peer} ({})", cause?);
                let commands = Firewall::allow_in_any(&Vec::from_iter(nodes.iter().map(|it| it.1).filter(|it| *it != at)));
                let remedy = format!("a firewall is the likely cause, and ranks use any port; on {peer}, run {commands}; until then, submit with `--exclude {peer}`");
                Some(Blocked { peer, cause, remedy })
            });
            (attempt, blocked)
        };
        let has_ended = self.checked.entry(attempt).or_insert_with(|| {
            self.running.spawn(check);
            false
        });
        *has_ended || !needs_all_ports(assignment)
    }

    /// Waits for the end of a check. Cancel-safe.
    pub async fn next(&mut self) -> Option<(AttemptId, Option<Blocked>)> {
        let (attempt, blocked) = self.running.join_next().await?.expect("a check does not panic");
        self.checked.entry(attempt).and_modify(|it| *it = true);
        Some((attempt, blocked))
    }

    /// A worker that has just died also gives no answer, so a task fails only when its next attempt confirms the result.
    pub fn react(
        &mut self,
        assignment: &Assignment,
        Blocked { peer, cause, remedy }: Blocked,
    ) -> Reaction {
        if !needs_all_ports(assignment) {
            return Reaction::Warn(format!("{cause}: {remedy}"));
        }
        Reaction::End(Box::new(
            match self.suspects.insert((assignment.attempt.task, peer), Instant::now()) {
                None => outcome_now(EndReason::Rendezvous, &cause),
                Some(_) => Ending {
                    is_final: true,
                    ..outcome_now(EndReason::StartFailed, &format!("{cause}: {remedy}"))
                },
            },
        ))
    }

    /// Forgets the suspicions of a task whose check has passed.
    pub fn clear(&mut self, task: TaskId) {
        self.suspects.retain(|(of, _), _| *of != task);
    }

    pub fn prune(&mut self, is_assigned: impl Fn(AttemptId) -> bool) {
        self.checked.retain(|attempt, _| is_assigned(*attempt));
        self.suspects.retain(|_, at| at.elapsed() < SUSPECT_FOR);
    }
}

/// A job that chooses its own address or port, or starts its own processes, may need only ports that are open.
fn needs_all_ports(Assignment { spec, .. }: &Assignment) -> bool {
    let has_own = spec
        .distribution
        .as_ref()
        .is_some_and(|it| it.master_addr.is_some() || it.master_port.is_some());
    spec.backend == Backend::Distributed
        && spec.batch().steps.is_none()
        && !has_own
        && submit_context::master_port(spec).is_none()
}
