//! Chooses which machines run controllers, one change at a time.
//!
//! One or two machines have one voter, and the second keeps a copy as a learner. From three machines on, three vote. Two voters would
//! need both machines, so the cluster goes from one to three, and swaps a voter, in a single change.

use std::collections::BTreeSet;

use crate::model::Collect as _;
use uuid::Uuid;

/// A controller in the Raft membership, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: u64,
    pub is_voter: bool,
    /// Whether a machine agent runs the controller. Otherwise an admin added it.
    pub is_managed: bool,
    pub health: Health,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// Reachable, and has caught up with the log.
    Ready,
    /// Catching up, or unreachable for no longer than a reboot takes.
    Waiting,
    /// Unreachable for longer than that.
    Dead,
    /// Unreachable although its machine works, which can start a new controller at the same address once this one is removed.
    Broken,
    /// Its machine is leaving the cluster.
    Leaving,
}

/// An online machine that may run a controller, and is not a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spare {
    pub machine: Uuid,
    /// Whether it has been online for long enough, and has no earlier controller.
    pub is_ready: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Starts a controller with a new id on the machine, and adds it as a learner.
    AddLearner(Uuid),
    RemoveLearner(u64),
    /// Makes exactly these members vote, and removes the other voters.
    SetVoters(BTreeSet<u64>),
    TransferLeader(u64),
}

/// The number of voters to reach. A cluster that an admin gave more keeps that number.
const VOTERS: usize = 3;

/// Returns the next change, or `None` if none is needed or possible now. Earlier `spares` are preferred.
pub fn next_change(leader: u64, members: &[Member], spares: &[Spare]) -> Option<Change> {
    use Health::{Broken, Dead, Leaving, Ready, Waiting};
    let select = |is_voter: bool, health: &[Health]| -> BTreeSet<u64> {
        let matches = |it: &&Member| it.is_voter == is_voter && health.contains(&it.health);
        members.iter().filter(matches).map(|it| it.id).into_set()
    };
    let voters = select(true, &[Ready, Waiting, Dead, Broken, Leaving]);
    let (staying, ready_voters) = (select(true, &[Ready, Waiting]), select(true, &[Ready]));
    let (learners, ready_learners) = (select(false, &[Ready, Waiting]), select(false, &[Ready]));
    let vacancies = VOTERS.max(voters.len()) - staying.len();
    let spare = spares.iter().find(|it| it.is_ready);
    // A leader cannot remove itself, and can hand over only to a voter.
    let set_voters = |wanted: BTreeSet<u64>| match wanted.intersection(&ready_voters).next() {
        _ if wanted.contains(&leader) => Some(Change::SetVoters(wanted)),
        Some(successor) => Some(Change::TransferLeader(*successor)),
        None if wanted.is_subset(&voters) => None,
        None if wanted.len() == 1 => Some(Change::SetVoters(&voters | &wanted)),
        // The leader keeps one learner's seat for now. An extra voter would raise the number to reach for good.
        None => {
            let deferred = *wanted.difference(&voters).last()?;
            let interim = wanted.iter().map(|id| if *id == deferred { leader } else { *id });
            Some(interim.into_set()).filter(|it| *it != voters).map(Change::SetVoters)
        }
    };

    let is_surplus = |learner: &&Member| match learner.health {
        Broken | Leaving => true,
        Dead => vacancies == 0 || spare.is_some(),
        Ready | Waiting => vacancies == 0 && learner.is_managed,
    };
    if let Some(learner) = members.iter().filter(|it| !it.is_voter).find(is_surplus) {
        return Some(Change::RemoveLearner(learner.id));
    }
    if vacancies == 0 {
        return None;
    }
    if ready_learners.len() >= vacancies {
        let promoted = ready_learners.into_iter().take(vacancies);
        return set_voters(staying.into_iter().chain(promoted).into_set());
    }
    if learners.len() < vacancies
        && let Some(spare) = spare
    {
        return Some(Change::AddLearner(spare.machine));
    }
    if learners.len() + spares.len() >= vacancies {
        return None;
    }

    // There are too few machines. A dead voter stays, because it may return.
    let broken = select(true, &[Broken]);
    if !broken.is_empty() {
        return set_voters(&voters - &broken);
    }
    let rest = &voters - &select(true, &[Leaving]);
    if rest.len() >= VOTERS {
        return (rest != voters).then(|| set_voters(rest)).flatten();
    }
    let sole = ready_voters.get(&leader).or(ready_voters.first()).or(ready_learners.first())?;
    // Only a machine agent restarts a removed voter as a copy.
    let is_removable = |it: &Member| it.is_managed || it.health == Dead || it.id == *sole;
    let wanted = BTreeSet::from([*sole]);
    (wanted != voters && members.iter().all(is_removable)).then(|| set_voters(wanted)).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Machines are numbered from 1, which leads. `V` is a voter, `L` a learner and `S` a spare; lower case is unmanaged. The suffixes
    /// are `?` for waiting, `x` for dead, `!` for broken and `>` for leaving.
    #[track_caller]
    fn check(machines: &str, expected: &str) {
        let (mut members, mut spares) = (Vec::new(), Vec::new());
        for (id, word) in (1_u64..).zip(machines.split(' ')) {
            let (role, suffix) = word.split_at(1);
            let health = match suffix {
                "?" => Health::Waiting,
                "x" => Health::Dead,
                "!" => Health::Broken,
                ">" => Health::Leaving,
                _ => Health::Ready,
            };
            let (is_voter, is_managed) = ("Vv".contains(role), "VL".contains(role));
            let machine = Uuid::from_u128(id.into());
            match role {
                "S" => spares.push(Spare { machine, is_ready: suffix.is_empty() }),
                _ => members.push(Member { id, is_voter, is_managed, health }),
            }
        }
        let found = match next_change(1, &members, &spares) {
            None => String::new(),
            Some(Change::AddLearner(machine)) => format!("add {}", machine.as_u128()),
            Some(Change::RemoveLearner(id)) => format!("remove {id}"),
            Some(Change::SetVoters(ids)) => format!("{ids:?}"),
            Some(Change::TransferLeader(id)) => format!("transfer {id}"),
        };
        assert_eq!(found, expected, "{machines}");
    }

    #[test]
    fn grows_from_one_voter_to_three_in_one_change() {
        check("V", "");
        check("V S?", "");
        check("V S", "add 2");
        check("V L", "");
        check("V L S", "add 3");
        check("V L L? S", "");
        check("V L L S", "{1, 2, 3}");
        check("V V V S", "");
    }

    #[test]
    fn a_join_beside_a_dead_machine_adds_no_voter() {
        check("V L? L", "");
        check("V Lx", "");
        check("V Lx S", "remove 2");
    }

    #[test]
    fn swaps_a_dead_voter_only_for_a_ready_learner() {
        check("V V V? S", "");
        check("V V Vx S? S", "add 5");
        check("V V Vx L? S", "");
        check("V V Vx L", "{1, 2, 4}");
        check("V V Vx Lx S", "remove 4");
        check("V V V L", "remove 4");
    }

    #[test]
    fn dead_voters_never_shrink_the_quorum() {
        check("V V Vx", "");
        check("V V V V Vx", "");
        check("V V V V Vx L", "{1, 2, 3, 4, 6}");
    }

    #[test]
    fn a_broken_voter_starts_again_on_its_machine() {
        check("V V V! S", "add 4");
        check("V V V!", "{1, 2}");
        check("V V S?", "");
        check("V V L", "{1, 2, 3}");
    }

    #[test]
    fn a_leaving_machine_hands_over_its_vote() {
        check("V> V V L", "transfer 2");
        check("V V> V L", "{1, 3, 4}");
        check("V V V>", "{1}");
        check("V> L", "{1, 2}");
        check("V> L L L S", "{1, 2, 3}");
        check("V> V> V? L L", "{1, 3, 4}");
        check("V> V? V? L", "");
        check("V> V", "transfer 2");
        check("V V>", "{1}");
        check("V L>", "remove 2");
        check("V> L?", "");
        check("V>", "");
    }

    #[test]
    fn controllers_that_an_admin_runs_stay() {
        check("V V V l", "");
        check("V v", "");
        check("V V", "{1}");
    }
}
