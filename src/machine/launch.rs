//! The program and variables of each daemon. The agent writes them to a file, from which `drigs machine run` starts the daemon.

use std::{
    convert::Infallible, ffi::OsStr, os::unix::process::CommandExt as _, path::PathBuf,
    process::Command,
};

use anyhow::{Context as _, ensure};
use nix::unistd::{setgid, setgroups, setuid};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};

use crate::{
    is_root, job_dirs,
    layout::{Layout, account, load},
    network,
    records::{Controller, Endpoint, Env, Settings},
    service::Service,
    tenancy,
};
use drigs_client::rpc::account::current_user;
use drigs_worker::system::network::{HOSTS_VARIABLE, has_password};
use drigs_worker::system::{env::LOGIN_OWNER, programs};

#[derive(Serialize, Deserialize)]
pub struct Launch {
    pub program: String,
    pub env: Env,
    /// The installed package managers. They are listed so that a new one restarts the worker, which then announces it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tools: Vec<String>,
}

/// Busy jobs must not delay the controller's heartbeats.
const CONTROLLER_NICE: i32 = -10;

/// The variables that the agent controls.
pub const RESERVED: [&str; 14] = [
    "DRIGS_DATA_DIR",
    "DRIGS_HTTP",
    "DRIGS_ID",
    "DRIGS_INSECURE",
    "DRIGS_JOIN",
    "DRIGS_LISTEN",
    "DRIGS_NAME",
    "DRIGS_PEERS",
    "DRIGS_TLS",
    "DRIGS_TLS_CA",
    "DRIGS_TLS_CERT",
    "DRIGS_TLS_KEY",
    "DRIGS_TOKEN",
    "DRIGS_TOKEN_FILE",
];

pub fn controller_env(layout: &Layout, at: &Endpoint, own: &Controller, mut env: Env) -> Env {
    let mut peers = own.peers.clone();
    peers.insert(own.id, at.address());
    let peers: Vec<String> = peers.iter().map(|(id, at)| format!("{id}={at}")).collect();
    let mut set = |name: &str, value| env.insert(name.to_owned(), value);
    set("DRIGS_ID", own.id.to_string());
    set("DRIGS_PEERS", peers.join(","));
    set("DRIGS_DATA_DIR", text(layout.controller()));
    set("DRIGS_LISTEN", at.listen(at.port).to_string());
    set("DRIGS_HTTP", at.listen(at.http_port).to_string());
    set("DRIGS_TOKEN_FILE", text(layout.secret()));
    set("DRIGS_TLS_CA", text(layout.ca()));
    set("DRIGS_TLS_CERT", text(layout.certificate()));
    set("DRIGS_TLS_KEY", text(layout.certificate()));
    if let Some(port) = at.gateway_port {
        set("DRIGS_GATEWAY", at.listen(port).to_string());
    }
    env
}

pub fn worker_env(layout: &Layout, settings: &Settings, join: &[String]) -> Env {
    let mut env = Env::new();
    let mut set = |name: &str, value| env.insert(name.to_owned(), value);
    set("DRIGS_JOIN", join.join(","));
    set("DRIGS_NAME", settings.name.clone());
    set("DRIGS_DATA_DIR", text(layout.worker()));
    set("DRIGS_TLS_CA", text(layout.ca()));
    if !tools(layout).is_empty() {
        set(programs::DIRECTORY_VARIABLE, text(layout.tools()));
    }
    if is_root() {
        set("DRIGS_RUN_AS", String::from("per-user"));
    } else {
        let owner = tenancy::owner(settings).cloned();
        set(LOGIN_OWNER, owner.unwrap_or_else(|| current_user().to_string()));
    }
    set(HOSTS_VARIABLE, text(layout.hosts()));
    // The secret still works after a restore from a backup that is older than the machine.
    if settings.endpoint.is_some() {
        set("DRIGS_TOKEN_FILE", text(layout.secret()));
    }
    env.extend(job_dirs::variables(layout));
    env.extend(network::variables(layout, settings));
    env.extend(settings.worker_env.clone());
    env
}

/// Returns the names of the package managers that DRIGS has installed.
pub fn tools(layout: &Layout) -> Vec<String> {
    let names = programs::NAMES.into_iter();
    names.filter(|name| layout.tools().join(name).is_file()).map(String::from).collect()
}

/// Replaces this process with a service's program.
pub fn exec(layout: &Layout, service: Service, parent: Option<u32>) -> anyhow::Result<Infallible> {
    let mut command = match service.launch_file(layout) {
        Some(file) => {
            let Launch { program, env, .. } = load(&file)?;
            let mut command = command(layout.program(&program));
            // With `--foreground`, jobs would inherit a password that their machine's owner has not given them.
            for (name, value) in std::env::vars_os().filter(|_| service == Service::Worker) {
                if has_password(&name.to_string_lossy(), &value.to_string_lossy()) {
                    command.env_remove(name);
                }
            }
            command.arg(service.name()).envs(env);
            command
        }
        None => {
            let mut command = Command::new(layout.agent_program());
            command.args(["machine", "agent", "--dir"]).arg(&layout.root);
            command
        }
    };
    if service == Service::Controller && is_root() {
        let account = account()?;
        // As `Nice=` of the unit does. A container may forbid it.
        let _ = rustix::process::setpriority_process(None, CONTROLLER_NICE);
        setgroups(&[])?;
        setgid(account.gid)?;
        setuid(account.uid)?;
    }
    // Changing the uid clears this signal, so it is set afterwards.
    if let Some(parent) = parent {
        set_parent_process_death_signal(Some(Signal::TERM))?;
        ensure!(std::os::unix::process::parent_id() == parent, "the parent process has ended");
    }
    Err(command.exec()).with_context(|| format!("cannot run {}", command.get_program().display()))
}

/// Returns a command that inherits no DRIGS variable.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    let names = std::env::vars_os().map(|(name, _)| name);
    for name in names.filter(|name| name.as_encoded_bytes().starts_with(b"DRIGS_")) {
        command.env_remove(name);
    }
    command
}

fn text(path: PathBuf) -> String {
    path.display().to_string()
}
