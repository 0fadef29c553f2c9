//! Starts the gateway's listener and service discovery.

use std::sync::Arc;

use anyhow::Context as _;
use axum::{Extension, Router};
use tokio::task::JoinSet;
use tracing::info;

use super::{address::default_url, auth::Authenticator, server, sessions::Sessions};
use crate::daemon::{
    config::{Config, is_loopback},
    optional_ports::OptionalPorts,
    services::ControllerServices,
};
use crate::rest::GatewaySignIn;

/// A running gateway. Dropping it closes its port and all of its connections.
pub struct Gateway {
    /// Creates browser sessions for the gateway. `None` with `--gateway off`; readiness checks still run then, for `drigs
    /// services`.
    sign_in: Option<Arc<dyn GatewaySignIn>>,
    _tasks: JoinSet<()>,
}

impl Gateway {
    /// Starts the gateway. Call it after the controller's other ports are listening, so that it cannot take one of them.
    ///
    /// # Errors
    /// The gateway may take any port, but its IP address is not this machine's.
    pub async fn start(
        config: &Config,
        controller: &ControllerServices,
        ports: &Arc<OptionalPorts>,
        look_up_uids: bool,
    ) -> anyhow::Result<Gateway> {
        let (raft, registry) = (&controller.replica.raft, controller.service_registry.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(registry.clone().run(raft.clone(), controller.relay.clone()));
        tasks.spawn(registry.load.clone().report(config.id, controller.router.clone()));
        let mut peers = config.peers.clone();
        peers.extend(raft.members().borrow().clone());
        let addresses: Vec<String> = peers.values().cloned().collect();
        let listener =
            config.gateway.listen(ports, config.http, &addresses).await.context("--gateway")?;
        let Some((bound, listener)) = listener else {
            return Ok(Gateway { sign_in: None, _tasks: tasks });
        };

        let has_tls =
            config.tls.as_ref().is_some_and(|tls| !(tls.is_derived() && is_loopback(bound)));
        let configured_url = config.gateway.gateway_url.clone();
        let url = configured_url
            .clone()
            .unwrap_or_else(|| default_url(bound, peers.get(&config.id), has_tls));
        let auth = Arc::new(Authenticator {
            admission: controller.admission.clone(),
            sessions: Sessions::new(config.id, bound.port()),
            scheme: if url.starts_with("https:") { "https" } else { "http" },
            port: bound.port(),
            configured_url,
            registry,
            api: controller.router.clone(),
            bodies: Default::default(),
        });
        let (tls, serving) = (config.tls.clone(), auth.clone());
        tasks.spawn(async move {
            let listener = listener.await;
            // Until now the port may have been another program's, to which no client must be sent.
            let url = serving.registry.gateway_url.get_or_init(|| url);
            info!(listen = %bound, %url, "service gateway started");
            server::serve(listener, tls, look_up_uids, serving).await;
        });
        Ok(Gateway { sign_in: Some(auth), _tasks: tasks })
    }

    /// Lets the routes of the HTTP API create browser sessions for this gateway.
    pub fn with_sign_in(&self, api: Router) -> Router {
        match self.sign_in.clone() {
            Some(sign_in) => api.layer(Extension(sign_in)),
            None => api,
        }
    }
}
