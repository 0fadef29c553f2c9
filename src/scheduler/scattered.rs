//! Preemption for a `--nodes any` job that fits on no single worker.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{AttemptId, GpuSet, Job, Request},
    scheduler::{
        capacity::{Capacity, Resources},
        fleet::Slot,
        gang::{scale_request, spread_gpus},
        order::Utility,
        round::Round,
        subqueue::{Position, Subqueue},
    },
};

/// Each worker's free capacity, and its GPUs that match the job.
type Capacities = BTreeMap<Slot, (Capacity, GpuSet)>;

impl Round<'_> {
    /// Returns the job's request on each worker once stopping attempts have ended. With `may_preempt`, also selects victims.
    pub(super) fn fit_spread(
        &mut self,
        subqueue: &Subqueue,
        position: Position,
        job: &Job,
        may_preempt: bool,
    ) -> Option<Vec<(Slot, Request)>> {
        let request = self.classes.class(subqueue.class).request.clone();
        let mut capacities = self.future_capacities(subqueue);
        let mut found = self.spread(&request, &capacities);
        let mut stopped = Vec::new();
        if found.is_none() && may_preempt {
            let victims = self.cheapest(subqueue, position, job, &capacities);
            let max_gpus = victims.iter().map(|(_, _, gpus)| gpus).sum::<usize>()
                + free(&request, &capacities);
            let mut victims =
                victims.into_iter().filter(|_| max_gpus >= request.gpus.count as usize);
            while found.is_none() {
                let (_, victim, _) = victims.next()?;
                self.adjust(&mut capacities, victim, Capacity::release);
                stopped.push(victim);
                if free(&request, &capacities) >= request.gpus.count as usize {
                    found = self.spread(&request, &capacities);
                }
            }
        }
        // Drop the victims that turned out to be unnecessary.
        let mut needed = BTreeSet::new();
        for victim in stopped.into_iter().rev() {
            let mut without = capacities.clone();
            self.adjust(&mut without, victim, Capacity::allocate);
            match self.spread(&request, &without) {
                Some(other) => (capacities, found) = (without, Some(other)),
                None => drop(needed.insert(victim)),
            }
        }
        self.preempt(needed);
        let part = |(slot, resources): (Slot, Resources)| {
            (slot, scale_request(&request, resources.gpus.len()))
        };
        Some(found?.into_iter().map(part).collect())
    }

    fn future_capacities(&self, subqueue: &Subqueue) -> Capacities {
        let (hosts, window) = (self.classes.hosts(subqueue.class), self.window(subqueue));
        let open = self
            .fleet
            .schedulable()
            .filter(|(_, capacity)| window.may_start(capacity.id, self.view.now));
        let eligible =
            |(slot, _)| Some((slot, (self.future_capacity(slot), hosts.eligible(slot)?)));
        open.filter_map(eligible).collect()
    }

    fn spread(&self, request: &Request, capacities: &Capacities) -> Option<Vec<(Slot, Resources)>> {
        let capacities = capacities
            .iter()
            .map(|(slot, (capacity, eligible))| (*slot, capacity.clone(), *eligible));
        spread_gpus(self.state, request, capacities)
    }

    /// Returns the possible victims on these workers with their cost and GPU count, cheapest first.
    fn cheapest(
        &self,
        subqueue: &Subqueue,
        position: Position,
        job: &Job,
        capacities: &Capacities,
    ) -> Vec<(Utility, AttemptId, usize)> {
        let mut costs: BTreeMap<AttemptId, (Utility, usize)> = BTreeMap::new();
        for held in capacities.keys().flat_map(|slot| self.fleet.allocations(self.state, *slot)) {
            let Some(cost) = self
                .victim_cost(subqueue, position, job, held)
                .filter(|_| !held.resources.gpus.is_empty())
            else {
                continue;
            };
            let (sum, gpus) = costs.entry(held.attempt).or_default();
            (*sum, *gpus) = (*sum + cost, *gpus + held.resources.gpus.len());
        }
        let mut victims: Vec<_> =
            costs.into_iter().map(|(id, (cost, gpus))| (cost, id, gpus)).collect();
        victims.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        victims
    }

    /// Applies `change` (release or allocate) to `capacities` for every allocation of `victim`.
    fn adjust(
        &self,
        capacities: &mut Capacities,
        victim: AttemptId,
        change: fn(&mut Capacity, &Resources),
    ) {
        for (slot, (capacity, _)) in capacities {
            let held = self.fleet.allocations(self.state, *slot).iter();
            held.filter(|it| it.attempt == victim).for_each(|it| change(capacity, &it.resources));
        }
    }
}

fn free(request: &Request, capacities: &Capacities) -> usize {
    capacities.values().map(|(capacity, eligible)| capacity.usable(request, *eligible).len()).sum()
}
