//! Planted protocol bugs: rewrites messages in transit to imitate a controller that violates the protocol.

use bytes::Bytes;
use prost::Message as _;

use super::Direction;
use crate::dice::Dice;
use crate::planted::Plant;
use crate::wire::{
    self, AppendRequest, AppendResponse, Blank, LogEntry, LogId, ProbeResponse, SnapshotPiece,
    Submission, Submitted, Vote, VoteRequest, VoteResponse,
};

pub(super) struct Tamper {
    pub plant: Plant,
    pub dice: Dice,
    /// The vote of the newest leader seen.
    newest: Vote,
    /// The latest `ListJobs` response.
    read: Option<Bytes>,
    submitted: Option<u64>,
    pub done: u64,
}

/// Facts remembered from the earlier messages of one call.
#[derive(Default)]
pub(super) struct Memory {
    pub path: String,
    vote: Option<Vote>,
    /// Id of the last log entry sent.
    last: Option<LogId>,
    pieces: u64,
}

/// The messages to forward, and a forged response to return to the sender.
#[derive(Default)]
pub(super) struct Tampered {
    pub forward: Vec<Bytes>,
    pub answer: Option<Bytes>,
}

impl Tamper {
    pub(super) fn new(plant: Plant, dice: Dice) -> Tamper {
        Tamper { plant, dice, newest: Vote::default(), read: None, submitted: None, done: 0 }
    }

    /// Returns the rewritten frame and any forged response. `cut` says that the link is partitioned.
    pub(super) fn pass(
        &mut self,
        memory: &mut Memory,
        way: Direction,
        frame: &Bytes,
        cut: bool,
    ) -> Option<(Bytes, Option<Bytes>)> {
        let messages = wire::messages(frame)?;
        let (mut forward, mut answers) = (Vec::new(), Vec::new());
        for message in messages {
            let tampered = self
                .message(memory, way, &message, cut)
                .unwrap_or_else(|| Tampered { forward: vec![message.clone()], answer: None });
            self.done += u64::from(tampered.forward != [message]);
            forward.extend(tampered.forward);
            answers.extend(tampered.answer);
        }
        let answer = (!answers.is_empty()).then(|| wire::frame(&answers));
        Some((wire::frame(&forward), answer))
    }

    fn message(
        &mut self,
        memory: &mut Memory,
        way: Direction,
        message: &Bytes,
        cut: bool,
    ) -> Option<Tampered> {
        let call = memory.path.rsplit('/').next().unwrap_or_default().to_owned();
        match (call.as_str(), way) {
            ("Append", Direction::ToServer) => {
                let request = AppendRequest::decode(message.clone()).ok()?;
                memory.last = request.entries.last().and_then(|it| it.id).or(request.prev_log);
                self.append(request, cut)
            }
            ("Append", Direction::ToClient) => {
                let answer = AppendResponse::decode(message.clone()).ok()?;
                let upto = match self.plant {
                    Plant::ConflictHidden => answer.conflict?,
                    Plant::HigherVoteHidden => answer.higher_vote.and(memory.last)?,
                    Plant::AcceptanceOverstated => {
                        let upto = answer.matched?.upto?;
                        LogId { index: upto.index + 1, ..upto }
                    }
                    _ => return None,
                };
                Some(only(&AppendResponse::matched(Some(upto))))
            }
            ("RequestVote" | "RequestPreVote", Direction::ToServer) => {
                let mut request = VoteRequest::decode(message.clone()).ok()?;
                memory.vote = request.vote;
                if self.plant != Plant::IncompleteLogElected {
                    return None;
                }
                let last = request.last_log.unwrap_or_default();
                request.last_log =
                    Some(LogId { term: request.vote?.term, index: last.index + 1000 });
                Some(only(&request))
            }
            ("RequestVote" | "RequestPreVote", Direction::ToClient) => {
                let mut answer = VoteResponse::decode(message.clone()).ok()?;
                let granted_too = match self.plant {
                    Plant::VotesForAll => true,
                    // The voter's term is older, so it has not voted for another candidate in this term.
                    Plant::StaleCandidateGranted => answer.vote?.term < memory.vote?.term,
                    _ => false,
                };
                if !granted_too || answer.granted {
                    return None;
                }
                (answer.granted, answer.vote) = (true, memory.vote);
                Some(only(&answer))
            }
            ("InstallSnapshot", Direction::ToServer) => {
                memory.pieces += 1;
                let mut piece = SnapshotPiece::decode(message.clone()).ok()?;
                match self.plant {
                    Plant::SnapshotOtherMembers => {
                        let header = piece.header.as_mut()?;
                        let membership = header.membership.as_mut()?.membership.as_mut()?;
                        membership.configs.first_mut()?.ids.pop();
                    }
                    Plant::SnapshotIndexAhead => {
                        piece.header.as_mut()?.last_log.as_mut()?.index += 2
                    }
                    Plant::SnapshotPieceLost if memory.pieces == 2 => {
                        return Some(Tampered::default());
                    }
                    _ => return None,
                }
                Some(only(&piece))
            }
            ("Probe", Direction::ToClient) if self.plant == Plant::LevelOverstated => {
                let answer = ProbeResponse::decode(message.clone()).ok()?;
                Some(only(&ProbeResponse { feature_level: answer.feature_level + 1, ..answer }))
            }
            ("ListJobs", Direction::ToClient) if self.plant == Plant::OldAnswerServed => {
                let old = self.read.take().filter(|_| self.dice.one_in(5));
                self.read = Some(message.clone());
                Some(Tampered { forward: vec![old?], answer: None })
            }
            ("Submit", Direction::ToServer) => {
                let mut submission = Submission::decode(message.clone()).ok()?;
                match self.plant {
                    Plant::KeysIgnored => submission.key = self.dice.below(u64::MAX).to_string(),
                    Plant::KeysCutShort => submission.key.truncate("job-1-1".len()),
                    _ => return None,
                }
                Some(ending_with(message, &submission))
            }
            ("Submit", Direction::ToClient) if self.plant == Plant::AnswerOfAnother => {
                let job = Submitted::decode(message.clone()).ok()?.job;
                let before = std::mem::replace(&mut self.submitted, job)?;
                if !self.dice.one_in(10) {
                    return None;
                }
                Some(ending_with(message, &Submitted { job: Some(before) }))
            }
            ("ListJobs", Direction::ToServer) if self.plant == Plant::ReadsUnchecked => {
                // Appends `stale = true`. In protobuf, the last occurrence of a field wins.
                let stale = [&message[..], &[9 << 3, 1]].concat();
                Some(Tampered { forward: vec![stale.into()], answer: None })
            }
            _ => None,
        }
    }

    fn append(&mut self, mut request: AppendRequest, cut: bool) -> Option<Tampered> {
        let vote = request.vote?;
        let is_new = (vote.term, vote.node) > (self.newest.term, self.newest.node);
        if is_new && vote.committed {
            self.newest = vote;
        }
        let last = request.entries.last().and_then(|entry| entry.id);
        match self.plant {
            Plant::AcceptanceForged => {
                let last = last.filter(|_| self.dice.one_in(10))?;
                Some(instead(&AppendResponse::matched(Some(last))))
            }
            Plant::AcknowledgedInSilence if cut => {
                Some(instead(&AppendResponse::matched(last.or(request.prev_log))))
            }
            Plant::CommittedEarly => {
                request.committed = Some(last?);
                Some(only(&request))
            }
            Plant::EntryChanged => {
                let entry = request.entries.iter_mut().find(|entry| entry.batch.is_some())?;
                if !self.dice.one_in(10) {
                    return None;
                }
                *entry = LogEntry { id: entry.id, blank: Some(Blank {}), ..LogEntry::default() };
                Some(only(&request))
            }
            Plant::HeartbeatsForged if request.entries.is_empty() => {
                Some(instead(&AppendResponse::matched(request.prev_log)))
            }
            Plant::PrevLogOmitted if !request.entries.is_empty() => {
                request.prev_log = None;
                Some(only(&request))
            }
            Plant::FirstEntryDropped if request.entries.len() > 1 => {
                request.entries.remove(0);
                Some(only(&request))
            }
            Plant::EntriesSwapped | Plant::EntryDoubled => {
                let [one, other, ..] = &mut request.entries[..] else { return None };
                let (first, second) = (one.batch.clone()?, other.batch.clone()?);
                if self.plant == Plant::EntriesSwapped {
                    one.batch = Some(second);
                }
                other.batch = Some(first);
                Some(only(&request))
            }
            Plant::TermRewritten => {
                let old = |it: &&mut LogEntry| it.id.is_some_and(|id| id.term < vote.term);
                let entry = request.entries.iter_mut().rev().find(old)?;
                entry.id.as_mut()?.term = vote.term;
                Some(only(&request))
            }
            Plant::BitFlipped => {
                let batch = request.entries.iter_mut().find_map(|entry| entry.batch.as_mut())?;
                if batch.is_empty() || !self.dice.one_in(10) {
                    return None;
                }
                let place = self.dice.below(batch.len() as u64) as usize;
                batch[place] ^= 1 << self.dice.below(8);
                Some(only(&request))
            }
            Plant::MembershipEntryChanged => {
                let membership =
                    request.entries.iter_mut().find_map(|it| it.membership.as_mut())?;
                membership.configs.last_mut()?.ids.pop();
                Some(only(&request))
            }
            Plant::OldLeaderObeyed if !is_new && vote != self.newest => {
                request.vote = Some(self.newest);
                Some(only(&request))
            }
            _ => None,
        }
    }
}

fn only(message: &impl prost::Message) -> Tampered {
    Tampered { forward: vec![message.encode_to_vec().into()], answer: None }
}

/// Overrides fields by appending them. In protobuf, the last occurrence of a field wins.
fn ending_with(message: &Bytes, fields: &impl prost::Message) -> Tampered {
    let changed = [&message[..], &fields.encode_to_vec()].concat();
    Tampered { forward: vec![changed.into()], answer: None }
}

/// Drops the request and forges the response.
fn instead(answer: &AppendResponse) -> Tampered {
    Tampered { forward: Vec::new(), answer: Some(answer.encode_to_vec().into()) }
}
