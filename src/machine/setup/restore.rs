//! Rebuilds a cluster on this machine, from a backup or from its own controller's data. The other machines follow by themselves.

use std::{
    fs,
    io::{self, IsTerminal as _},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use futures::future::join_all;
use serde_json::Value;
use tokio::{process::Command, sync::oneshot, time::timeout};

use super::{create, files, options};
use crate::{
    agent::backups,
    args::InitArgs,
    cluster::Cluster,
    layout::{Layout, Readers, create_dir, load, remove, rename, save, write},
    lineage, note,
    process::output,
    records::{Settings, State},
    service::Service,
    services::Services,
};
use drigs_client::api::{
    Api as _, Consistency,
    machines::{KeyFiles, KnownLineage, Management},
};
use drigs_core::model::{Lineage, Millis, Timestamp};
use drigs_worker::system::clock::wall_clock;

struct Machine<'a> {
    layout: &'a Layout,
    settings: &'a Settings,
    is_new: bool,
}

/// Time for which each machine is asked whether the cluster still works.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const RESTORED_ID: u64 = 1;
const STILL_RUNNING: &str = "nothing was changed; first stop the `drigs init` or `drigs join` that runs this machine with --foreground";

pub async fn rebuild(
    layout: &Layout,
    args: &InitArgs,
    known: Option<Settings>,
) -> anyhow::Result<Settings> {
    let is_new = known.is_none();
    let (settings, mut state) = match (known, &args.restore) {
        (Some(settings), _) => (settings, load(&layout.state())?),
        (None, Some(backup)) => new_machine(layout, args, backup).await?,
        (None, None) => bail!("this machine has no copy of a cluster; use --restore with a backup"),
    };
    create::check_unchanged(layout, args)?;
    let address = settings.endpoint.as_ref().context("this machine is only a worker")?.address();
    check_lost(layout, &settings, &state).await?;
    ensure!(!(settings.foreground && layout.is_agent_running()), STILL_RUNNING);
    let cluster = Cluster::new(layout, &settings, &state.members)?;
    let machine = Machine { layout, settings: &settings, is_new };
    let loss = match &args.restore {
        Some(backup) => Some(unpack(layout, &cluster, backup, &address).await?),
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
        let is_confirmed =
            confirm(&loss, &silent(layout, &settings, &state).await, args.yes).await?;
        // The question may have been open for a long time.
        check_lost(layout, &settings, &state).await.map(|()| is_confirmed)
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
        let mut services = Services::new(self.layout, self.settings.foreground);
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
    let last =
        survivor["last_written_at"].as_str().map_or_else(|| String::from("its last entry"), age);
    let has_others = survivor["others"].as_array().is_some_and(|it| !it.is_empty());
    Ok(has_others.then(|| format!("This machine's copy of the state ends at {last}.")))
}

fn age(time: &str) -> String {
    let then = time.parse::<jiff::Timestamp>().map(|it| it.as_second());
    match then.ok().and_then(|it| u64::try_from(jiff::Timestamp::now().as_second() - it).ok()) {
        Some(seconds) => format!("{time}, {} ago", Millis::from_secs(seconds)),
        None => time.to_owned(),
    }
}

/// Probes the other controllers, and returns the unreachable ones as `NAME (ADDRESS)`, or as the address if the name is unknown.
async fn silent(layout: &Layout, settings: &Settings, state: &State) -> Vec<String> {
    let probe = async |address: &String| {
        let api = Cluster::new(layout, settings, std::slice::from_ref(address)).ok()?.api;
        if matches!(timeout(PROBE_TIMEOUT, api.cluster()).await, Ok(Ok(_))) {
            return None;
        }
        match state.names.iter().find(|(_, at)| *at == address) {
            Some((name, _)) => (*name != settings.name).then(|| format!("{name} ({address})")),
            None => Some(address.clone()),
        }
    };
    let own = settings.endpoint.as_ref().map(|it| it.address());
    let others = state.members.iter().filter(|it| Some(*it) != own.as_ref());
    join_all(others.map(probe)).await.into_iter().flatten().collect()
}

/// Shows the loss, and returns whether someone has confirmed it. Without a terminal, nobody can be asked.
async fn confirm(loss: &str, silent: &[String], yes: bool) -> anyhow::Result<bool> {
    note(format!("{loss} All later jobs, results, secrets, datasets and users will be lost."));
    if !silent.is_empty() {
        note(format!(
            "These controllers did not answer: {}. If they are only cut off from this machine, they may still be working.",
            silent.join(", ")
        ));
    }
    if yes {
        return Ok(true);
    }
    if !io::stdin().is_terminal() {
        note(
            "warning: without --yes, this rebuild is undone if the old cluster turns out to be working",
        );
        return Ok(false);
    }
    note("Replace the cluster? Type yes to continue:");
    let (sender, answer) = oneshot::channel();
    // The runtime would wait for a blocking task, also after Ctrl-C.
    std::thread::spawn(move || sender.send(io::stdin().lines().next()));
    let answer = answer.await?.transpose()?.unwrap_or_default();
    ensure!(answer.trim().eq_ignore_ascii_case("yes"), "nothing was changed");
    Ok(true)
}

async fn new_machine(
    layout: &Layout,
    args: &InitArgs,
    backup: &Path,
) -> anyhow::Result<(Settings, State)> {
    let management = read_management(backup)?;
    ensure!(
        crate::is_root() || !management.isolated,
        "root set up this cluster, so restore it with sudo"
    );
    let State { members, candidates, names, .. } = load(&backup.join(backups::STATE))?;
    let mut settings = options::new(layout, &args.machine, None)?;
    settings.endpoint = Some(options::endpoint(&args.machine, &[])?);
    files::install_management(layout, &management).await?;
    let state = State { members, candidates, names, ..files::install_program(layout)? };
    Ok((options::change(settings, &args.machine)?, state))
}

fn read_management(backup: &Path) -> anyhow::Result<Management> {
    load(&backup.join(Management::FILE))
        .context("--restore takes one of the directories in a machine's /var/lib/drigs/backups")
}

async fn check_lost(layout: &Layout, settings: &Settings, state: &State) -> anyhow::Result<()> {
    let probe = async |address: &String| {
        let cluster = Cluster::new(layout, settings, std::slice::from_ref(address))?;
        let status = timeout(PROBE_TIMEOUT, cluster.api.status(Consistency::Linearizable)).await;
        ensure!(
            !matches!(status, Ok(Ok(_))),
            "the cluster still works, and answers at {address}; to replace it anyway, first stop DRIGS on all its machines"
        );
        Ok(())
    };
    join_all(state.members.iter().chain(&state.candidates).map(probe)).await.into_iter().collect()
}

/// Creates a controller's data directory from a backup, beside the current one. Says what the backup lacks.
async fn unpack(
    layout: &Layout,
    cluster: &Cluster,
    backup: &Path,
    address: &str,
) -> anyhow::Result<String> {
    ensure!(
        read_management(backup)?.ca == fs::read_to_string(layout.ca())?,
        "this machine belongs to another cluster than the backup; run `drigs leave` first"
    );
    let (keys, dir): (KeyFiles, _) = (load(&backup.join(backups::KEYS))?, layout.restoring());
    note(format!("reading {}", backup.display()));
    remove(&dir)?;
    let mut restore = cluster.drigs(["cluster", "restore", "--adopt-workers", "-o", "json"]);
    restore
        .args([format!("--id={RESTORED_ID}"), format!("--peers={RESTORED_ID}={address}")])
        .arg("--data-dir")
        .arg(&dir);
    let restored: Value =
        serde_json::from_str(&output(restore.arg(backup.join(backups::DATA))).await?)?;
    let taken_at = restored["backup"]["taken_at"].as_str().context("the backup has no time")?;
    create_dir(&dir.join("secret-keys"), Readers::Owner)?;
    for (name, text) in keys.files {
        ensure!(!name.contains('/'), "{} in the backup is damaged", backups::KEYS);
        write(&dir.join("secret-keys").join(name), text, Readers::Owner)?;
    }
    files::hand_to_controller(&dir).await?;
    Ok(format!("The backup was taken at {}.", age(taken_at)))
}
