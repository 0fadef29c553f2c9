//! Worker sessions. Only the leader serves workers; other controllers redirect them to the leader.

mod opened_specs;
mod registration;
mod session;
mod sessions;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::StreamExt;
use tokio::sync::mpsc;
use tracing::{Instrument, info_span};
use uuid::Uuid;

use self::registration::{ClockOffset, register};
use self::session::Session;
pub use self::sessions::Sessions;
use crate::auth::audit::audit;
use drigs_client::api::{Answer, Api};
use drigs_client::rpc::{
    admit::WorkerPrincipal,
    server::{self, Inbound, LogUpload, Outbound},
    session::{ControllerMessage, WorkerMessage},
};
use drigs_core::model::{Timestamp, TokenChange, TokenHash, TokenName};

/// Capacity of the outgoing message queue of each worker session.
const OUTBOUND_CAPACITY: usize = 64;
/// Time allowed for a worker's first message, so that idle connections cannot stay open.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// Handles the gRPC calls of workers.
#[derive(Clone)]
pub struct Hub {
    pub sessions: Arc<Sessions>,
    /// Forwards API calls to the leader. It is used to store a new worker's access token when the worker joins the cluster.
    pub router: Arc<dyn Api>,
}

impl server::Hub for Hub {
    fn session(
        &self,
        inbound: Inbound,
        peer: Option<SocketAddr>,
        principal: WorkerPrincipal,
    ) -> Outbound {
        let (sender, receiver) = mpsc::channel(OUTBOUND_CAPACITY);
        let peer = peer.map_or_else(|| String::from("unknown"), |peer| peer.to_string());
        let serve = serve(self.sessions.clone(), inbound, peer, principal, sender.clone());
        // The task exits when the stream closes, the term ends or the receiver is dropped.
        drigs_client::spawn(async move {
            if let Err(rejection) = serve.await {
                let _ = sender.send(rejection).await;
            }
        });
        tokio_stream::wrappers::ReceiverStream::new(receiver).boxed()
    }

    fn log_upload(&self, stream: u64, chunks: LogUpload, principal: WorkerPrincipal) -> Answer<()> {
        let sessions = self.sessions.clone();
        Box::pin(async move {
            let is_authorized = |worker| {
                let uuid =
                    sessions.raft().read(|state| state.workers.get(&worker).map(|it| it.uuid));
                uuid.is_some_and(|uuid| principal.can_act_for(uuid))
            };
            sessions.logs.relay(stream, chunks, is_authorized).await
        })
    }

    fn enrol(
        &self,
        by: TokenName,
        worker: Uuid,
        hash: TokenHash,
        from: Option<IpAddr>,
    ) -> Answer<()> {
        let change = TokenChange::Enrol { by: by.clone(), worker, hash };
        let enrolling = self.router.change_tokens(change);
        Box::pin(async move {
            let enrolled = enrolling.await;
            audit(&by, from, "let a worker in", &worker.to_string(), &enrolled);
            enrolled
        })
    }
}

/// Runs one worker session. The error is the rejection or redirect to send to the worker.
async fn serve(
    sessions: Arc<Sessions>,
    mut inbound: Inbound,
    peer: String,
    principal: WorkerPrincipal,
    outbound: mpsc::Sender<ControllerMessage>,
) -> Result<(), ControllerMessage> {
    let Some(term) = sessions.term() else {
        let leader = sessions.raft().leadership().borrow().leader_address.clone();
        return Err(ControllerMessage::Redirect { leader });
    };
    #[expect(clippy::result_large_err, reason = "it runs once for each session")]
    let refuse = |reason| Err(ControllerMessage::Refused { reason, retry: false });
    let first = tokio::time::timeout(HELLO_TIMEOUT, inbound.next()).await;
    let hello = match first {
        Ok(Some(Ok(WorkerMessage::Hello(hello)))) => hello,
        Ok(Some(Err(error))) => return refuse(error.message),
        _ => {
            return refuse(String::from("the first message of a worker session must be Hello"));
        }
    };
    let uuid = hello.registration.uuid;
    if !principal.can_act_for(uuid) {
        return refuse(format!(
            "this token does not belong to worker {uuid}; each worker needs its own token"
        ));
    }
    let joining = term.joining(uuid);
    let clock = ClockOffset::between(Timestamp(hello.clock), term.now());
    let welcome = register(&sessions, &term, &hello, clock).await?;
    let worker = welcome.worker;
    let session = Session::new(
        sessions.clone(),
        term.clone(),
        &hello,
        welcome.clone(),
        principal,
        clock,
        outbound.clone(),
    );
    sessions.connect(worker, &hello, peer.clone(), outbound.clone());
    // Renew the lease now. Otherwise, until its first report, the worker could still count as expired, or as disconnected
    // because an earlier connection has just closed.
    term.renew(worker);
    drop(joining);
    if outbound.send(ControllerMessage::Welcome(welcome)).await.is_ok() {
        let span = info_span!("session", %worker, name = %hello.registration.name, peer);
        session.run(inbound).instrument(span).await;
    }
    sessions.disconnect(worker, hello.incarnation, &outbound, &term);
    Ok(())
}
