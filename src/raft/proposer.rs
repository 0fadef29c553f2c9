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

use crate::model::Timestamp;
use crate::raft::{
    Clock, Fence, ProposeError,
    types::{Core, Encoded, LogId, Types},
};
use crate::rpc::convert;
use crate::state::{Command, Outcome};

#[derive(Clone, Debug)]
pub struct Proposer {
    queue: mpsc::Sender<Proposal>,
    in_flight: Arc<Semaphore>,
    patience: Duration,
}

#[derive(Debug)]
struct Proposal {
    fence: Option<Fence>,
    encoded: Vec<u8>,
    commands: usize,
    answer: oneshot::Sender<Answer>,
}

type Answer = Result<Written, ProposeError>;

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
const MOST_COMMANDS: usize = 8192;
const MOST_BYTES: usize = 1 << 20;
/// Delay before retrying a write that the Raft core rejected temporarily.
pub(super) const MOMENT: Duration = Duration::from_millis(10);

impl Proposer {
    /// Starts the batching task on the current tokio runtime.
    pub fn start(core: Core, clock: Clock, patience: Duration) -> Self {
        let (queue, inbox) = mpsc::channel(BACKLOG);
        let in_flight = Arc::new(Semaphore::new(IN_FLIGHT));
        tokio::spawn(collect(inbox, Log { core, patience }, clock, in_flight.clone()));
        Proposer { queue, in_flight, patience }
    }

    /// Waits until all in-flight batches have a result.
    pub async fn settle(&self) {
        let all = u32::try_from(IN_FLIGHT).expect("IN_FLIGHT fits in u32");
        let _ = self.in_flight.acquire_many(all).await.expect("the semaphore stays open");
    }

    pub async fn propose(&self, fence: Option<Fence>, commands: &[Command]) -> Answer {
        let (answer, answered) = oneshot::channel();
        let encoded = convert::encode_commands(commands);
        let proposal = Proposal { fence, encoded, commands: commands.len(), answer };
        self.queue.try_send(proposal).map_err(|refused| match refused {
            mpsc::error::TrySendError::Full(_) => ProposeError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => ProposeError::Shutdown,
        })?;
        match tokio::time::timeout(self.patience, answered).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
        }
    }
}

/// Proposals with the same fencing token that become one log entry.
struct Collected {
    fence: Option<Fence>,
    proposals: Vec<Proposal>,
    commands: usize,
    bytes: usize,
}

impl Collected {
    fn of(first: Proposal) -> Self {
        let fence = first.fence.clone();
        let (commands, bytes) = (first.commands, first.encoded.len());
        Collected { fence, proposals: vec![first], commands, bytes }
    }

    fn has_room_for(&self, next: &Proposal) -> bool {
        next.fence == self.fence
            && self.commands + next.commands <= MOST_COMMANDS
            && self.bytes + next.encoded.len() <= MOST_BYTES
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

    /// Sends each caller the outcomes of its own commands.
    fn settle(self, entry: LogId, outcomes: Vec<Outcome>) {
        let mut outcomes = outcomes.into_iter();
        for proposal in self.proposals {
            let own = outcomes.by_ref().take(proposal.commands).collect();
            let (index, term) = (entry.index, entry.leader_id.term);
            let _ = proposal.answer.send(Ok(Written { index, term, outcomes: own }));
        }
    }
}

async fn collect(
    mut inbox: mpsc::Receiver<Proposal>,
    log: Log,
    clock: Clock,
    in_flight: Arc<Semaphore>,
) {
    let mut held = None;
    loop {
        let first = match held.take() {
            Some(held) => held,
            None => match inbox.recv().await {
                Some(first) => first,
                None => return,
            },
        };
        let permit = in_flight.clone().acquire_owned().await.expect("the semaphore stays open");
        let mut collected = Collected::of(first);
        while let Ok(next) = inbox.try_recv() {
            // Drop proposals whose caller has timed out, rather than commit them unobserved.
            if next.answer.is_closed() {
                continue;
            }
            if !collected.has_room_for(&next) {
                held = Some(next);
                break;
            }
            collected.push(next);
        }
        let batch = collected.encode(clock.now());
        // Submit before spawning, so that batches stay in order.
        let answer = log.hand_in(batch.clone(), collected.fence.as_ref()).await;
        tokio::spawn(settle(log.clone(), batch, collected, answer, permit));
    }
}

/// Submits batches to the Raft core.
#[derive(Clone)]
struct Log {
    core: Core,
    patience: Duration,
}

type HandedIn = Result<oneshot::Receiver<ClientWriteResult<Types>>, ProposeError>;

impl Log {
    async fn hand_in(&self, batch: Encoded, fence: Option<&Fence>) -> HandedIn {
        let (responder, done) = ProgressResponder::<Types, _>::complete_only();
        let mut request = self.core.write(batch).responder(responder);
        if let Some(fence) = fence {
            request = request.with_leader(fence.term);
        }
        request.await.map_err(|_| ProposeError::Shutdown)?;
        Ok(done)
    }
}

/// Waits until the batch is applied and replies to its callers. Resubmits the batch after a temporary rejection.
async fn settle(
    log: Log,
    batch: Encoded,
    collected: Collected,
    mut answer: HandedIn,
    permit: OwnedSemaphorePermit,
) {
    let deadline = Instant::now() + log.patience;
    loop {
        let done = match answer {
            Ok(done) => done,
            Err(error) => return collected.fail(&error),
        };
        match done.await {
            Ok(Ok(written)) => {
                drop(permit);
                return collected.settle(written.log_id, written.data.0);
            }
            Ok(Err(ClientWriteError::ForwardToLeader(forward)))
                if is_momentary(&forward) && Instant::now() < deadline =>
            {
                tokio::time::sleep(MOMENT).await;
                answer = log.hand_in(batch.clone(), collected.fence.as_ref()).await;
            }
            Ok(Err(error)) => return collected.fail(&refusal(error)),
            Err(_) => return collected.fail(&ProposeError::Unknown),
        }
    }
}

/// Whether a write was rejected only because the leader's lease expired or a leadership transfer is in progress.
pub(super) fn is_momentary(forward: &ForwardToLeader<Types>) -> bool {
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
