//! The scheduler's entry point, and the caches that it keeps between rounds.

use std::collections::BTreeSet;

use crate::{
    model::{JobId, PlacementRule, Policy, Queue, QueueOrder},
    scheduler::{
        Plan, View,
        fleet::{Changed, Fleet},
        hosts::Classes,
        ledger::Ledger,
        line::Lines,
        outlook::Outlook,
        reason::Reasons,
        round::{Found, Round},
        rule::Chooser,
    },
    state::{Bookmark, State, Touched},
};

/// Runs scheduling rounds. Caches waiting jobs and free capacity and updates them from the state's change log, so the cost of a
/// round depends on what changed, not on the cluster's size. A new planner makes the same decisions.
#[derive(Debug, Default)]
pub struct Planner {
    read: Option<Bookmark>,
    pub(super) policy: Policy,
    pub(super) lines: Lines,
    pub(super) fleet: Fleet,
    pub(super) classes: Classes,
    /// Allocated resources per queue and user. Present only with fair sharing, quotas or guarantees.
    pub(super) ledger: Option<Ledger>,
    /// Run-time estimates. Present only with the `srsf` and `las` orders.
    pub(super) outlook: Option<Outlook>,
    pub(super) chooser: Chooser,
    /// Jobs for which attempts were preempted. They are scheduled first until they are placed, so that no other job takes the
    /// freed capacity. This set is not replicated: a new leader uses the normal order.
    pub(super) promised: BTreeSet<JobId>,
}

/// Placement budget of the dry run that computes waiting reasons. Jobs beyond it are far back in the queue.
const MOST_EXPLAINED: usize = 10_000;

impl Planner {
    /// Runs one scheduling round, which makes at most `budget` placements.
    pub fn plan(&mut self, state: &State, view: &View, budget: usize) -> Plan {
        self.round(state, view, budget).0
    }

    /// Computes the waiting reason of every job with a dry run.
    pub fn reasons<'a>(&'a mut self, state: &'a State, view: &'a View) -> Reasons<'a> {
        let (plan, found) = self.round(state, view, MOST_EXPLAINED);
        Reasons { state, view, lines: &self.lines, reserved: plan.reserved, found }
    }

    fn round(&mut self, state: &State, view: &View, budget: usize) -> (Plan, Found) {
        self.follow(state, view);
        let limited = |queue: &Queue| queue.max_gpus.is_some() || queue.guaranteed_gpus > 0;
        let limited = state.queues.values().any(limited) || !state.rules().users.is_empty();
        match limited || self.policy.order == QueueOrder::Drf {
            true => {
                let ledger = self.ledger.get_or_insert_default();
                ledger.look(state, &self.fleet, &mut self.lines);
            }
            false => self.ledger = None,
        }
        self.draw_forecast(state);
        let mut round = Round::new(self, state, view, budget);
        round.stalled();
        round.run();
        round.end()
    }

    /// Rebuilds the fragmentation forecast if it is stale, which invalidates all placement scores.
    fn draw_forecast(&mut self, state: &State) {
        let forecast = &mut self.chooser.forecast;
        let is_old = forecast.as_ref().is_none_or(|forecast| forecast.is_old(state));
        if self.policy.placement == PlacementRule::Fragmentation && is_old {
            *forecast = Some(self.fleet.forecast(state));
            self.classes.score_anew();
        }
    }

    /// Updates the caches with the state changes since the last round.
    fn follow(&mut self, state: &State, view: &View) {
        let touched = self.read.as_ref().and_then(|read| state.touched_since(read));
        let is_old = self.outlook.as_ref().is_some_and(|outlook| outlook.is_old(state));
        let known = self.policy == state.policy() && !is_old && !self.classes.are_too_many();
        let touched: Option<Vec<Touched>> = touched.filter(|_| known).map(Iterator::collect);
        self.read = Some(state.bookmark());
        let Some(mut touched) = touched else { return self.begin(state, view) };
        touched.sort_unstable();
        touched.dedup();
        self.fleet.look(state, view);
        let mut in_doubt = Vec::new();
        for touched in touched {
            match touched {
                Touched::Worker(id) => {
                    self.fleet.read(state, view, id, Changed::Kind);
                    in_doubt = self.lines.in_doubt();
                }
                Touched::Room(id) => self.fleet.read(state, view, id, Changed::Room),
                Touched::Job(id) => {
                    self.lines.read(state, &mut self.classes, self.outlook.as_ref(), id, view.now)
                }
            }
        }
        for id in in_doubt.into_iter().chain(self.lines.due(view.now)) {
            self.lines.read(state, &mut self.classes, self.outlook.as_ref(), id, view.now);
        }
    }

    fn begin(&mut self, state: &State, view: &View) {
        *self = Planner {
            read: self.read.take(),
            promised: std::mem::take(&mut self.promised),
            policy: state.policy(),
            chooser: Chooser { placement: state.policy().placement, forecast: None },
            ..Planner::default()
        };
        let by_service = matches!(self.policy.order, QueueOrder::Srsf | QueueOrder::Las);
        self.outlook = by_service.then(|| Outlook::of(state));
        self.fleet.see(view);
        for id in state.workers.keys() {
            self.fleet.read(state, view, *id, Changed::Kind);
        }
        for id in state.pending() {
            self.lines.read(state, &mut self.classes, self.outlook.as_ref(), id, view.now);
        }
    }
}
