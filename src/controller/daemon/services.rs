//! Starts a controller's services on top of its Raft replica: the leader loop, worker sessions and the client API.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;

use crate::raft::{Clock, Raft};
use crate::{
    auth::{
        admission::{Admission, PeerAdmission},
        audit::AuditLog,
        authentication::Authentication,
        blob_admission,
        client_admission::ClientAdmission,
    },
    blobs::{Storage, StorageConfig},
    calls::{local::LocalApi, replica::Replica, router::Router},
    gateway::registry::Registry,
    history::events::EventFeed,
    leadership::{
        directories,
        leader::{self, SharedPlanner},
        preparer, time, upgrade,
    },
    machines::Autopilot,
    monitoring::metrics::Metrics,
    output_files::OutputFiles,
    secrets::Secrets,
    workers::{
        fencing::Fencer,
        hub::{Hub, Sessions},
        lease::Lease,
        relay::Relay,
        renewer::Renewer,
    },
};
use drigs_client::rpc::{connector::Connector, dialer::Dialer, failover, server::Services, stream};
use drigs_core::model::Millis;

#[derive(Debug)]
pub struct ControllerServices {
    /// The gRPC services for clients, workers and other controllers.
    pub services: Services,
    /// The task that runs the leader loop whenever this controller leads.
    pub leading: JoinHandle<()>,
    pub upgrading: JoinHandle<()>,
    pub(crate) replica: Replica,
    pub(crate) clients: Arc<ClientAdmission>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) admission: Admission,
    pub(crate) relay: Relay,
    pub(crate) secrets: Secrets,
    pub(crate) storage: Storage,
    pub(crate) service_registry: Arc<Registry>,
    pub(crate) events: EventFeed,
    pub(crate) router: Arc<Router>,
    pub(crate) local: Arc<LocalApi>,
}

/// The settings of a controller's services.
pub(crate) struct Options {
    pub lease: Lease,
    pub authentication: Authentication,
    /// The rate limit for each token and uid in requests per second; 0 disables it.
    pub calls: u32,
    pub connector: Connector,
    /// Where files and artifacts are stored. `None` disables them.
    pub storage: Option<StorageConfig>,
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
        let options = Options { lease, authentication, calls, connector, storage: None };
        let mut this = ControllerServices::start_with(raft, clock, options, stopping);
        this.services = this.secrets.start(this.services, this.admission.clone(), stopping);
        this
    }

    /// Starts the loops that manage a lab's machines. They replace voters that are unreachable for `replace_after`.
    pub fn start_autopilot(
        &self,
        replace_after: Duration,
        backup_every: Millis,
        stopping: &CancellationToken,
    ) -> Arc<Autopilot> {
        let parts = (self.replica.clone(), self.storage.clone(), self.secrets.clone());
        let start = || Autopilot::start(parts, replace_after, backup_every, stopping);
        self.local.autopilot.get_or_init(start).clone()
    }

    /// Starts the controller's services like [`Self::start`], with any authentication mode and with storage.
    pub(crate) fn start_with(
        raft: Raft,
        clock: Clock,
        options: Options,
        stopping: &CancellationToken,
    ) -> ControllerServices {
        let Options { lease, authentication, calls, connector, storage } = options;
        let secret = authentication.secret();
        let metrics = Arc::new(Metrics::default());
        let (terms_sender, terms) = watch::channel(None);
        let planner = SharedPlanner::default();
        let audit = AuditLog::new({
            let clock = clock.clone();
            move || clock.now()
        });
        let replica = Replica { raft: raft.clone(), terms: terms.clone(), clock: clock.clone() };
        let secrets = Secrets::new(replica.clone(), secret.clone(), connector.clone());
        let sessions = Sessions::new(raft.clone(), terms.clone(), secrets.variables.clone());
        let adding = directories::run(replica.clone(), sessions.clone());
        drigs_client::spawn(stopping.clone().run_until_cancelled_owned(adding));
        let has_storage = storage.is_some();
        if has_storage {
            let preparing = preparer::run(replica.clone(), planner.clone(), sessions.clone());
            drigs_client::spawn(stopping.clone().run_until_cancelled_owned(preparing));
        }
        let storage = Storage::start(
            storage,
            replica.clone(),
            secret.clone(),
            connector.clone(),
            metrics.storage.clone(),
            stopping,
        );
        let local = LocalApi::new(
            replica.clone(),
            sessions.clone(),
            planner.clone(),
            audit.clone(),
            storage.clone(),
            secrets.clone(),
        );
        let service_registry = local.service_registry.clone();
        let events = local.events.clone();
        let admission = Admission::new(
            raft.clone(),
            clock.clone(),
            authentication.clone(),
            secrets.job_tokens(),
            audit,
            calls,
        );
        let dialer = Dialer::new(connector.clone(), Vec::new(), secret.as_deref()).ok();
        let relay = Relay::new(raft.clone(), admission.clone(), dialer.clone());
        if has_storage {
            let files = OutputFiles::new(replica.clone(), relay.clone(), storage.clone());
            drigs_client::spawn(
                stopping.clone().run_until_cancelled_owned(files.clone().serve_waiting_jobs()),
            );
            let _ = local.output_files.set(files);
        }
        let router = Arc::new(Router::new(local.clone(), secret, connector));
        let clients = Arc::new(ClientAdmission::new(
            admission.clone(),
            router.clone(),
            relay.clone(),
            storage.clone(),
        ));
        let peers = PeerAdmission { admission: admission.clone(), local: Arc::new(local.clone()) };
        let services = Services::new(authentication.uses_uids())
            .gate(admission.clone().gate())
            .api_up_to(raft.status().feature_levels.1, clients.clone(), Arc::new(peers))
            .hub(Arc::new(Hub { sessions, router: router.clone() }), Arc::new(admission.clone()))
            .mount(stream::server::routes(relay.clone()))
            .merge(raft.peer_service());
        let services = blob_admission::mount(services, admission.clone(), storage.clone());
        let renewer = Renewer::open(raft.clone(), admission.clone(), clock.steady());
        let services = failover::mount(services, Arc::new(renewer.clone()));
        if let Some(dialer) = dialer {
            let fencer = Fencer { raft: raft.clone(), dialer, renewer };
            drigs_client::spawn(fencer.run(terms.clone(), stopping.clone()));
        }
        let leading = drigs_client::spawn(leader::run(
            raft.clone(),
            lease,
            clock,
            planner,
            metrics.clone(),
            terms_sender,
            stopping.clone(),
        ));
        drigs_client::spawn(stopping.clone().run_until_cancelled_owned(time::run(replica.clone())));
        let upgrading = drigs_client::spawn(upgrade::run(raft, terms, stopping.clone()));
        ControllerServices {
            services,
            leading,
            upgrading,
            replica,
            clients,
            metrics,
            admission,
            relay,
            secrets,
            storage,
            service_registry,
            events,
            router,
            local,
        }
    }
}
