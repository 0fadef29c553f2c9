//! What a shortage means for the outcome of an attempt. No I/O.

use super::ledger::Blame;
use crate::system::space::Resource;
use drigs_core::model::{Ending, Room};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub blame: Blame,
    /// The explanation for the job's user.
    pub text: String,
    /// For a [`Blame::Cause`]: clearly more than the job held.
    pub needed: Option<Room>,
}

impl Verdict {
    /// `room` turns an amount of the resource that ran short into a [`Room`].
    pub fn new(blame: Blame, text: String, room: impl FnOnce(u64) -> Room) -> Verdict {
        let needed = if let Blame::Cause(size) = blame { Some(room(size / 3 * 4)) } else { None };
        Verdict { blame, text, needed }
    }

    pub fn is_own(&self) -> bool {
        matches!(self.blame, Blame::Own(_))
    }

    /// Lets the task run again without a retry, unless the shortage was its own. `promised` is the room with which the attempt
    /// started, if an earlier one was a cause. A job that has used up that room too gets no further run.
    pub fn apply(self, outcome: &mut Ending, promised: Option<&Room>) {
        outcome.blameless = !self.is_own();
        outcome.lacks_room = matches!(self.blame, Blame::Crowded | Blame::Cause(_));
        let (Blame::Cause(size), Some(needed)) = (self.blame, self.needed) else { return };
        let kind = |it: &Room| (it.is_memory(), resource(it));
        match promised {
            // Others have taken the room after its start.
            Some(room) if kind(room) == kind(&needed) && size < amount(room) / 8 * 7 => {
                outcome.append_message("this uses no retry")
            }
            Some(_) => {
                (outcome.blameless, outcome.lacks_room) = (false, false);
                outcome
                    .append_message("it had already run again with more room, so it must use less");
            }
            None => {
                outcome.append_message(&format!(
                    "it runs once more without a retry, when a worker has {}",
                    describe(&needed)
                ));
                outcome.needed_room = Some(Box::new(needed));
            }
        }
    }
}

/// Returns the number of bytes or inodes that `room` requires.
pub fn amount(room: &Room) -> u64 {
    room.memory.0.max(room.disk.0).max(room.inodes)
}

pub fn resource(room: &Room) -> Resource {
    if room.inodes > 0 { Resource::Inodes } else { Resource::Bytes }
}

/// Describes `room`, as in `2G of memory free`.
pub fn describe(room: &Room) -> String {
    let amount = resource(room).show(amount(room));
    match room.memory.0 {
        0 => format!("{amount} free on its disk"),
        _ => format!("{amount} of memory free"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::{Bytes, EndReason, Timestamp};

    #[test]
    fn a_cause_runs_again_once_unless_others_take_its_room() {
        let memory = |amount| Room { memory: Bytes(amount), ..Room::default() };
        let run = |size, promised: Option<u64>| {
            let mut outcome = Ending::new(EndReason::OutOfMemoryHost, Timestamp(0));
            let verdict = Verdict::new(Blame::Cause(size), String::new(), memory);
            verdict.apply(&mut outcome, promised.map(memory).as_ref());
            (outcome.is_crowded_out(), outcome.needed_room.map(|it| it.memory.0))
        };
        assert_eq!(run(900, None), (true, Some(1200)));
        assert_eq!(run(1190, Some(1200)), (false, None));
        assert_eq!(run(600, Some(1200)), (true, None));
    }
}
