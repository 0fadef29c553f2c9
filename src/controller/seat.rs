//! Starts a controller's services on top of its Raft replica: the leader loop, worker sessions and the client API.

use std::sync::Arc;

use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;

use crate::controller::{
    admission::{Admission, Inner, Outer},
    authentication::Authentication,
    front::Front,
    hub::{Hub, Sessions},
    leader::{self, SharedPlanner},
    lease::Lease,
    local::Local,
    metrics::Metrics,
    upgrade,
};
use crate::raft::{Clock, Raft};
use crate::rpc::{audit::AuditBook, server::Services, ways::Ways};

#[derive(Debug)]
pub struct Seat {
    /// The gRPC services for clients, workers and other controllers.
    pub services: Services,
    /// The task that runs the leader loop whenever this controller leads.
    pub leading: JoinHandle<()>,
    pub upgrading: JoinHandle<()>,
    pub(super) local: Local,
    pub(super) people: Arc<Outer>,
    pub(super) metrics: Arc<Metrics>,
}

impl Seat {
    /// Starts the services, which run until `stopping`. `calls` limits the requests per second for each token; 0 disables the
    /// limit.
    pub fn take(
        raft: Raft,
        clock: Clock,
        lease: Lease,
        token: Option<String>,
        calls: u32,
        ways: Ways,
        stopping: &CancellationToken,
    ) -> Seat {
        let authentication = token.map_or(Authentication::Disabled, Authentication::Secret);
        Seat::start(raft, clock, lease, authentication, calls, ways, stopping)
    }

    /// Like [`Self::start`], with any authentication mode.
    pub(super) fn start(
        raft: Raft,
        clock: Clock,
        lease: Lease,
        authentication: Authentication,
        calls: u32,
        ways: Ways,
        stopping: &CancellationToken,
    ) -> Seat {
        let metrics = Arc::new(Metrics::default());
        let (terms_sender, terms) = watch::channel(None);
        let planner = SharedPlanner::default();
        let sessions = Sessions::new(raft.clone(), terms.clone());
        let book = AuditBook::new({
            let clock = clock.clone();
            move || clock.now()
        });
        let local = Local {
            raft: raft.clone(),
            terms: terms.clone(),
            sessions: sessions.clone(),
            clock: clock.clone(),
            planner: planner.clone(),
            book: book.clone(),
        };
        let front = Arc::new(Front::new(local.clone(), authentication.secret(), ways));
        let admission = Admission::new(raft.clone(), clock.clone(), authentication.clone(), calls);
        let people = Arc::new(Outer { admission: admission.clone(), front: front.clone(), book });
        let inner = Inner { admission: admission.clone(), local: Arc::new(local.clone()) };
        let services = Services::new(authentication.uses_uids())
            .api(people.clone(), Arc::new(inner))
            .hub(Arc::new(Hub { sessions, front }), Arc::new(admission))
            .merge(raft.peer_service());
        let leading = tokio::spawn(leader::run(
            raft.clone(),
            lease,
            clock,
            planner,
            metrics.clone(),
            terms_sender,
            stopping.clone(),
        ));
        let upgrading = tokio::spawn(upgrade::run(raft, terms, stopping.clone()));
        Seat { services, leading, upgrading, local, people, metrics }
    }
}
