//! Prepares a machine from a join line.

use anyhow::{Context as _, anyhow, bail, ensure};

use super::{adopt::Installation, files, options};
use crate::{
    args::JoinArgs,
    cluster::connector,
    is_root,
    layout::{Layout, Readers, load, save},
    note,
    records::{Settings, State},
};
use drigs_client::api::{
    ApiError, ErrorKind,
    machines::{MachineJoin, Management},
};
use drigs_client::firewall::Firewall;
use drigs_client::rpc::{
    authority::fingerprint, dialer::Dialer, encryption::Caller, join_line::JoinLine,
    machines::MachineClient, tls::Tls,
};
use drigs_core::model::TokenHash;
use drigs_worker::{agent::connection::credential::Credential, system::clock::wall_clock};

const INVITE: &str = "an admin's `drigs cluster invite` prints a new line";

pub fn read_line(given: &str) -> anyhow::Result<JoinLine> {
    if given != "-" {
        return JoinLine::parse(given);
    }
    JoinLine::parse(&drigs_worker::read_stdin().context("cannot read standard input")?)
}

pub async fn machine(
    layout: &Layout,
    args: &JoinArgs,
    line: Option<JoinLine>,
) -> anyhow::Result<Settings> {
    let JoinLine { join, permit } =
        line.with_context(|| format!("this machine needs a join line; {INVITE}"))?;
    let tls = if join.ca.is_empty() { None } else { Caller::of(&join).tls()? };
    let tls = tls.context("this line is for a cluster without TLS; use `drigs-worker --join`")?;
    let old = Installation::read(layout, &args.machine)?;
    let mut settings = Installation::settings(old.as_ref(), layout, &args.machine)?;
    let needs_controller =
        args.controller || old.as_ref().is_some_and(Installation::has_controller);
    let only_worker = |reason: &str| {
        ensure!(!needs_controller, "this machine cannot run a controller, because {reason}");
        note(format!("this machine will never run a controller, because {reason}"));
        Ok(())
    };
    let reason = match permit {
        None => Some(
            "its join line is only for workers (`drigs cluster invite` prints one for controllers)",
        ),
        Some(_) if args.worker_only => Some("of --worker-only"),
        Some(_) => options::unsuitability(&settings.worker_env),
    };
    match reason {
        Some(reason) => only_worker(reason)?,
        None if old.as_ref().is_some_and(Installation::has_controller) => {}
        None => settings.endpoint = Some(options::endpoint(&args.machine, &join.controllers)?),
    }

    let mut state = files::install_program(layout)?;
    let connector = connector(tls.clone(), &settings.worker_env)?;
    let (dir, token) = (layout.worker(), Some(join.token));
    let own = Credential::load(&dir, settings.machine, token.clone(), connector.clone())?;
    let client =
        MachineClient::new(Dialer::new(connector, join.controllers.clone(), token.as_deref())?);
    let request = MachineJoin {
        machine: settings.machine,
        name: settings.name.clone(),
        token_hash: TokenHash::of(own.token().unwrap_or_default()),
        permit: permit.filter(|_| reason.is_none()),
        cluster_id: old.as_ref().and_then(|it| it.cluster_id.clone()),
        now: wall_clock(),
    };
    let joined = client
        .on_any(|at| client.join(at, &request))
        .await
        .map_err(|it| explain(it, &join.controllers))?;

    files::install_ca(layout, &tls.ca_pem()?)?;
    match joined.management.map(|it| serde_json::from_slice::<Management>(&it.0)).transpose()? {
        Some(management) if management.isolated && !is_root() => {
            only_worker("without root its jobs could read the cluster's keys")?;
            settings.endpoint = None;
        }
        Some(management) => files::install_management(layout, &management).await?,
        None => {}
    }
    state.cluster_id = joined.cluster_id;
    state.members = join.controllers;
    state.worker_join.clone_from(&state.members);
    if let Some(old) = old {
        old.take_over(layout, &mut settings, &mut state).await?;
    }
    save(&layout.state(), &state, Readers::Owner).map(|_| settings)
}

/// Gives a machine that has joined the line's addresses. Fails if the command asks for another cluster or role.
pub fn again(
    layout: &Layout,
    args: &JoinArgs,
    line: Option<JoinLine>,
    mut settings: Settings,
) -> anyhow::Result<Settings> {
    let own = Tls::for_client(layout.ca())?.ca_certificates()?;
    if line
        .as_ref()
        .is_some_and(|line| !own.iter().any(|ca| line.join.ca.contains(&fingerprint(ca))))
    {
        let State { cluster_id, .. } = load(&layout.state())?;
        bail!("this machine belongs to another cluster, {cluster_id}; run `drigs leave` first");
    }
    let is_changed = if settings.endpoint.is_some() { args.worker_only } else { args.controller };
    ensure!(!is_changed, "this machine joined in another role; run `drigs leave`, and join again");
    if let Some(line) = line {
        settings.seeds = line.join.controllers;
    }
    Ok(settings)
}

fn explain(error: ApiError, controllers: &[String]) -> anyhow::Error {
    match error.kind {
        ErrorKind::Denied if error == drigs_client::rpc::auth::invalid_token() => {
            anyhow!("the join line was revoked, or is unknown to the cluster; {INVITE}")
        }
        ErrorKind::Denied => anyhow!("{error}; {INVITE}"),
        ErrorKind::Unavailable if error.blames_clock() => anyhow!("cannot join: {error}"),
        ErrorKind::Unavailable => anyhow!(
            "cannot join: {error}. Check that the cluster runs, that no firewall blocks it, and that this machine's clock is right: it shows {:.0}. To open a firewall, run on the cluster's machines {}",
            jiff::Timestamp::now(),
            Firewall::allow_in_any(options::source_address(controllers).as_slice())
        ),
        _ => error.into(),
    }
}
