//! Wakes only the worker sessions that a change of the cluster state concerns. If every session watched the state itself, each log
//! entry would cost time in proportion to the number of workers.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::sync::watch;

use drigs_core::model::WorkerId;
use drigs_core::state::{Bookmark, State, Touched};

/// The subscriptions of the worker sessions of one leadership term.
#[derive(Debug)]
pub struct Wakeups(Mutex<Subscriptions>);

#[derive(Debug)]
struct Subscriptions {
    workers: BTreeMap<WorkerId, watch::Sender<()>>,
    /// The point in the state's change feed up to which the sessions were woken.
    bookmark: Bookmark,
    /// The number of access tokens at that point. The change feed does not cover tokens.
    tokens: usize,
}

impl Wakeups {
    pub fn new(state: &State) -> Wakeups {
        let (bookmark, tokens) = (state.bookmark(), state.tokens.len());
        Wakeups(Mutex::new(Subscriptions { workers: BTreeMap::new(), bookmark, tokens }))
    }

    /// Returns a channel that is notified when the record or the assignments of `worker` may have changed, or when the number of
    /// tokens has changed, as it does when the worker's token is revoked.
    pub fn subscribe(&self, worker: WorkerId) -> watch::Receiver<()> {
        self.0.lock().workers.entry(worker).or_insert_with(|| watch::Sender::new(())).subscribe()
    }

    /// Wakes the sessions that the changes since the last call concern.
    pub fn wake(&self, state: &State) {
        let mut all = self.0.lock();
        let touched = state.touched_since(&all.bookmark);
        let concerned: BTreeSet<WorkerId> = match touched {
            Some(touched) if all.tokens == state.tokens.len() => {
                touched.filter_map(worker).collect()
            }
            Some(_) | None => all.workers.keys().copied().collect(),
        };
        (all.bookmark, all.tokens) = (state.bookmark(), state.tokens.len());
        for id in concerned {
            if all.workers.get(&id).is_some_and(|sessions| sessions.send(()).is_err()) {
                all.workers.remove(&id);
            }
        }
    }
}

fn worker(touched: Touched) -> Option<WorkerId> {
    match touched {
        Touched::Worker(id) | Touched::Room(id) => Some(id),
        Touched::Job(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::state::testing::World;

    #[test]
    fn only_the_sessions_that_a_change_concerns_are_woken() {
        let mut world = World::default();
        world.run("worker a");
        world.run("worker b");
        let wakeups = Wakeups::new(&world.state);
        let mut sessions = [1, 2].map(|id| wakeups.subscribe(WorkerId(id)));
        let mut woken = |state: &State| {
            wakeups.wake(state);
            sessions.each_mut().map(|it| it.borrow_and_update().has_changed())
        };
        for (line, expected) in [
            ("job one", [false, false]),
            ("place 1.0 on b", [false, true]),
            ("silence a", [true, false]),
            ("end 1.0.1 exit 1", [false, true]),
        ] {
            let output = world.run(line);
            assert_eq!(woken(&world.state), expected, "{output}");
        }
        assert_eq!(woken(&world.state.clone()), [true, true], "a copy has another change feed");
    }
}
