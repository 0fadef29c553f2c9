//! The optional ports of this machine's controller.

use tracing::info;

use crate::{
    layout::{Layout, Readers, load, save},
    records::{Env, Settings},
};
use drigs_client::api::machines::{PortStatus, default_gateway_port, files};

/// Returns what the controller has last said about its ports. A candidate without a controller has only its settings.
pub fn status(layout: &Layout, settings: &Settings, has_controller: bool) -> Option<PortStatus> {
    let http_port = settings.endpoint.as_ref()?.http_port;
    let told = has_controller.then(|| load(&layout.controller().join(files::PORTS)).ok());
    Some(told.flatten().unwrap_or(PortStatus { http_port, problems: Vec::new() }))
}

/// Stores a new HTTP port in the settings. `controller_env` has the controller's variables. Fails while a command changes the machine.
pub fn move_http(layout: &Layout, port: u16, controller_env: &Env) -> anyhow::Result<()> {
    let _lock = layout.lock_for_command()?;
    let mut settings: Settings = load(&layout.settings())?;
    let Some(endpoint) = settings.endpoint.as_mut().filter(|it| it.http_port != port) else {
        return Ok(());
    };
    // The gateway's default port would follow, and with it the URLs of all services.
    if controller_env.get("DRIGS_GATEWAY").is_none_or(|it| it == "auto") {
        let default = default_gateway_port(endpoint.http_port, [endpoint.port]);
        endpoint.gateway_port = endpoint.gateway_port.or(default);
    }
    info!(from = endpoint.http_port, to = port, "moving the HTTP port");
    endpoint.http_port = port;
    save(&layout.settings(), &settings, Readers::Owner).map(drop)
}
