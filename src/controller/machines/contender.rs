//! What a controller knows about its own lineage and the others, and an admin's choice between them.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use crate::{host::Host, raft::Raft};
use drigs_client::api::{
    ApiError, ErrorKind,
    json::rfc3339,
    machines::{ChoiceEffects, ClusterChoice, FreshIds, MachineReport},
};
use drigs_core::level::REBUILDS_LEVEL;
use drigs_core::model::contest::{ALL, Counts, Work, excess};
use drigs_core::model::{
    Collect as _, Contender, Lineage, Problem, ProblemKind, Timestamp, counted,
    lineage::rebuilds_before,
};
use drigs_core::state::{Command, Counters, State};

#[derive(Debug, Default)]
pub struct Lineages {
    /// The start and the end of the latest period with a leader.
    led: Option<(Instant, Instant)>,
    /// The latest report of each machine of another lineage.
    rivals: Recent<MachineReport>,
    /// The other lineages by cluster id.
    others: Recent<Contender>,
    /// The chosen cluster by the id of the one that gives way to it.
    choices: Recent<String>,
}

type Recent<T> = BTreeMap<String, (T, Instant)>;

/// See [`Contender::is_working`].
const WORKING_AFTER: Duration = Duration::from_secs(30);
/// The longest time without a leader, or without a rival's report, that changes nothing.
const MAX_GAP: Duration = Duration::from_secs(15);
/// Time for which a choice also covers the loser's further writes.
const CHOICE_HOLDS: Duration = Duration::from_secs(60);

impl Lineages {
    pub fn saw_leader(&mut self) {
        let now = Instant::now();
        self.led = Some((self.led_since().unwrap_or(now), now));
    }

    /// Notes what a report says about lineages other than `own`. Only a candidate is trusted to describe them.
    pub fn saw(&mut self, report: &MachineReport, own: &str) {
        let now = Instant::now();
        self.rivals.retain(|_, (it, at)| at.elapsed() < MAX_GAP && it.machine != report.machine);
        self.others.retain(|_, (_, at)| at.elapsed() < MAX_GAP);
        let Some(health) = &report.health else { return };
        if report.cluster_id != own {
            self.rivals.insert(report.machine.to_string(), (report.clone(), now));
        }
        let is_other = |it: &&Contender| report.address.is_some() && it.lineage.cluster_id != own;
        for other in health.contenders.iter().filter(is_other) {
            let id = &other.lineage.cluster_id;
            if other.yields_to.as_deref() == Some(own) {
                self.choices.insert(id.clone(), (own.to_owned(), now));
            }
            let rank = |it: &Contender| (it.own_writes(), it.has_leader);
            if self.others.get(id).is_none_or(|(known, _)| rank(known) <= rank(other)) {
                self.others.insert(id.clone(), (other.clone(), now));
            }
        }
    }

    pub fn own(&self, raft: &Raft, host: &Host) -> Contender {
        let (cluster_id, status) = (raft.cluster_id(), raft.status());
        let (recorded, mut replaces, work) = raft.read(|state| {
            let lab = &state.counters.lab;
            (lab.lineage.clone(), lab.replaces.clone(), applied_work(state, &cluster_id))
        });
        let lineage = recorded.filter(|it| it.cluster_id == cluster_id).unwrap_or_else(|| {
            Lineage { rebuilds: rebuilds_before(status.term), ..host.lineage.of(&cluster_id) }
        });
        replaces.extend(self.losers(&cluster_id).map(|id| (id.clone(), ALL)));
        let chosen = recent(&self.choices, CHOICE_HOLDS).find(|(id, _)| **id == cluster_id);
        let has_leader = self.led_since().is_some();
        let is_copy = status.members.len() == 2
            && status.members.iter().any(|it| it.id == status.id && !it.voter);
        Contender {
            lineage,
            is_working: self.led_since().is_some_and(|it| it.elapsed() >= WORKING_AFTER),
            has_leader,
            is_lone_copy: is_copy && !has_leader,
            work,
            now: Timestamp::default(),
            replaces,
            yields_to: chosen.map(|(_, winner)| winner.clone()),
        }
    }

    /// Returns until when `own` counts as having lost an admin's choice.
    pub fn yields_until(&self, own: &str) -> Option<Instant> {
        let winners = self.others.values().filter(|(it, _)| it.replaces.get(own) == Some(&ALL));
        let chosen_here = self.choices.get(own).map(|(_, at)| *at + CHOICE_HOLDS);
        winners.map(|(_, at)| *at + MAX_GAP).chain(chosen_here).max()
    }

    pub fn rivals(&self) -> impl Iterator<Item = &MachineReport> {
        recent(&self.rivals, MAX_GAP).map(|(_, report)| report)
    }

    /// Returns the writes that a recent choice of `own` gives up.
    pub fn given_up(&self, own: &str) -> Counts {
        let count = |id: &String| Some((id.clone(), self.others.get(id)?.0.own_writes()?));
        self.losers(own).filter_map(count).into_map()
    }

    pub fn choose(
        &mut self,
        choice: &ClusterChoice,
        own: Contender,
    ) -> Result<ChoiceEffects, ApiError> {
        let (id, mut all) = (&choice.cluster_id, self.all_others());
        all.insert(own.lineage.cluster_id.clone(), own);
        let Some(winner) = all.remove(id).filter(|_| !all.is_empty()) else {
            let message = format!(
                "{id} is not one of two clusters that reach each other; `drigs status` lists them, if there are two"
            );
            return Err(ApiError::new(ErrorKind::NotFound, message));
        };
        if !winner.has_leader {
            let message = format!(
                "cluster {id} has no leader; start its voters, or run `sudo drigs init --recover` on one of its machines"
            );
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        for loser in choice.losers.iter().filter(|it| all.contains_key(*it)) {
            self.choices.remove(id);
            self.choices.insert(loser.clone(), (id.clone(), Instant::now()));
        }
        Ok(ChoiceEffects {
            losses: all.iter().map(|(id, it)| (id.clone(), loss(it, &winner))).into_map(),
        })
    }

    pub fn problems(&self, own: &Contender) -> Vec<Problem> {
        let (own_id, mut problems) = (&own.lineage.cluster_id, Vec::new());
        for (id, other) in self.all_others() {
            let cause = format!(
                "a second cluster of this lab, {id}, has {}; this one has {}",
                loss(&other, own),
                loss(own, &other)
            );
            let remedy = format!(
                "if this lasts, keep this one with `drigs cluster choose {own_id}`, or the other with `drigs cluster choose {id}`; the writes of the one that you do not keep are set aside, and its jobs stop"
            );
            let problem = Problem::new(ProblemKind::Lineage, cause, remedy);
            let mut machines = self.rivals().filter(|it| it.cluster_id == id).peekable();
            problems.extend(machines.peek().is_none().then(|| problem.clone()));
            problems.extend(machines.map(|it| problem.clone().on(&it.name)));
        }
        problems
    }

    fn all_others(&self) -> BTreeMap<String, Contender> {
        let mut all =
            self.rivals().map(|it| (it.cluster_id.clone(), Contender::default())).into_map();
        all.extend(recent(&self.others, MAX_GAP).map(|(id, it)| (id.clone(), it.clone())));
        all
    }

    fn losers(&self, winner: &str) -> impl Iterator<Item = &String> {
        recent(&self.choices, CHOICE_HOLDS).filter(move |(_, it)| *it == winner).map(|(id, _)| id)
    }

    fn led_since(&self) -> Option<Instant> {
        self.led.filter(|(_, last)| last.elapsed() < MAX_GAP).map(|(first, _)| first)
    }
}

/// Returns the work in the state and in the rest of the log, which may have been acknowledged although it is not applied here.
pub async fn stored_work(raft: &Raft, cluster_id: &str) -> Option<Work> {
    let (lab, applied) =
        raft.read_at(|state| applied_work(state, cluster_id).map(|_| state.counters.lab.clone()));
    let (mut lab, set_back) = (lab?, raft.read(|state| state.counters.time_shifts.set_back));
    for batch in raft.batches_after(applied.index).await? {
        if batch
            .commands
            .iter()
            .any(|it| matches!(it, Command::BeginGeneration { .. } | Command::SetTimeBack { .. }))
        {
            return None;
        }
        for write in batch.commands.iter().flat_map(Command::user_writes) {
            let is_request = !raft.read(|state| state.is_automatic(write));
            lab.count_write(is_request.then(|| batch.at.before(set_back)));
        }
    }
    Some(lab.work(cluster_id))
}

/// Implements [`Check`](drigs_client::rpc::known_cluster::Check). `has_ended` says whether a cluster has given way.
pub fn check_client(
    known: Lineage,
    own: Lineage,
    has_ended: impl FnOnce(&String) -> bool,
) -> Result<Lineage, ApiError> {
    let (id, own_id) = (&known.cluster_id, &own.cluster_id);
    let is_needless = id.is_empty() && own.rebuilds == 0;
    if is_needless || own_id.is_empty() || id == own_id {
        return Ok(known);
    }
    if own.is_newer_than(&known) || has_ended(id) {
        return Ok(own);
    }
    let message = format!(
        "it belongs to cluster {own_id}, but you have used the newer cluster {id} of this lab; start that cluster's machines, or ask an admin. To go back, without the work that only it has, delete ca-*.cluster beside your login's config.yaml"
    );
    Err(ApiError::new(ErrorKind::Unavailable, message))
}

/// Returns `None` if the cluster was never rebuilt.
pub fn fresh_ids(counters: &Counters) -> Option<FreshIds> {
    let job = u64::from(counters.skipped_jobs.last()?) + 1;
    Some(FreshIds { job, attempt: counters.doubtful_attempts.saturating_add(1) })
}

/// Returns `None` for a stored state that is too old to have counted its writes.
fn applied_work(state: &State, cluster_id: &str) -> Option<Work> {
    (state.counters.feature_level >= REBUILDS_LEVEL).then(|| state.counters.lab.work(cluster_id))
}

/// Describes the writes that `of` has and `other` lacks.
fn loss(of: &Contender, other: &Contender) -> String {
    let (Some(own), Some(theirs)) = (&of.work, &other.work) else {
        return String::from("an unknown number of writes that the other lacks");
    };
    let count = excess(&own.writes, &theirs.writes);
    let last = (excess(&own.requested(), &theirs.writes) > 0 && own.is_dated)
        .then(|| format!(" (the last request at {})", rfc3339(own.written_at.0)));
    format!("{} that the other lacks{}", counted(count, "write"), last.unwrap_or_default())
}

fn recent<T>(all: &Recent<T>, limit: Duration) -> impl Iterator<Item = (&String, &T)> {
    all.iter().filter(move |(_, (_, at))| at.elapsed() < limit).map(|(id, (it, _))| (id, it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_older_cluster_that_has_not_won_refuses_a_client() {
        let lineage = |id: &str| Lineage {
            cluster_id: id.into(),
            rebuilds: id.parse().unwrap_or(0),
            ..Lineage::default()
        };
        for (known, own, has_ended, expected) in [
            ("", "0", false, Some("")),
            ("", "1", false, Some("1")),
            ("1", "1", false, Some("1")),
            ("1", "2", false, Some("2")),
            ("1", "", false, Some("1")),
            ("1", "0", false, None),
            ("1", "0", true, Some("0")),
        ] {
            let checked = check_client(lineage(known), lineage(own), |_| has_ended);
            assert_eq!(checked.ok(), expected.map(lineage), "{known} at {own}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_loser_of_a_confirmed_choice_yields() {
        let cluster = |id: &str| Contender {
            lineage: Lineage { cluster_id: id.into(), ..Lineage::default() },
            has_leader: true,
            ..Contender::default()
        };
        let mut lineages = Lineages::default();
        lineages.others.insert("other".into(), (cluster("other"), Instant::now()));
        for (winner, loser, yields) in
            [("other", None, false), ("other", Some("own"), true), ("own", Some("other"), false)]
        {
            let choice = ClusterChoice {
                cluster_id: winner.into(),
                losers: Vec::from_iter(loser.map(String::from)),
            };
            lineages.choose(&choice, cluster("own")).unwrap();
            assert_eq!(lineages.yields_until("own").is_some(), yields);
        }
    }
}
