//! Rebuilds a cluster on this machine, from a backup or from its own controller's data. The other machines follow by themselves.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, bail, ensure};
use futures::future::join_all;
use tokio::time::timeout;

use super::{create, files, options};
use crate::{
    agent::{backups, controller},
    args::InitArgs,
    cluster::Cluster,
    layout::{Layout, Readers, create_dir, load, remove, rename, save, write},
    note,
    process::output,
    records::{Settings, State},
    service::Service,
    services::Services,
};
use drigs_client::api::{
    Api as _, Consistency,
    machines::{KeyFiles, Management},
};

/// Time for which each machine is asked whether the cluster still works.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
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
    let id = match &args.restore {
        Some(backup) => unpack(layout, &cluster, backup, &address).await?,
        None => state.controller.as_ref().map(|it| it.id).context(
            "this machine has no copy of the state; recover on one that has, or use --restore",
        )?,
    };
    let mut services = Services::new(layout, settings.foreground);
    services.stop_all().await?;
    let result = async {
        let _lock = layout.lock_for_agent()?.context(STILL_RUNNING)?;
        // The state goes first, because the agent retires a data directory that the state does not name.
        state.candidates.extend(state.members.clone());
        if args.restore.is_some() {
            state.begin_with(id, address);
            save(&layout.state(), &state, Readers::Owner)?;
            controller::retire(layout)?;
            return rename(&layout.restoring(), &layout.controller());
        }
        let mut recover = cluster.drigs(["cluster", "recover", "--yes", "--data-dir"]);
        let recovered = output(recover.arg(layout.controller())).await;
        files::hand_to_controller(&layout.controller()).await?;
        recovered.map(drop)
    }
    .await;
    if result.is_err() && !is_new && !settings.foreground {
        services.start(Service::Machine).await?;
    }
    result.map(|()| settings)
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
    let State { members, candidates, .. } = load(&backup.join(backups::STATE))?;
    let mut settings = options::new(layout, &args.machine, None)?;
    settings.endpoint = Some(options::endpoint(&args.machine, &[])?);
    files::install_management(layout, &management).await?;
    let state = State { members, candidates, ..files::install_program(layout)? };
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

/// Creates a controller's data directory from a backup, beside the current one. Returns the controller's id.
async fn unpack(
    layout: &Layout,
    cluster: &Cluster,
    backup: &Path,
    address: &str,
) -> anyhow::Result<u64> {
    ensure!(
        read_management(backup)?.ca == fs::read_to_string(layout.ca())?,
        "this machine belongs to another cluster than the backup; run `drigs leave` first"
    );
    let (keys, dir): (KeyFiles, _) = (load(&backup.join(backups::KEYS))?, layout.restoring());
    note(format!("restoring {}; changes after that backup are lost", backup.display()));
    remove(&dir)?;
    let mut restore = cluster.drigs(["cluster", "restore", "--adopt-workers", "--id=1"]);
    restore.arg(format!("--peers=1={address}")).arg("--data-dir").arg(&dir);
    output(restore.arg(backup.join(backups::DATA))).await?;
    create_dir(&dir.join("secret-keys"), Readers::Owner)?;
    for (name, text) in keys.files {
        ensure!(!name.contains('/'), "{} in the backup is damaged", backups::KEYS);
        write(&dir.join("secret-keys").join(name), text, Readers::Owner)?;
    }
    files::hand_to_controller(&dir).await.map(|()| 1)
}
