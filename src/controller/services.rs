//! Starts a controller's services on top of its Raft replica: the leader loop, worker sessions and the client API.

use std::sync::Arc;

use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;

use crate::controller::{
    admission::{Admission, ClientAdmission, PeerAdmission},
    audit::AuditLog,
    authentication::Authentication,
    hub::{Hub, Sessions},
    leader::{self, SharedPlanner},
    lease::Lease,
    local::LocalApi,
    metrics::Metrics,
    replica::Replica,
    router::Router,
    upgrade,
};
use crate::raft::{Clock, Raft};
use crate::rpc::{connector::Connector, server::Services};

#[derive(Debug)]
pub struct ControllerServices {
    /// The gRPC services for clients, workers and other controllers.
    pub services: Services,
    /// The task that runs the leader loop whenever this controller leads.
    pub leading: JoinHandle<()>,
    pub upgrading: JoinHandle<()>,
    pub(super) replica: Replica,
    pub(super) clients: Arc<ClientAdmission>,
    pub(super) metrics: Arc<Metrics>,
}

impl ControllerServices {
    /// Starts the controller's services, which run until `stopping` is cancelled.
    ///
    /// `token` is the cluster secret; `None` disables authentication. `calls` limits the requests per second for each access
    /// token; 0 means no limit.
    pub fn start(
        raft: Raft,
        clock: Clock,
        lease: Lease,
        token: Option<String>,
        calls: u32,
        connector: Connector,
        stopping: &CancellationToken,
    ) -> ControllerServices {
        let authentication = token.map_or(Authentication::Disabled, Authentication::Secret);
        ControllerServices::start_with(
            raft,
            clock,
            lease,
            authentication,
            calls,
            connector,
            stopping,
        )
    }

    /// Starts the controller's services like [`Self::start`], but takes an authentication mode instead of an optional secret.
    pub(super) fn start_with(
        raft: Raft,
        clock: Clock,
        lease: Lease,
        authentication: Authentication,
        calls: u32,
        connector: Connector,
        stopping: &CancellationToken,
    ) -> ControllerServices {
        let metrics = Arc::new(Metrics::default());
        let (terms_sender, terms) = watch::channel(None);
        let planner = SharedPlanner::default();
        let sessions = Sessions::new(raft.clone(), terms.clone());
        let audit = AuditLog::new({
            let clock = clock.clone();
            move || clock.now()
        });
        let replica = Replica { raft: raft.clone(), terms: terms.clone(), clock: clock.clone() };
        let local =
            LocalApi::new(replica.clone(), sessions.clone(), planner.clone(), audit.clone());
        let router = Arc::new(Router::new(local.clone(), authentication.secret(), connector));
        let admission = Admission::new(raft.clone(), clock.clone(), authentication.clone(), calls);
        let clients = Arc::new(ClientAdmission {
            admission: admission.clone(),
            router: router.clone(),
            audit,
        });
        let peers = PeerAdmission { admission: admission.clone(), local: Arc::new(local) };
        let services = Services::new(authentication.uses_uids())
            .api(clients.clone(), Arc::new(peers))
            .hub(Arc::new(Hub { sessions, router }), Arc::new(admission))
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
        ControllerServices { services, leading, upgrading, replica, clients, metrics }
    }
}
