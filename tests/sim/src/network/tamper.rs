//! Planted protocol bugs: rewrites messages in transit to imitate a controller that violates the protocol.

use bytes::Bytes;
use prost::Message as _;

use crate::planted::PlantedBug;
use crate::rng::Rng;
use crate::wire::{
    self, AppendRequest, AppendResponse, Blank, Direction, LogEntry, LogId, ProbeResponse,
    SnapshotPiece, Submission, Submitted, Vote, VoteRequest, VoteResponse,
};

pub(super) struct Tamper {
    pub plant: PlantedBug,
    pub rng: Rng,
    /// The vote of the newest leader seen.
    newest: Vote,
    /// The latest `ListJobs` response.
    read: Option<Bytes>,
    submitted: Option<u64>,
    pub rewritten: u64,
}

/// Facts remembered from the earlier messages of one call.
#[derive(Default)]
pub(super) struct CallContext {
    pub path: String,
    vote: Option<Vote>,
    /// Id of the last log entry sent.
    last: Option<LogId>,
    chunks: u64,
}

/// The messages to forward, and a forged response to return to the sender.
#[derive(Default)]
pub(super) struct Tampered {
    pub forward: Vec<Bytes>,
    pub response: Option<Bytes>,
}

impl Tamper {
    pub(super) fn new(plant: PlantedBug, rng: Rng) -> Tamper {
        Tamper { plant, rng, newest: Vote::default(), read: None, submitted: None, rewritten: 0 }
    }

    /// Returns the rewritten frame and any forged response. `cut` says that the link is partitioned.
    pub(super) fn rewrite_frame(
        &mut self,
        context: &mut CallContext,
        direction: Direction,
        frame: &Bytes,
        cut: bool,
    ) -> Option<(Bytes, Option<Bytes>)> {
        let messages = wire::messages(frame)?;
        let (mut forward, mut responses) = (Vec::new(), Vec::new());
        for message in messages {
            let tampered = self
                .rewrite_message(context, direction, &message, cut)
                .unwrap_or_else(|| Tampered { forward: vec![message.clone()], response: None });
            self.rewritten += u64::from(tampered.forward != [message]);
            forward.extend(tampered.forward);
            responses.extend(tampered.response);
        }
        let response = (!responses.is_empty()).then(|| wire::frame(&responses));
        Some((wire::frame(&forward), response))
    }

    fn rewrite_message(
        &mut self,
        context: &mut CallContext,
        direction: Direction,
        message: &Bytes,
        cut: bool,
    ) -> Option<Tampered> {
        let call = context.path.rsplit('/').next().unwrap_or_default().to_owned();
        match (call.as_str(), direction) {
            ("Append", Direction::ToServer) => {
                let request = AppendRequest::decode(message.clone()).ok()?;
                context.last = request.entries.last().and_then(|it| it.id).or(request.prev_log);
                self.rewrite_append(request, cut)
            }
            ("Append", Direction::ToClient) => {
                let response = AppendResponse::decode(message.clone()).ok()?;
                let upto = match self.plant {
                    PlantedBug::ConflictHidden => response.conflict?,
                    PlantedBug::HigherVoteHidden => response.higher_vote.and(context.last)?,
                    PlantedBug::AcceptanceOverstated => {
                        let upto = response.matched?.upto?;
                        LogId { index: upto.index + 1, ..upto }
                    }
                    _ => return None,
                };
                Some(replace_with(&AppendResponse::matched(Some(upto))))
            }
            ("RequestVote" | "RequestPreVote", Direction::ToServer) => {
                let mut request = VoteRequest::decode(message.clone()).ok()?;
                context.vote = request.vote;
                if self.plant != PlantedBug::IncompleteLogElected {
                    return None;
                }
                let last = request.last_log.unwrap_or_default();
                request.last_log =
                    Some(LogId { term: request.vote?.term, index: last.index + 1000 });
                Some(replace_with(&request))
            }
            ("RequestVote" | "RequestPreVote", Direction::ToClient) => {
                let mut response = VoteResponse::decode(message.clone()).ok()?;
                let granted_too = match self.plant {
                    PlantedBug::VotesForAll => true,
                    // The voter's term is older, so it has not voted for another candidate in this term.
                    PlantedBug::StaleCandidateGranted => response.vote?.term < context.vote?.term,
                    _ => false,
                };
                if !granted_too || response.granted {
                    return None;
                }
                (response.granted, response.vote) = (true, context.vote);
                Some(replace_with(&response))
            }
            ("InstallSnapshot", Direction::ToServer) => {
                context.chunks += 1;
                let mut piece = SnapshotPiece::decode(message.clone()).ok()?;
                match self.plant {
                    PlantedBug::SnapshotOtherMembers => {
                        let header = piece.header.as_mut()?;
                        let membership = header.membership.as_mut()?.membership.as_mut()?;
                        membership.configs.first_mut()?.ids.pop();
                    }
                    PlantedBug::SnapshotIndexAhead => {
                        piece.header.as_mut()?.last_log.as_mut()?.index += 2
                    }
                    PlantedBug::SnapshotPieceLost if context.chunks == 2 => {
                        return Some(Tampered::default());
                    }
                    _ => return None,
                }
                Some(replace_with(&piece))
            }
            ("Probe", Direction::ToClient) if self.plant == PlantedBug::LevelOverstated => {
                let response = ProbeResponse::decode(message.clone()).ok()?;
                Some(replace_with(&ProbeResponse {
                    feature_level: response.feature_level + 1,
                    ..response
                }))
            }
            ("ListJobs", Direction::ToClient) if self.plant == PlantedBug::OldAnswerServed => {
                let old = self.read.take().filter(|_| self.rng.one_in(5));
                self.read = Some(message.clone());
                Some(Tampered { forward: vec![old?], response: None })
            }
            ("Submit", Direction::ToServer) => {
                let mut submission = Submission::decode(message.clone()).ok()?;
                match self.plant {
                    PlantedBug::KeysIgnored => {
                        submission.key = self.rng.below(u64::MAX).to_string()
                    }
                    PlantedBug::KeysCutShort => submission.key.truncate("job-1-1".len()),
                    _ => return None,
                }
                Some(override_fields(message, &submission))
            }
            ("Submit", Direction::ToClient) if self.plant == PlantedBug::AnswerOfAnother => {
                let job = Submitted::decode(message.clone()).ok()?.job;
                let before = std::mem::replace(&mut self.submitted, job)?;
                if !self.rng.one_in(10) {
                    return None;
                }
                Some(override_fields(message, &Submitted { job: Some(before) }))
            }
            ("ListJobs", Direction::ToServer) if self.plant == PlantedBug::ReadsUnchecked => {
                // Appends `stale = true`. In protobuf, the last occurrence of a field wins.
                let stale = [&message[..], &[9 << 3, 1]].concat();
                Some(Tampered { forward: vec![stale.into()], response: None })
            }
            _ => None,
        }
    }

    fn rewrite_append(&mut self, mut request: AppendRequest, cut: bool) -> Option<Tampered> {
        let vote = request.vote?;
        let is_new = (vote.term, vote.node) > (self.newest.term, self.newest.node);
        if is_new && vote.committed {
            self.newest = vote;
        }
        let last = request.entries.last().and_then(|entry| entry.id);
        match self.plant {
            PlantedBug::AcceptanceForged => {
                let last = last.filter(|_| self.rng.one_in(10))?;
                Some(forge_response(&AppendResponse::matched(Some(last))))
            }
            PlantedBug::AcknowledgedInSilence if cut => {
                Some(forge_response(&AppendResponse::matched(last.or(request.prev_log))))
            }
            PlantedBug::CommittedEarly => {
                request.committed = Some(last?);
                Some(replace_with(&request))
            }
            PlantedBug::EntryChanged => {
                let entry = request.entries.iter_mut().find(|entry| entry.batch.is_some())?;
                if !self.rng.one_in(10) {
                    return None;
                }
                *entry = LogEntry { id: entry.id, blank: Some(Blank {}), ..LogEntry::default() };
                Some(replace_with(&request))
            }
            PlantedBug::HeartbeatsForged if request.entries.is_empty() => {
                Some(forge_response(&AppendResponse::matched(request.prev_log)))
            }
            PlantedBug::PrevLogOmitted if !request.entries.is_empty() => {
                request.prev_log = None;
                Some(replace_with(&request))
            }
            PlantedBug::FirstEntryDropped if request.entries.len() > 1 => {
                request.entries.remove(0);
                Some(replace_with(&request))
            }
            PlantedBug::EntriesSwapped | PlantedBug::EntryDoubled => {
                let [one, other, ..] = &mut request.entries[..] else { return None };
                let (first, second) = (one.batch.clone()?, other.batch.clone()?);
                if self.plant == PlantedBug::EntriesSwapped {
                    one.batch = Some(second);
                }
                other.batch = Some(first);
                Some(replace_with(&request))
            }
            PlantedBug::TermRewritten => {
                let old = |it: &&mut LogEntry| it.id.is_some_and(|id| id.term < vote.term);
                let entry = request.entries.iter_mut().rev().find(old)?;
                entry.id.as_mut()?.term = vote.term;
                Some(replace_with(&request))
            }
            PlantedBug::BitFlipped => {
                let batch = request.entries.iter_mut().find_map(|entry| entry.batch.as_mut())?;
                if batch.is_empty() || !self.rng.one_in(10) {
                    return None;
                }
                let index = self.rng.below(batch.len() as u64) as usize;
                batch[index] ^= 1 << self.rng.below(8);
                Some(replace_with(&request))
            }
            PlantedBug::MembershipEntryChanged => {
                let membership =
                    request.entries.iter_mut().find_map(|it| it.membership.as_mut())?;
                membership.configs.last_mut()?.ids.pop();
                Some(replace_with(&request))
            }
            PlantedBug::OldLeaderObeyed if !is_new && vote != self.newest => {
                request.vote = Some(self.newest);
                Some(replace_with(&request))
            }
            _ => None,
        }
    }
}

fn replace_with(message: &impl prost::Message) -> Tampered {
    Tampered { forward: vec![message.encode_to_vec().into()], response: None }
}

/// Overrides fields by appending them. In protobuf, the last occurrence of a field wins.
fn override_fields(message: &Bytes, fields: &impl prost::Message) -> Tampered {
    let changed = [&message[..], &fields.encode_to_vec()].concat();
    Tampered { forward: vec![changed.into()], response: None }
}

/// Drops the request and forges the response.
fn forge_response(response: &AppendResponse) -> Tampered {
    Tampered { forward: Vec::new(), response: Some(response.encode_to_vec().into()) }
}
