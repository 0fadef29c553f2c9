//! Preemption for a `--nodes any` job that fits on no single worker.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{AttemptId, GpuSet, Job, Request},
    scheduler::{
        fleet::Slot,
        gang::{anywhere, part},
        line::{Line, Place},
        order::Worth,
        room::{Piece, Room},
        round::Round,
    },
};

/// Each worker's free capacity, and its GPUs that match the job.
type Rooms = BTreeMap<Slot, (Room, GpuSet)>;

impl Round<'_> {
    /// Returns the job's request on each worker once stopping attempts have ended. With `may_preempt`, also selects victims.
    pub(super) fn finds_scattered_room(
        &mut self,
        line: &Line,
        place: Place,
        job: &Job,
        may_stop: bool,
    ) -> Option<Vec<(Slot, Request)>> {
        let request = self.classes.class(line.class).request.clone();
        let mut rooms = self.rooms_to_come(line);
        let mut found = self.gathered(&request, &rooms);
        let mut stopped = Vec::new();
        if found.is_none() && may_stop {
            let victims = self.cheapest(line, place, job, &rooms);
            let could_do =
                victims.iter().map(|(_, _, gpus)| gpus).sum::<usize>() + free(&request, &rooms);
            let mut victims =
                victims.into_iter().filter(|_| could_do >= request.gpus.count as usize);
            while found.is_none() {
                let (_, victim, _) = victims.next()?;
                self.shift(&mut rooms, victim, Room::give_back);
                stopped.push(victim);
                if free(&request, &rooms) >= request.gpus.count as usize {
                    found = self.gathered(&request, &rooms);
                }
            }
        }
        // Drop the victims that turned out to be unnecessary.
        let mut needed = BTreeSet::new();
        for victim in stopped.into_iter().rev() {
            let mut without = rooms.clone();
            self.shift(&mut without, victim, Room::take);
            match self.gathered(&request, &without) {
                Some(other) => (rooms, found) = (without, Some(other)),
                None => drop(needed.insert(victim)),
            }
        }
        self.tell_to_stop(needed);
        let part = |(slot, piece): (Slot, Piece)| (slot, part(&request, piece.gpus.len()));
        Some(found?.into_iter().map(part).collect())
    }

    fn rooms_to_come(&self, line: &Line) -> Rooms {
        let (hosts, stay) = (self.classes.hosts(line.class), self.stay(line));
        let open = self.fleet.open().filter(|(_, room)| stay.may_begin(room.id, self.view.now));
        let suiting =
            |(slot, _)| Some((slot, (self.room_after_leaving(slot), hosts.suiting(slot)?)));
        open.filter_map(suiting).collect()
    }

    fn gathered(&self, request: &Request, rooms: &Rooms) -> Option<Vec<(Slot, Piece)>> {
        let rooms = rooms.iter().map(|(slot, (room, suiting))| (*slot, room.clone(), *suiting));
        anywhere(self.state, request, rooms)
    }

    /// Returns the possible victims on these workers with their cost and GPU count, cheapest first.
    fn cheapest(
        &self,
        line: &Line,
        place: Place,
        job: &Job,
        rooms: &Rooms,
    ) -> Vec<(Worth, AttemptId, usize)> {
        let mut prices: BTreeMap<AttemptId, (Worth, usize)> = BTreeMap::new();
        for held in rooms.keys().flat_map(|slot| self.fleet.holdings(self.state, *slot)) {
            let Some(price) =
                self.price(line, place, job, held).filter(|_| !held.piece.gpus.is_empty())
            else {
                continue;
            };
            let (sum, gpus) = prices.entry(held.attempt).or_default();
            (*sum, *gpus) = (*sum + price, *gpus + held.piece.gpus.len());
        }
        let mut victims: Vec<_> =
            prices.into_iter().map(|(id, (price, gpus))| (price, id, gpus)).collect();
        victims.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        victims
    }

    /// Applies `change` (release or allocate) to `capacities` for every allocation of `victim`.
    fn shift(&self, rooms: &mut Rooms, victim: AttemptId, change: fn(&mut Room, &Piece)) {
        for (slot, (room, _)) in rooms {
            let held = self.fleet.holdings(self.state, *slot).iter();
            held.filter(|it| it.attempt == victim).for_each(|it| change(room, &it.piece));
        }
    }
}

fn free(request: &Request, rooms: &Rooms) -> usize {
    rooms.values().map(|(room, suiting)| room.usable(request, *suiting).len()).sum()
}
