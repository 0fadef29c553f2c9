//! Decides which of a job's processes gets the stop signal, and when. Does no I/O.
//!
//! A *handler* is a process that handles the signal. A *program* is a handler that is not just a fork of its parent.

use std::iter::successors;

/// The processes that existed when the stop began. They are identified by their index.
pub struct Plan {
    pub nodes: Vec<Node>,
    children: Vec<Vec<usize>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Node {
    pub parent: Option<usize>,
    pub role: Role,
    pub state: State,
    /// Whether an ancestor has sent it any signal.
    pub is_asked: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It has no handler.
    #[default]
    Plain,
    Program,
    ForkedHandler,
    /// It has no handler, and has started programs from its own executable. Those may be set to die with it, so it outlives them.
    Spawner,
    /// It has no handler, and may read the output of any program, because its files cannot be inspected. So it outlives the programs.
    Hidden,
    /// It ends with the process that it serves, as `tee` does, and needs no signal.
    Exempt,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    #[default]
    Kept,
    Due,
    Signalled,
    Exited,
}

impl Plan {
    pub fn new(nodes: Vec<Node>) -> Plan {
        let mut children = vec![Vec::new(); nodes.len()];
        for (index, node) in nodes.iter().enumerate() {
            node.parent.into_iter().for_each(|it| children[it].push(index));
        }
        Plan { nodes, children }
    }

    /// Records that the files of a process without a handler cannot be inspected. One above a program is a wrapper, and no reader.
    pub fn hide(&mut self, index: usize) {
        if self.nodes[index].role == Role::Plain && self.programs(index).is_empty() {
            self.nodes[index].role = Role::Hidden;
        }
    }

    /// Returns the processes to signal now, parents first, and records them as signalled.
    pub fn take_due(&mut self) -> Vec<usize> {
        let roots = (0..self.nodes.len()).filter(|it| self.nodes[*it].parent.is_none());
        let (mut open, mut due) = (Vec::from_iter(roots.map(|it| (it, true))), Vec::new());
        while let Some((index, is_reached)) = open.pop() {
            if is_reached {
                self.raise(index, State::Due);
            }
            let Node { role, state, .. } = self.nodes[index];
            if state == State::Due && role != Role::Exempt && !self.is_deferred(index) {
                self.raise(index, State::Signalled);
                due.push(index);
            }
            let passes = state == State::Exited || (state > State::Kept && !self.handles(index));
            open.extend(self.children[index].iter().map(|it| (*it, passes)));
        }
        due
    }

    /// Records that `sender` is sending the stop signal to `targets`, and returns whether it may. If it would reach a program twice,
    /// or a process that a program needs, [`Plan::take_due`] delivers it instead.
    pub fn forward(&mut self, sender: usize, targets: &[usize]) -> bool {
        let receivers = Vec::from_iter(targets.iter().map(|it| self.owner(sender, *it)));
        let is_harmless = targets.iter().zip(&receivers).all(|(&target, owner)| match *owner {
            Some(it) => it == target && self.nodes[it].state < State::Signalled,
            None => self.nodes[target].role != Role::Exempt && !self.is_deferred(target),
        });
        for (target, owner) in targets.iter().zip(receivers) {
            let state = if is_harmless { State::Signalled } else { State::Due };
            self.raise(owner.unwrap_or(*target), state);
        }
        is_harmless
    }

    /// Returns the programs whose grace period `sender` would cut short by killing `targets`.
    pub fn harmed(&self, sender: usize, targets: &[usize]) -> Vec<usize> {
        let needing = |&it: &usize| match self.owner(sender, it) {
            None if self.is_deferred(it) => self.programs(it),
            owner => Vec::from_iter(owner),
        };
        targets.iter().flat_map(needing).filter(|it| self.is_stopping(*it)).collect()
    }

    /// Whether a handler has got the signal, and has asked none of its live descendants to stop.
    pub fn withholds(&self, index: usize) -> bool {
        self.handles(index)
            && self.nodes[index].state == State::Signalled
            && !self
                .below(index)
                .into_iter()
                .any(|it| self.is_stopping(it) && self.nodes[it].role != Role::Exempt)
    }

    pub fn raise(&mut self, index: usize, state: State) {
        self.nodes[index].state = self.nodes[index].state.max(state);
    }

    /// Whether no live process depends on what a live ancestor does.
    pub fn is_settled(&self) -> bool {
        self.live().all(|it| !self.has_handler_above(it) && !self.is_deferred(it))
    }

    pub fn is_deferred(&self, index: usize) -> bool {
        match self.nodes[index].role {
            Role::Spawner => !self.programs(index).is_empty(),
            Role::Hidden => self
                .live()
                .any(|it| self.is_program(it) && !self.lineage(index).any(|above| above == it)),
            Role::Plain | Role::Program | Role::ForkedHandler | Role::Exempt => false,
        }
    }

    pub fn is_kept_below_handler(&self, index: usize) -> bool {
        let Node { role, state, .. } = self.nodes[index];
        role != Role::Exempt && state == State::Kept && self.has_handler_above(index)
    }

    pub fn has_handler_above(&self, index: usize) -> bool {
        self.lineage(index).skip(1).any(|it| self.is_live(it) && self.handles(it))
    }

    pub fn handles(&self, index: usize) -> bool {
        matches!(self.nodes[index].role, Role::Program | Role::ForkedHandler)
    }

    pub fn is_live(&self, index: usize) -> bool {
        self.nodes[index].state != State::Exited
    }

    pub fn live(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|it| self.is_live(*it))
    }

    /// Returns the live programs below a process.
    pub fn programs(&self, index: usize) -> Vec<usize> {
        self.below(index).into_iter().filter(|it| self.is_program(*it)).collect()
    }

    pub fn is_program(&self, index: usize) -> bool {
        self.nodes[index].role == Role::Program && self.is_live(index)
    }

    fn is_stopping(&self, index: usize) -> bool {
        let Node { state, is_asked, .. } = self.nodes[index];
        self.is_live(index) && (state > State::Kept || is_asked)
    }

    /// Returns the topmost live program below `sender` that is `target` or its ancestor.
    fn owner(&self, sender: usize, target: usize) -> Option<usize> {
        let depth = self.lineage(target).position(|it| it == sender)?;
        self.lineage(target).take(depth).filter(|it| self.is_program(*it)).last()
    }

    /// Returns a process and its ancestors.
    pub fn lineage(&self, index: usize) -> impl Iterator<Item = usize> {
        successors(Some(index), |it| self.nodes[*it].parent)
    }

    fn below(&self, index: usize) -> Vec<usize> {
        let (mut found, mut next) = (self.children[index].clone(), 0);
        while let Some(&parent) = found.get(next) {
            found.extend(&self.children[parent]);
            next += 1;
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::{Role::*, *};

    fn chain(roles: &[Role]) -> Plan {
        let node = |(index, &role): (usize, _)| Node {
            parent: index.checked_sub(1),
            role,
            ..Node::default()
        };
        Plan::new(roles.iter().enumerate().map(node).collect())
    }

    /// Under any wrappers, a program gets the signal once and is not killed, and its descendants get none until it has exited.
    #[test]
    fn a_program_gets_one_signal_and_keeps_its_descendants() {
        for seed in (0..2000).chain(test_support::added_seeds(200)) {
            let mut rng = StdRng::seed_from_u64(seed);
            let trainer = rng.random_range(0..5);
            let count = trainer + rng.random_range(1..5);
            let kinds = [Plain, Program, ForkedHandler, Spawner];
            let mut roles = Vec::from_iter((0..count).map(|_| kinds[rng.random_range(0..4)]));
            roles[trainer] = Program;
            let (mut plan, mut signals) = (chain(&roles), vec![0; count]);
            for wrapper in 0..trainer {
                plan.take_due().into_iter().for_each(|it| signals[it] += 1);
                if !plan.handles(wrapper) {
                    continue;
                }
                // It exits, or signals its child or all descendants, up to twice.
                let repeats = rng.random_range(0..3);
                if repeats == 0 {
                    plan.raise(wrapper, State::Exited);
                }
                for _ in 0..repeats {
                    let targets =
                        Vec::from_iter(wrapper + 1..if rng.random() { count } else { wrapper + 2 });
                    if plan.forward(wrapper, &targets) {
                        targets.iter().for_each(|it| signals[*it] += 1);
                    }
                }
            }
            plan.take_due().into_iter().for_each(|it| signals[it] += 1);
            for (index, got) in signals.iter().enumerate().skip(trainer) {
                assert_eq!(*got, u32::from(index == trainer), "seed {seed}");
                assert!(
                    (0..trainer).all(|it| !plan.harmed(it, &[index]).is_empty()),
                    "seed {seed}"
                );
            }
            for _ in 0..2 * count {
                plan.take_due();
                let signalled = plan.nodes.iter_mut().filter(|it| it.state == State::Signalled);
                signalled.for_each(|it| it.state = State::Exited);
            }
            assert_eq!(plan.live().count(), 0, "seed {seed}");
        }
    }

    /// After `train | tee log &`, the shell's `$!` is `tee`.
    #[test]
    fn a_signal_for_a_reader_does_not_count_as_passed_on() {
        let node = |parent, role| Node { parent, role, ..Node::default() };
        let mut plan =
            Plan::new(vec![node(None, Program), node(Some(0), Program), node(Some(0), Exempt)]);
        assert_eq!(plan.take_due(), [0]);
        assert!(!plan.forward(0, &[2]) && plan.withholds(0));
        assert!(plan.forward(0, &[1]) && !plan.withholds(0));
    }

    #[test]
    fn a_process_that_may_be_a_reader_outlives_the_programs() {
        let node = |parent, role| Node { parent, role, ..Node::default() };
        let mut plan =
            Plan::new(vec![node(None, Plain), node(Some(0), Program), node(Some(0), Plain)]);
        [0, 2].into_iter().for_each(|it| plan.hide(it));
        assert_eq!(plan.take_due(), [0, 1]);
        assert!(!plan.is_settled());
        plan.raise(1, State::Exited);
        assert_eq!(plan.take_due(), [2]);
    }

    #[test]
    fn a_program_can_end_its_own_children() {
        for role in [Plain, ForkedHandler, Program] {
            let mut plan = chain(&[Program, role]);
            assert_eq!(plan.take_due(), [0]);
            assert!(plan.harmed(0, &[1]).is_empty() && plan.forward(0, &[1]));
            assert_eq!(plan.harmed(0, &[1]).is_empty(), role != Program);
        }
    }
}
