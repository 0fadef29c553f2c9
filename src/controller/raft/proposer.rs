//! Batches proposals. All queued proposals become one log entry, so concurrent clients share an fsync and a lone client is not
//! delayed.

use std::{sync::Arc, time::Duration};

use openraft::{
    errors::{ClientWriteError, ForwardReason, ForwardToLeader},
    impls::ProgressResponder,
    raft::ClientWriteResult,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::Instant,
};

use crate::raft::{
    Clock, Fence, ProposeError,
    state_machine::Core,
    types::{Encoded, LogId, Types},
};
use drigs_client::rpc::convert;
use drigs_core::model::Timestamp;
use drigs_core::state::{Command, Outcome};

#[derive(Clone, Debug)]
pub struct Proposer {
    queue: mpsc::Sender<Proposal>,
    in_flight: Arc<Semaphore>,
    timeout: Duration,
}

#[derive(Debug)]
struct Proposal {
    fence: Option<Fence>,
    encoded: Vec<u8>,
    commands: usize,
    answer: oneshot::Sender<ProposeResult>,
}

type ProposeResult = Result<Written, ProposeError>;

/// The result of a committed proposal and the position of its log entry.
#[derive(Debug, PartialEq)]
pub struct Written {
    pub index: u64,
    pub term: u64,
    /// The outcome of each proposed command, in order.
    pub outcomes: Vec<Outcome>,
}

/// Capacity of the proposal queue.
const BACKLOG: usize = 8192;
/// Maximum number of batches in flight. With two, one is written to disk while the other replicates.
const IN_FLIGHT: usize = 2;
/// Number of proposals in a batch from which the next batch waits for the first one to commit. With that many clients, the cost of each
/// log entry matters more than overlapping two of them.
const BUSY_PROPOSALS: usize = 8;
const MAX_BATCH_COMMANDS: usize = 8192;
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Delay before retrying a write that the Raft core rejected temporarily.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(10);

impl Proposer {
    /// Starts the batching task on the current tokio runtime.
    pub fn start(core: Core, clock: Clock, timeout: Duration) -> Self {
        let (queue, inbox) = mpsc::channel(BACKLOG);
        let in_flight = Arc::new(Semaphore::new(IN_FLIGHT));
        drigs_client::spawn(collect(inbox, Log { core, timeout }, clock, in_flight.clone()));
        Proposer { queue, in_flight, timeout }
    }

    /// Waits until all in-flight batches have a result.
    pub async fn drain(&self) {
        drain(&self.in_flight).await;
    }

    pub async fn propose(&self, fence: Option<Fence>, commands: &[Command]) -> ProposeResult {
        let (answer, answered) = oneshot::channel();
        let encoded = convert::encode_commands(commands);
        // A committed entry that cannot be decoded would stop every controller, also after a restart.
        convert::decode_batch(&encoded).map_err(|why| ProposeError::Invalid(why.to_string()))?;
        let proposal = Proposal { fence, encoded, commands: commands.len(), answer };
        self.queue.try_send(proposal).map_err(|refused| match refused {
            mpsc::error::TrySendError::Full(_) => ProposeError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => ProposeError::Shutdown,
        })?;
        match tokio::time::timeout(self.timeout, answered).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
        }
    }
}

/// Proposals that are committed together as one Raft log entry.
///
/// A proposal can be restricted to one Raft term, and is rejected in any other. The entry is accepted or rejected as a whole, so
/// all proposals in a batch must have the same restriction, or all have none.
#[derive(Default)]
struct ProposalBatch {
    fence: Option<Fence>,
    proposals: Vec<Proposal>,
    commands: usize,
    bytes: usize,
}

impl ProposalBatch {
    fn can_add(&self, next: &Proposal) -> bool {
        next.fence == self.fence
            && self.commands + next.commands <= MAX_BATCH_COMMANDS
            && self.bytes + next.encoded.len() <= MAX_BATCH_BYTES
    }

    fn push(&mut self, next: Proposal) {
        self.commands += next.commands;
        self.bytes += next.encoded.len();
        self.proposals.push(next);
    }

    fn encode(&self, at: Timestamp) -> Encoded {
        let parts = self.proposals.iter().map(|proposal| &proposal.encoded[..]);
        Encoded(convert::join_commands(at, parts))
    }

    fn fail(self, error: &ProposeError) {
        for proposal in self.proposals {
            let _ = proposal.answer.send(Err(error.clone()));
        }
    }

    /// Replies to each proposal in an applied batch with the outcomes of that proposal's commands.
    fn reply(self, entry: LogId, outcomes: Vec<Outcome>) {
        let mut outcomes = outcomes.into_iter();
        for proposal in self.proposals {
            let own = outcomes.by_ref().take(proposal.commands).collect();
            let (index, term) = (entry.index, entry.leader_id.term);
            let _ = proposal.answer.send(Ok(Written { index, term, outcomes: own }));
        }
    }
}

async fn drain(in_flight: &Semaphore) {
    let all = u32::try_from(IN_FLIGHT).expect("IN_FLIGHT fits in u32");
    let _ = in_flight.acquire_many(all).await.expect("the semaphore stays open");
}

async fn collect(
    mut inbox: mpsc::Receiver<Proposal>,
    log: Log,
    clock: Clock,
    in_flight: Arc<Semaphore>,
) {
    let mut held = None;
    loop {
        let next = if held.is_some() { held.take() } else { inbox.recv().await };
        let Some(first) = next else { return };
        let permit = in_flight.clone().acquire_owned().await.expect("the semaphore stays open");
        let mut proposals = ProposalBatch { fence: first.fence.clone(), ..Default::default() };
        proposals.push(first);
        while let Ok(next) = inbox.try_recv() {
            // Drop proposals whose caller has timed out, rather than commit them unobserved.
            if next.answer.is_closed() {
                continue;
            }
            if !proposals.can_add(&next) {
                held = Some(next);
                break;
            }
            proposals.push(next);
        }
        let batch = proposals.encode(clock.log_time());
        let is_busy = held.is_none() && proposals.proposals.len() >= BUSY_PROPOSALS;
        // Submit before spawning, so that batches stay in order.
        let answer = log.submit(batch.clone(), proposals.fence.as_ref()).await;
        drigs_client::spawn(await_commit(log.clone(), batch, proposals, answer, permit));
        if is_busy {
            drain(&in_flight).await;
        }
    }
}

/// Submits batches to the Raft core.
#[derive(Clone)]
struct Log {
    core: Core,
    timeout: Duration,
}

type Submitted = Result<oneshot::Receiver<ClientWriteResult<Types>>, ProposeError>;

impl Log {
    async fn submit(&self, batch: Encoded, fence: Option<&Fence>) -> Submitted {
        let (responder, done) = ProgressResponder::<Types, _>::complete_only();
        let mut request = self.core.write(batch).responder(responder);
        if let Some(fence) = fence {
            request = request.with_leader(fence.term);
        }
        request.await.map_err(|_| ProposeError::Shutdown)?;
        Ok(done)
    }
}

/// Waits until a batch of proposals is committed and applied, and then sends each proposal's result to its caller. If Raft rejects
/// the batch temporarily, submits it again.
async fn await_commit(
    log: Log,
    batch: Encoded,
    proposals: ProposalBatch,
    mut answer: Submitted,
    permit: OwnedSemaphorePermit,
) {
    let deadline = Instant::now() + log.timeout;
    loop {
        let done = match answer {
            Ok(done) => done,
            Err(error) => return proposals.fail(&error),
        };
        match done.await {
            Ok(Ok(written)) => {
                drop(permit);
                return proposals.reply(written.log_id, written.data.0);
            }
            Ok(Err(ClientWriteError::ForwardToLeader(forward)))
                if is_transient(&forward) && Instant::now() < deadline =>
            {
                tokio::time::sleep(RETRY_DELAY).await;
                answer = log.submit(batch.clone(), proposals.fence.as_ref()).await;
            }
            Ok(Err(error)) => return proposals.fail(&refusal(error)),
            Err(_) => return proposals.fail(&ProposeError::Unknown),
        }
    }
}

/// Whether a write was rejected only because the leader's lease expired or a leadership transfer is in progress.
pub(super) fn is_transient(forward: &ForwardToLeader<Types>) -> bool {
    match forward.reason {
        ForwardReason::LeaseExpired | ForwardReason::LeadershipTransfer => true,
        ForwardReason::NotLeader => false,
    }
}

fn refusal(error: ClientWriteError<Types>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => {
            ProposeError::NotLeader { leader: forward.leader_id }
        }
        ClientWriteError::LogEntryDiscarded(_)
        | ClientWriteError::ChangeMembershipError(_)
        | ClientWriteError::PreconditionFailed(_) => ProposeError::Unknown,
    }
}
