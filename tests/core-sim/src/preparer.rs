//! The leader's side of jobs with data: preparations and handovers.

use std::{cell::Cell, collections::BTreeMap};

use drigs_controller::leadership::reconcile;
use drigs_core::model::{Job, WorkerId};
use drigs_core::scheduler::handover::{self, Datasets, Handover};
use drigs_core::scheduler::preparation::{self, Preparations};
use drigs_core::scheduler::{Planner, Scenario};
use drigs_core::state::{Command, State};

use super::messages::Down;
use super::planted::Plant;
use super::world::World;

/// The scheduling rounds after which a forecast stops.
const MAX_ROUNDS: u32 = 4;

#[derive(Default)]
pub struct Preparer {
    pub preparations: Preparations,
    /// Each worker's session, and the datasets that it last reported.
    pub datasets: BTreeMap<WorkerId, (usize, Datasets)>,
    handover: Option<Handover>,
}

impl Preparer {
    /// Adds the placements of the current handover, if `commands` end its attempt.
    pub fn add_successors(&mut self, commands: &mut Vec<Command>) {
        let is_ended = |handover: &mut Handover| {
            commands.iter().any(
                |it| matches!(it, Command::EndPart { attempt, .. } if *attempt == handover.attempt),
            )
        };
        let placements = self.handover.take_if(is_ended).into_iter().flat_map(|it| it.placements);
        commands.extend(placements.map(Command::PlaceTask));
    }
}

impl World {
    pub fn forecast(&mut self) {
        let Some(leader) = self.log.leader.filter(|it| self.may_act(*it)) else { return };
        let counts_nothing = self.has(Plant::HandoversAreNotCounted);
        let it = &mut self.controllers[leader];
        let planted = counts_nothing.then(|| as_first_attempts(&it.state));
        let (now, state) = (it.time(self.now), planted.as_ref().unwrap_or(&it.state));
        let lead = it.lead.as_mut().expect("it may act");
        let (view, preparer) = (reconcile::view(state, &lead.leases, now), &mut lead.preparer);
        let scenario = || Scenario::new(&Planner::default(), state, &view);

        let is_useful = state
            .pending()
            .filter_map(|id| state.jobs.get(&id))
            .any(|it| preparation::is_useful(&it.spec));
        let rounds = Cell::new(0);
        let next = is_useful
            .then(|| scenario().next_tasks(&|| rounds.replace(rounds.get() + 1) > MAX_ROUNDS));
        let (next, mut serial) = (next.unwrap_or_default(), self.rng.next_u64() as u32);
        preparer.preparations =
            preparation::update(state, &preparer.preparations, &next, now, &mut serial);

        let found = preparer.datasets.iter().find_map(|(worker, (session, datasets))| {
            datasets
                .slow
                .first()
                .and_then(|_| handover::stalled(state, *worker, datasets).pop())?;
            Some((*session, handover::find(scenario(), *worker, datasets)?))
        });
        preparer.handover = found.clone().map(|it| it.1);
        if let Some((session, handover)) = found {
            self.send_down(session, Down::HandOver(handover.attempt));
        }
    }
}

/// Returns a copy of `state` in which the current attempts of plain jobs look like their first.
fn as_first_attempts(state: &State) -> State {
    let mut copy = state.clone();
    copy.jobs.load(Vec::from_iter(state.jobs.iter().map(|(id, job)| {
        let attempts = state.tasks_of(*id).next().map_or(0, |(_, task)| task.attempts);
        (*id, Job { attempt_base: attempts.saturating_sub(1), ..job.clone() }.into())
    })));
    copy
}
