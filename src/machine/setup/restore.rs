//! Rebuilds a cluster on this machine, from a backup or from its own controller's data. The other machines follow by themselves.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use futures::future::join_all;
use serde_json::Value;
use tokio::{process::Command, sync::oneshot, time::timeout};

use super::source::{RESTORED_ID, Source, age};
use super::{create, files, options};
use crate::{
    args::InitArgs,
    cluster::{Cluster, connector},
    layout::{Layout, Readers, load, remove, rename, save},
    lineage, note,
    process::output,
    records::{Settings, State},
    service::Service,
    services::Services,
};
use drigs_client::api::{Api as _, Consistency, machines::KnownLineage};
use drigs_client::rpc::{
    client::{Client, ClientConfig},
    dns, secret,
    tls::Tls,
};
use drigs_core::model::{Collect as _, Lineage, Timestamp};
use drigs_worker::system::clock::wall_clock;

struct Machine<'a> {
    layout: &'a Layout,
    settings: &'a Settings,
    is_new: bool,
}

/// Time for which each machine is asked whether the cluster still works.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const STILL_RUNNING: &str = "nothing was changed; first stop the `drigs init` or `drigs join` that runs this machine with --foreground";

pub async fn rebuild(
    layout: &Layout,
    args: &InitArgs,
    known: Option<Settings>,
) -> anyhow::Result<Settings> {
    let is_new = known.is_none();
    let source = args.restore.as_deref().map(|it| Source::at(layout, it)).transpose()?;
    let (settings, mut state) = match (known, &source) {
        (Some(settings), _) => (settings, load(&layout.state())?),
        (None, Some(source)) => new_machine(layout, args, source).await?,
        (None, None) => bail!("this machine has no copy of a cluster; use --restore with a backup"),
    };
    create::check_unchanged(layout, args)?;
    let address = settings.endpoint.as_ref().context("this machine is only a worker")?.address();
    let silent = check_lost(layout, &settings, &state, source.is_some()).await?;
    ensure!(!(settings.foreground && layout.is_agent_running()), STILL_RUNNING);
    let cluster = Cluster::new(layout, &settings, &state.members)?;
    let machine = Machine { layout, settings: &settings, is_new };
    let loss = match &source {
        Some(source) => Some(source.unpack(layout, &cluster, &address).await?),
        None => {
            ensure!(
                state.controller.is_some(),
                "this machine has no copy of the state; recover on one that has, or use --restore"
            );
            machine.while_stopped(survey(layout, &cluster), true).await?
        }
    };
    let asked = async {
        let Some(loss) = loss else { return Ok(true) };
        let is_confirmed = confirm(&loss, &silent, args.yes, is_new).await?;
        // The question may have been open for a long time.
        check_lost(layout, &settings, &state, source.is_some()).await.map(|_| is_confirmed)
    };
    let is_confirmed = asked.await.or_else(|error| remove(&layout.restoring()).and(Err(error)))?;
    let rebuild = async {
        let current = lineage::known(layout).of(&state.cluster_id);
        let rebuilt_at = wall_clock().max(Timestamp(current.rebuilt_at.0 + 1));
        let next =
            Some(Lineage { rebuilt_at, is_unconfirmed: !is_confirmed, ..Lineage::default() });
        lineage::store(layout, &KnownLineage { current, next })?;
        remove(&layout.moved())?;
        if args.restore.is_none() {
            return recover(layout, cluster.drigs(["cluster", "recover", "--yes"])).await.map(drop);
        }
        // The state goes first, because the agent retires a data directory that the state does not name.
        state.candidates.extend(state.members.clone());
        state.begin_with(RESTORED_ID, address);
        save(&layout.state(), &state, Readers::Owner)?;
        lineage::set_aside(layout, "a backup was restored")?.inspect(|it| note(it));
        rename(&layout.restoring(), &layout.controller())
    };
    machine.while_stopped(rebuild, false).await?;
    Ok(settings)
}

impl Machine<'_> {
    /// Does `work` with the services stopped. They start again if it fails, or if it `is_only_reading`.
    async fn while_stopped<T>(
        &self,
        work: impl Future<Output = anyhow::Result<T>>,
        is_only_reading: bool,
    ) -> anyhow::Result<T> {
        let mut services = Services::new(self.layout, self.settings.foreground)?;
        services.stop_all().await?;
        let result = async {
            let _lock = self.layout.lock_for_agent()?.context(STILL_RUNNING)?;
            work.await
        }
        .await;
        if (is_only_reading || result.is_err()) && !self.is_new && !self.settings.foreground {
            services.start(Service::Machine).await?;
        }
        result
    }
}

/// Runs a `drigs cluster recover` on the stopped controller's data, and returns its output.
async fn recover(layout: &Layout, mut command: Command) -> anyhow::Result<String> {
    let printed = output(command.arg("--data-dir").arg(layout.controller())).await;
    files::hand_to_controller(&layout.controller()).await.and(printed)
}

/// Says what a recovery would lose, which is nothing if this is the only controller.
async fn survey(layout: &Layout, cluster: &Cluster) -> anyhow::Result<Option<String>> {
    // The services' program may be too old for this flag.
    let arguments = ["cluster", "recover", "--dry-run", "-o", "json"];
    let command = cluster.run_program(&std::env::current_exe()?, arguments);
    let survivor: Value = serde_json::from_str(&recover(layout, command).await?)?;
    let last = age(&survivor["last_written_at"]);
    let has_others = survivor["others"].as_array().is_some_and(|it| !it.is_empty());
    Ok(has_others.then(|| format!("This machine's copy of the state ends at {last}.")))
}

/// Shows the loss, and returns whether someone has confirmed it. Only a new machine goes on without that: it has nothing to
/// replace, and its cluster gives way if the old one returns.
async fn confirm(loss: &str, silent: &[String], yes: bool, is_new: bool) -> anyhow::Result<bool> {
    note(format!(
        "{loss} All later jobs, results, secrets, datasets and users will be lost, and logins that were revoked later may work again."
    ));
    if !silent.is_empty() {
        note(format!(
            "These controllers did not answer: {}. If they are only cut off from this machine, they may still be working.",
            silent.join(", ")
        ));
    }
    if yes {
        return Ok(true);
    }
    let (sender, answer) = oneshot::channel();
    let ask = || drigs_client::prompt::ask("Replace the cluster? Type yes to continue:");
    // The runtime would wait for a blocking task, also after Ctrl-C.
    std::thread::spawn(move || sender.send(ask()));
    let answer = answer.await?;
    if is_new && answer.is_err() {
        note(
            "warning: without --yes, this rebuild is undone if the old cluster returns with data that it lacks; if both were used, `drigs cluster choose` decides",
        );
        return Ok(false);
    }
    ensure!(answer?.eq_ignore_ascii_case("yes"), "nothing was changed");
    Ok(true)
}

async fn new_machine(
    layout: &Layout,
    args: &InitArgs,
    source: &Source,
) -> anyhow::Result<(Settings, State)> {
    let management = source.management()?;
    ensure!(
        crate::is_root() || !management.isolated,
        "root set up this cluster, so restore it with sudo"
    );
    let State { members, candidates, names, .. } = source.state()?;
    let mut settings = options::new(layout, &args.machine, None)?;
    settings.endpoint = Some(options::endpoint(&args.machine, &[])?);
    files::install_management(layout, &management).await?;
    let state = State { members, candidates, names, ..files::install_program(layout)? };
    Ok((options::change(settings, &args.machine)?, state))
}

/// Fails if the cluster may still work. Returns the other members that do not answer.
///
/// Only a restore accepts a controller that answers without a quorum: a recovery could lack what that controller has.
async fn check_lost(
    layout: &Layout,
    settings: &Settings,
    state: &State,
    is_restore: bool,
) -> anyhow::Result<Vec<String>> {
    let own = settings.endpoint.as_ref();
    let probe = async |address: &String| {
        let api = Cluster::new(layout, settings, std::slice::from_ref(address))?.api;
        let (status, view, socket) = tokio::join!(
            timeout(PROBE_TIMEOUT, api.status(Consistency::Linearizable)),
            ask(layout, settings, address),
            timeout(PROBE_TIMEOUT, dns::connect(address)),
        );
        ensure!(
            !matches!(status, Ok(Ok(_))),
            "the cluster still works, and answers at {address}; to replace it anyway, first stop DRIGS on all its machines"
        );
        let name = state.names.iter().find(|(_, at)| *at == address).map(|(name, _)| name);
        let label = name.map_or_else(|| address.clone(), |name| format!("{name} ({address})"));
        let is_own = own.is_some_and(|it| it.address() == *address);
        let Ok(Ok(socket)) = socket else {
            let is_other = !is_own && name != Some(&settings.name);
            return Ok((is_other && state.members.contains(address)).then_some(Ok(label)));
        };
        // This machine's controller can still run at its previous address.
        let is_local = socket.peer_addr().ok().map(|it| it.ip()) == Some(socket.local_addr()?.ip());
        Ok(match view {
            _ if is_own || (is_local && name.is_none_or(|it| *it == settings.name)) => None,
            Ok(()) if is_restore => None,
            Ok(()) => Some(Err(anyhow!(
                "the controller of {label} still answers, and may have newer data; compare them with `drigs cluster status`, stop DRIGS on the other machines, and recover on the one with the most entries"
            ))),
            Err(error) => Some(Err(anyhow!(
                "{label} accepts connections, so the cluster may still work: {error:#}. To replace the cluster anyway, first stop what listens there"
            ))),
        })
    };
    let addresses = state.members.iter().chain(&state.candidates).into_set();
    let found: anyhow::Result<Vec<_>> =
        join_all(addresses.into_iter().map(probe)).await.into_iter().collect();
    found?.into_iter().flatten().collect()
}

/// Makes one call that any controller of the lab answers by itself.
async fn ask(layout: &Layout, settings: &Settings, address: &str) -> anyhow::Result<()> {
    let connector = connector(Tls::for_client(layout.ca())?, &settings.worker_env)?;
    let token = Some(secret::read_file(&layout.secret())?);
    let config =
        ClientConfig { controllers: vec![address.to_owned()], token, deadline: PROBE_TIMEOUT };
    Ok(Client::over(connector, config)?.status(Consistency::Stale).await.map(drop)?)
}
