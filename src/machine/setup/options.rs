//! Turns the flags into a machine's settings, and checks them before anything is installed.

use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs as _, UdpSocket};

use anyhow::{Context as _, anyhow, bail, ensure};

use crate::{
    args::MachineArgs,
    is_root,
    launch::RESERVED,
    layout::{Layout, Readers, create_dir},
    note,
    records::{Endpoint, Env, Settings},
};
use drigs_client::api::machines::default_gateway_port;
use drigs_worker::agent::connection::identity::Identity;
use drigs_worker::system::clock::boot_id;
use drigs_worker::system::env::LOGIN_OWNER;
use drigs_worker::system::machine::{host_name, interface_with, outer_address};

/// It is also the default of vLLM and of many other servers.
const DEFAULT_HTTP_PORT: u16 = 8000;

pub fn check_variables(args: &MachineArgs, daemons: &clap::Command) -> anyhow::Result<()> {
    for (daemon, variables) in [("worker", &args.worker_env), ("controller", &args.controller_env)]
    {
        let command = daemons.find_subcommand(daemon).context("the program lacks a daemon")?;
        for (name, _) in variables.iter().filter(|(name, _)| name.starts_with("DRIGS_")) {
            ensure!(
                !RESERVED.contains(&name.as_str()),
                "--{daemon}-env cannot set {name}, which DRIGS manages; see --name, --address, --port and --dir"
            );
            let mut known = command.get_arguments().filter_map(clap::Arg::get_env);
            if !["DRIGS_LOG", LOGIN_OWNER].contains(&name.as_str())
                && !known.any(|it| it == name.as_str())
            {
                note(format!("warning: {name} sets no flag that `drigs help {daemon}` lists"));
            }
        }
    }
    Ok(())
}

/// Returns the settings of a new machine that is no candidate, and creates its worker's identity.
pub fn new(layout: &Layout, args: &MachineArgs, name: Option<String>) -> anyhow::Result<Settings> {
    let name = args.name.clone().or(name).unwrap_or_else(host_name);
    drigs_worker::check_name("--name", &name)?;
    if !layout.worker().exists() {
        create_dir(&layout.worker(), Readers::Owner)?;
    }
    let identity = match Identity::exists(&layout.worker()) {
        true => Identity::read(&layout.worker())?,
        false => Identity::load(&layout.worker(), &boot_id()?)?,
    };
    let settings = Settings {
        machine: identity.uuid,
        name,
        accepts_upgrades: true,
        foreground: args.foreground,
        ..Settings::default()
    };
    change(settings, args)
}

/// Applies the flags to existing settings.
pub fn change(mut settings: Settings, args: &MachineArgs) -> anyhow::Result<Settings> {
    const REMEDY: &str = "to change that, run `drigs leave` and join again";
    let name = &settings.name;
    ensure!(args.name.as_ref().is_none_or(|it| it == name), "this machine is {name}; {REMEDY}");
    if let Some(host) = &args.address {
        let ip = if host.parse::<IpAddr>().is_ok() { host.clone() } else { String::new() };
        settings.worker_env.insert(String::from("DRIGS_ADDRESS"), ip);
    }
    settings.worker_env.extend(args.worker_env.clone());
    settings.worker_env.retain(|_, value| !value.is_empty());
    settings.controller_env.extend(args.controller_env.clone());
    settings.accepts_upgrades = args.upgrades.unwrap_or(settings.accepts_upgrades);
    settings.leaving = false;
    ensure!(
        !runs_jobs_as_root(&settings.worker_env),
        "DRIGS_RUN_AS would run jobs as root, which can read this machine's keys; omit it"
    );
    if let Some(endpoint) = &mut settings.endpoint {
        let is_same = args.port.is_none_or(|it| it == endpoint.port);
        ensure!(is_same, "this machine is at {}; {REMEDY}", endpoint.address());
        if let Some(host) = args.address.as_ref().filter(|it| **it != endpoint.host) {
            endpoint.host.clone_from(host);
            check_host(endpoint)?;
        }
        endpoint.http_port = args.http_port.unwrap_or(endpoint.http_port);
        endpoint.gateway_port = args.gateway_port.or(endpoint.gateway_port);
        if let Some(reason) = unsuitability(&settings.worker_env) {
            bail!("this machine may run a controller, which is not possible if {reason}; {REMEDY}");
        }
    }
    Ok(settings)
}

fn runs_jobs_as_root(worker_env: &Env) -> bool {
    let has_uid_0 =
        |name| matches!(nix::unistd::User::from_name(name), Ok(Some(it)) if it.uid.is_root());
    is_root() && worker_env.get("DRIGS_RUN_AS").is_some_and(|it| it == "agent" || has_uid_0(it))
}

/// Returns why a machine whose worker has these variables cannot be a candidate.
pub fn unsuitability(worker_env: &Env) -> Option<&'static str> {
    let is_set = |name: &str| {
        let is_false = |it: &str| ["false", "f", "no", "n", "off", "0"].contains(&it);
        worker_env.get(name).is_some_and(|value| !is_false(&value.to_lowercase()))
    };
    if ["DRIGS_EPHEMERAL", "DRIGS_LIFETIME", "DRIGS_NOTICE_FILE"].into_iter().any(is_set) {
        return Some("it is ephemeral");
    }
    is_set("DRIGS_PROXY").then_some("it is behind a proxy")
}

/// Chooses a candidate's address, and checks that its ports are free. `members` are the cluster's addresses, if it exists.
pub fn endpoint(args: &MachineArgs, members: &[String]) -> anyhow::Result<Endpoint> {
    let host = match &args.address {
        Some(host) => host.clone(),
        None => default_address(members)?.to_string(),
    };
    let (port, http_port) =
        (args.port.unwrap_or(7070), args.http_port.unwrap_or(DEFAULT_HTTP_PORT));
    let endpoint = Endpoint { host, port, http_port, gateway_port: args.gateway_port };
    check_loopback(&endpoint.address(), members)?;
    check_host(&endpoint).and_then(|()| check_ports(&endpoint))?;
    if args.http_port.is_none() {
        note(format!(
            "the dashboard takes port {http_port}, which is also vLLM's default; to leave it to such servers, pass --http-port, or later run `drigs cluster http-port PORT`"
        ));
    }
    Ok(endpoint)
}

/// Fails if `own` is a loopback address, but one of the other controllers is at a network address.
pub fn check_loopback(own: &str, others: &[String]) -> anyhow::Result<()> {
    use drigs_client::rpc::join::is_local as is_loopback;
    ensure!(
        !is_loopback(own) || others.iter().all(|it| is_loopback(it)),
        "the other controllers cannot reach {own}; give --address one of those in `ip -brief address`"
    );
    Ok(())
}

fn check_host(endpoint: &Endpoint) -> anyhow::Result<()> {
    ensure!(
        endpoint.is_local(),
        "--address {} is not an address of this machine; `ip -brief address` lists them",
        endpoint.host
    );
    Ok(())
}

pub fn check_ports(endpoint: &Endpoint) -> anyhow::Result<()> {
    let ports = [("--port", endpoint.port), ("--http-port", endpoint.http_port)];
    let gateway = endpoint.gateway_port.map(|port| ("--gateway-port", port));
    let listeners = ports.into_iter().chain(gateway).map(|(flag, port)| bind(endpoint, flag, port));
    listeners.collect::<anyhow::Result<Vec<_>>>().map(drop)
}

/// Fails if a machine's optional ports change to ones that are taken. Its controller would run without them.
pub fn check_new_ports(old: &Endpoint, new: &Endpoint) -> anyhow::Result<()> {
    let gateway = old.gateway_port.or(default_gateway_port(old.http_port, [old.port]));
    let ports = [("--http-port", Some(new.http_port)), ("--gateway-port", new.gateway_port)];
    for (flag, port) in ports.into_iter().filter_map(|(flag, port)| Some((flag, port?))) {
        if port != old.http_port && Some(port) != gateway {
            bind(new, flag, port)?;
        }
    }
    Ok(())
}

fn bind(endpoint: &Endpoint, flag: &str, port: u16) -> anyhow::Result<TcpListener> {
    let hint = if port == DEFAULT_HTTP_PORT { ", which is also vLLM's default" } else { "" };
    TcpListener::bind(endpoint.listen(port)).map_err(|error| {
        anyhow!("cannot use port {port}{hint}: {error}; stop the program that has it, or choose another {flag}")
    })
}

/// Returns the address from which this machine calls the cluster's members.
pub fn source_address(members: &[String]) -> Option<IpAddr> {
    // Connecting a UDP socket only looks up the route.
    let source = |to: SocketAddr| {
        let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect(to).and_then(|()| socket.local_addr()).ok().map(|it| it.ip())
    };
    members.iter().flat_map(|it| it.to_socket_addrs()).flatten().find_map(source)
}

fn default_address(members: &[String]) -> anyhow::Result<IpAddr> {
    let (ip, route) = match members {
        [] => (outer_address(), "default route"),
        _ => (source_address(members), "route to the cluster"),
    };
    let ip = ip.with_context(|| {
        format!("this machine has no {route}; check its network, or pass --address")
    })?;
    let interface = interface_with(ip).unwrap_or_default();
    note(format!(
        "using the address {ip} of {interface}, which has the {route}; keep it fixed (--address chooses another)"
    ));
    Ok(ip)
}
