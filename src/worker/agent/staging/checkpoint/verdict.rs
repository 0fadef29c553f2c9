//! Decides whether the files of a gang's nodes are one whole save. No I/O.
//!
//! A node that has not begun its part of a save looks idle. So the nodes that wrote a [`Series`] before must all have written it equally
//! often, and a node that took part in the last save must take part in this one.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::changes::{CLOCK_SLACK, Micros, SECOND};
use drigs_core::model::Collect as _;

/// A save has ended once no node has written to it for this long.
pub const QUIET: Micros = 2 * SECOND;
/// How long a running node may be late for a save.
pub const MAX_WAIT: Micros = 60 * SECOND;
/// Maximum number of series of one node. Only the newest are compared.
pub const MAX_SERIES: usize = 64;

/// A hash of the name of a [`Series`].
pub type SeriesId = u64;

/// What one node has saved in this attempt. Times are those of its own clock. This and the next types are a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub at: Micros,
    /// What to add to the times to get the cluster's time.
    pub offset: i64,
    /// Whether the node contributes its current files. If not, those in the last snapshot stand for them.
    pub has_files: bool,
    /// Whether the node's files differ from those in the last snapshot.
    pub has_changed: bool,
    /// Whether the node's command has exited with 0 by itself, so that nothing is missing.
    pub has_succeeded: bool,
    pub series: BTreeMap<SeriesId, Series>,
}

/// The files and directories of a node whose names differ only in their digits, such as `step-10` and `step-20`. Those of other nodes,
/// such as `shard1.pt` beside `shard0.pt`, have the same [`SeriesId`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Series {
    pub class: Class,
    /// Whether it has a name like `tmp`. A node that renames it at once may never be seen with it.
    pub is_temporary: bool,
    /// How often the node has written it, or 0 if that is unknown.
    pub writes: u32,
    /// Whether it changed while the worker was not running, so that `writes` may be too low.
    pub is_undercounted: bool,
    pub written_at: Micros,
    /// The time between the last two writes.
    pub period: Option<Micros>,
    /// Whether a file is open, truncated or otherwise left out of the node's contribution.
    pub is_unfinished: bool,
    /// The numbers in the names of its newest finished entries.
    pub steps: BTreeSet<u64>,
    /// A hash of the files' names, sizes and times. It is the same on nodes that share the directory.
    pub digest: u64,
}

/// Only the series of the first class that any node has count as saves. Logs never do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Class {
    #[default]
    Checkpoint,
    Artifact,
    /// Small text files without a number.
    Settings,
    Log,
}

/// What the nodes had saved at the last whole snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    nodes: Vec<Saved>,
    /// Whether the nodes saved on separate disks.
    pub is_split: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Saved {
    /// The node's latest [`Series::written_at`].
    written_at: Micros,
    /// The series that it wrote in the last save.
    last: BTreeSet<SeriesId>,
    /// The series that it is expected to write whenever another node does.
    series: BTreeMap<SeriesId, Count>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Count {
    stored: u32,
    /// The writes until the nodes were last known to be in step. Later ones are compared.
    base: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Whole,
    /// The files are whole without the entries of these series whose step is above the given one.
    WholeUpTo(BTreeMap<SeriesId, u64>),
    /// These nodes have not finished the save. `is_overdue` says that they have had [`MAX_WAIT`] for it.
    Partial {
        nodes: BTreeSet<usize>,
        is_overdue: bool,
    },
    /// The others have gone on without these nodes, so those probably had nothing to save.
    Doubtful(BTreeSet<usize>),
}

/// One node, with what it has written since the last whole snapshot.
struct Node<'a> {
    status: &'a Status,
    saved: Saved,
    changed: BTreeMap<SeriesId, &'a Series>,
}

/// Why a node's files do not belong to the newest save, from the weakest to the strongest objection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lag {
    Skipped,
    Overdue,
    Late,
}

impl History {
    /// Returns the history for a new attempt on `count` nodes. Additional nodes are expected to do as the last one did.
    pub fn for_new_attempt(&self, count: usize) -> History {
        let reset = |it: &Saved| {
            let series = it.series.keys().map(|id| (*id, Count::default())).into_map();
            Saved { written_at: 0, last: it.last.clone(), series }
        };
        let added = std::iter::repeat(self.nodes.last().filter(|_| self.nodes.len() > 1))
            .map_while(|it| it);
        History { nodes: self.nodes.iter().chain(added).take(count).map(reset).collect(), ..*self }
    }

    /// Judges the files that the nodes have at the cluster's time `at`. Without a time, no node writes any more.
    pub fn judge(&self, statuses: &[Status], at: Option<Micros>) -> Verdict {
        let nodes = self.compare(statuses);
        let shared = shared_series(&nodes);
        let (mut lags, mut limits) = (BTreeMap::new(), Some(BTreeMap::new()));
        let mut note = |index: usize, lag: Lag| {
            let worst = lags.entry(index).or_insert(lag);
            *worst = lag.max(*worst);
        };
        for (id, writers) in &shared {
            let writers = Vec::from_iter(writers.iter().map(|it| (*it, &nodes[*it])));
            let (found, limit) = compare_writers(*id, &writers, at);
            found.iter().for_each(|(index, lag)| note(*index, *lag));
            match (limit, &mut limits) {
                (Some(limit), Some(limits)) => _ = limits.insert(*id, limit),
                _ => limits = None,
            }
        }
        let savers = Vec::from_iter(nodes.iter().filter(|it| !it.changed.is_empty()));
        for (index, node) in nodes.iter().enumerate() {
            let is_compared = shared.values().any(|it| it.contains(&index));
            let is_saving = savers.len() > 1
                && shared.is_empty()
                && node.changed.values().any(|it| node.is_saving(it, at));
            let lag = match is_saving || (!node.changed.is_empty() && !node.status.has_files) {
                true => Some(Lag::Late),
                false if is_compared || !node.changed.is_empty() => None,
                false => node.absence(&savers, class_of(statuses)),
            };
            lag.into_iter().for_each(|lag| note(index, lag));
            limits
                .take_if(|_| lag.is_some() || node.changed.values().any(|it| it.steps.is_empty()));
        }
        let (nodes, limits) = (lags.keys().copied().into_set(), limits.filter(|it| !it.is_empty()));
        match (lags.values().max(), limits) {
            (None, _) => Verdict::Whole,
            (Some(Lag::Skipped), _) => Verdict::Doubtful(nodes),
            (Some(_), Some(limits)) => Verdict::WholeUpTo(limits),
            (Some(lag), None) => Verdict::Partial { nodes, is_overdue: *lag == Lag::Overdue },
        }
    }

    /// Whether any node has saved since the last whole snapshot.
    pub fn has_new_save(&self, statuses: &[Status]) -> bool {
        self.compare(statuses).iter().any(|it| !it.changed.is_empty())
    }

    /// Whether a node cannot tell how often it has written its shard, although only that shows which save the shard is from.
    pub fn has_lost_count(&self, status: &Status) -> bool {
        let is_shared = |id| self.nodes.iter().filter(|it| it.series.contains_key(id)).count() > 1;
        let mut all = status.series.iter().filter(|it| self.is_split && is_shared(it.0));
        all.any(|(_, it)| it.is_undercounted && it.steps.len() < 2)
    }

    /// Returns the history after the files of `statuses` were stored with this `verdict`.
    pub fn after(&self, statuses: &[Status], verdict: &Verdict) -> History {
        let nodes = self.compare(statuses);
        let skipped = match verdict {
            Verdict::Partial { .. } => return self.clone(),
            _ if !self.has_new_save(statuses) => return self.clone(),
            Verdict::Doubtful(nodes) => nodes.clone(),
            Verdict::Whole | Verdict::WholeUpTo(_) => BTreeSet::new(),
        };
        let is_finished = !matches!(verdict, Verdict::WholeUpTo(_));
        let shared = shared_series(&nodes);
        let is_in_step = |id: &SeriesId| {
            let writers = shared.get(id).into_iter().flatten().map(|it| &nodes[*it]);
            writers.map(|it| it.lead(*id)).into_set().len() <= 1
        };
        let is_addition =
            nodes.iter().all(|it| it.changed.is_empty() || it.saved.series.is_empty());
        let next = |(index, node): (usize, &Node<'_>)| {
            let mut saved = node.saved.clone();
            if skipped.contains(&index) {
                saved.series.retain(|id, _| !shared.contains_key(id));
            }
            for (id, series) in &node.changed {
                let count = saved.series.entry(*id).or_default();
                if is_finished {
                    count.stored = series.writes;
                    count.base =
                        if is_in_step(id) { count.base.min(series.writes) } else { series.writes };
                    saved.written_at = saved.written_at.max(series.written_at);
                }
            }
            let is_compared = shared.values().any(|it| it.contains(&index));
            if !node.changed.is_empty() || skipped.contains(&index) || !(is_addition || is_compared)
            {
                saved.last = node.changed.keys().copied().into_set();
            }
            if saved.series.len() > 2 * MAX_SERIES {
                saved.series.retain(|id, _| node.status.series.contains_key(id));
            }
            saved
        };
        let differs = |id: &SeriesId, digest: u64| {
            let present = statuses.iter().filter(|it| it.has_files);
            present.into_iter().any(|it| it.series.get(id).is_none_or(|it| it.digest != digest))
        };
        let is_split =
            nodes.iter().flat_map(|it| &it.changed).any(|(id, it)| differs(id, it.digest));
        History { nodes: nodes.iter().enumerate().map(next).collect(), is_split }
    }

    fn compare<'a>(&self, statuses: &'a [Status]) -> Vec<Node<'a>> {
        let class = class_of(statuses);
        let node = |(index, status): (usize, &'a Status)| {
            let saved = self.nodes.get(index).cloned().unwrap_or_default();
            let all = status.series.iter().map(|(id, it)| (*id, it));
            let changed =
                all.filter(|(_, it)| it.class == class && it.written_at > saved.written_at);
            Node { status, changed: changed.into_map(), saved }
        };
        statuses.iter().enumerate().map(node).collect()
    }
}

impl Node<'_> {
    fn time(&self, at: Micros) -> Micros {
        at.saturating_add_signed(self.status.offset)
    }

    fn is_saving(&self, series: &Series, at: Option<Micros>) -> bool {
        series.is_unfinished || at.is_some_and(|at| self.time(series.written_at) + QUIET > at)
    }

    /// Returns how often the node has written a series since the nodes were last in step.
    fn lead(&self, id: SeriesId) -> u32 {
        let count = self.saved.series.get(&id).copied().unwrap_or_default();
        self.changed.get(&id).map_or(count.stored, |it| it.writes).saturating_sub(count.base)
    }

    /// Judges a node that has written nothing while `savers` have, and shares no series with them.
    fn absence(&self, savers: &[&Node<'_>], class: Class) -> Option<Lag> {
        let all = || savers.iter().flat_map(|node| node.changed.iter().map(move |it| (*node, it)));
        let saved_at = all().map(|(node, (_, it))| node.time(it.written_at)).max()?;
        let counts = |id: &SeriesId| self.status.series.get(id).is_none_or(|it| it.class == class);
        // A node's first write may be its late part of the last save.
        let is_addition =
            self.saved.written_at > 0 && savers.iter().all(|it| it.saved.series.is_empty());
        let is_expected = self.saved.last.iter().any(counts) && !is_addition;
        let is_unknown = !self.status.has_files
            && self.time(self.status.at) < saved_at + QUIET
            && all().any(|(node, (id, _))| !node.saved.series.contains_key(id));
        // A saver has written twice since the last snapshot.
        let has_gone_on = all().any(|(node, (_, it))| {
            let previous = it.period.map(|period| it.written_at.saturating_sub(period));
            previous.is_some_and(|at| at > node.saved.written_at + CLOCK_SLACK)
        });
        let has_waited = self.time(self.status.at) >= saved_at + MAX_WAIT;
        match self.status.has_files && (has_gone_on || has_waited) {
            _ if self.status.has_succeeded || !(is_expected || is_unknown) => None,
            true => Some(Lag::Skipped),
            false => Some(Lag::Late),
        }
    }
}

fn class_of(statuses: &[Status]) -> Class {
    let all = statuses.iter().flat_map(|it| it.series.values());
    all.map(|it| it.class).fold(Class::Settings, Ord::min)
}

/// Returns the changed series that several nodes write, with those nodes.
fn shared_series(nodes: &[Node<'_>]) -> BTreeMap<SeriesId, Vec<usize>> {
    let writers = |id: SeriesId| {
        let writes =
            |it: &Node<'_>| it.changed.contains_key(&id) || it.saved.series.contains_key(&id);
        (id, Vec::from_iter((0..nodes.len()).filter(|it| writes(&nodes[*it]))))
    };
    let changed = nodes.iter().flat_map(|it| &it.changed).filter(|it| !it.1.is_temporary);
    let changed = changed.map(|it| *it.0).into_set();
    changed.into_iter().map(writers).filter(|it| it.1.len() > 1).into_map()
}

/// Returns the `writers` of a series that lag, and the newest step that all have finished.
fn compare_writers(
    id: SeriesId,
    writers: &[(usize, &Node<'_>)],
    at: Option<Micros>,
) -> (Vec<(usize, Lag)>, Option<u64>) {
    let changed = || writers.iter().filter_map(|(_, node)| Some((*node, *node.changed.get(&id)?)));
    let newest = changed().max_by_key(|(node, it)| node.time(it.written_at));
    let Some((saved_at, newest)) = newest.map(|(node, it)| (node.time(it.written_at), it)) else {
        return (Vec::new(), None);
    };
    let lead = changed().map(|(node, _)| node.lead(id)).max().unwrap_or(0);
    let none = BTreeSet::new();
    let running =
        writers.iter().filter(|(_, it)| !it.status.has_succeeded || it.changed.contains_key(&id));
    let steps = Vec::from_iter(running.map(|(_, node)| {
        node.status.series.get(&id).filter(|_| node.status.has_files).map_or(&none, |it| &it.steps)
    }));
    // A single number may be that of a rank or a run.
    let all = steps.iter().copied().flatten().copied().into_set();
    let common =
        all.iter().rev().find(|step| all.len() > 1 && steps.iter().all(|it| it.contains(step)));
    let lag = |node: &Node<'_>| {
        let own = node.changed.get(&id);
        let is_level = match (common, own) {
            (Some(_), _) => {
                node.status.series.get(&id).is_some_and(|it| it.steps.last() == all.last())
            }
            (None, Some(own)) => {
                let is_recent = node.time(own.written_at) + QUIET > saved_at;
                node.lead(id) >= lead
                    || own.digest == newest.digest
                    || (own.is_undercounted && is_recent)
            }
            (None, None) => lead > 0 && node.lead(id) >= lead,
        };
        let idle_since = node.status.series.get(&id).map_or(0, |it| it.written_at);
        let may_catch_up = common.is_some() && node.status.at < idle_since + MAX_WAIT;
        match own {
            Some(own) if node.is_saving(own, at) => Some(Lag::Late),
            _ if is_level || node.status.has_succeeded => None,
            _ if !node.status.has_files => Some(Lag::Late),
            _ if lead >= node.lead(id) + 2 && !may_catch_up => Some(Lag::Skipped),
            _ if node.time(node.status.at) < saved_at + MAX_WAIT => Some(Lag::Late),
            Some(_) if common.is_none() => Some(Lag::Skipped),
            Some(_) | None => Some(Lag::Overdue),
        }
    };
    (
        writers.iter().filter_map(|(index, node)| Some((*index, lag(node)?))).collect(),
        common.copied(),
    )
}

#[cfg(test)]
mod tests;
