//! A machine's access to its cluster.

use std::{ffi::OsStr, path::Path, time::Duration};

use anyhow::Context as _;
use tokio::process::Command;

use crate::{
    launch,
    layout::Layout,
    records::{Env, Settings},
};
use drigs_client::rpc::{
    client::{Client, ClientConfig},
    connector::Connector,
    machines::MachineClient,
    proxy::Proxy,
    secret,
    tls::Tls,
};
use drigs_worker::agent::connection::credential::Credential;

/// Clients that use the cluster secret on a candidate, and otherwise the worker's token.
#[derive(Clone)]
pub struct Cluster {
    pub api: Client,
    pub machines: MachineClient,
    layout: Layout,
    pub members: String,
}

const TIMEOUT: Duration = Duration::from_secs(60);

impl Cluster {
    pub fn new(
        layout: &Layout,
        settings: &Settings,
        members: &[String],
    ) -> anyhow::Result<Cluster> {
        let connector = connector(Tls::for_client(layout.ca())?, &settings.worker_env)?;
        let token = match settings.endpoint {
            Some(_) => secret::read_file(&layout.secret())?,
            None => Credential::load(&layout.worker(), settings.machine, None, connector.clone())?
                .token()
                .context(
                    "the worker's token is missing; run `drigs leave --force`, and join again",
                )?
                .to_owned(),
        };
        let config =
            ClientConfig { controllers: members.to_vec(), token: Some(token), deadline: TIMEOUT };
        let api = Client::over(connector, config)?;
        let machines = MachineClient::new(api.dialer());
        Ok(Cluster { api, machines, layout: layout.clone(), members: members.join(",") })
    }

    /// Returns a `drigs` command with the rights of the cluster secret.
    pub fn drigs<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Command {
        self.run_program(&self.layout.agent_program(), args)
    }

    /// Like [`Cluster::drigs`], with another program than the agent's.
    pub fn run_program<S: AsRef<OsStr>>(
        &self,
        program: &Path,
        args: impl IntoIterator<Item = S>,
    ) -> Command {
        let mut command = without_login(program, ["--deadline=1m"]);
        command.env("DRIGS_CONTROLLERS", &self.members).env("DRIGS_TLS_CA", self.layout.ca());
        command.env("DRIGS_TOKEN_FILE", self.layout.secret()).args(args);
        command
    }
}

/// Returns a `drigs` command that ignores the caller's login.
pub fn drigs<S: AsRef<OsStr>>(layout: &Layout, args: impl IntoIterator<Item = S>) -> Command {
    without_login(&layout.agent_program(), args)
}

fn without_login<S: AsRef<OsStr>>(program: &Path, args: impl IntoIterator<Item = S>) -> Command {
    let mut command = Command::from(launch::command(program));
    command.args(args).env("DRIGS_CONFIG", "/dev/null").kill_on_drop(true);
    command
}

/// A machine connects as its worker does.
pub fn connector(tls: Tls, worker_env: &Env) -> anyhow::Result<Connector> {
    let proxy = Proxy::parse(worker_env.get("DRIGS_PROXY").map_or("", String::as_str))?;
    Ok(Connector::new(Some(tls), proxy))
}
