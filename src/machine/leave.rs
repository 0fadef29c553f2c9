//! `drigs leave`: hands over the machine's controller, removes its worker from the cluster, and uninstalls it.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    agent::backups::Backups,
    args::LeaveArgs,
    cluster::Cluster,
    job_dirs,
    jobs::{running_jobs, stop_jobs, store_output_files},
    layout::{Layout, Readers, create_dir, load, remove, rename, save},
    lineage, locate,
    login::Login,
    note,
    records::{POLL_INTERVAL, Settings, State, Status, current_status},
    systemd, termination,
};
use drigs_client::api::{Api as _, Consistency, machines::Management};
use drigs_core::model::ProblemKind;
use drigs_worker::system::machine::host_name;

/// What the cluster has confirmed that it has without this machine. Only that may be deleted.
#[derive(Clone, Copy, Default)]
struct Confirmed {
    /// The state, the job data and the keys.
    data: bool,
    backups: bool,
}

/// Time for other machines to take over the controller's vote and job data.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1800);
/// Time for which a forced departure tries an orderly one.
const FORCED_TIMEOUT: Duration = Duration::from_secs(90);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
const CONTACT_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn run(args: LeaveArgs) -> anyhow::Result<()> {
    let (layout, stop) = (locate::layout(args.dir.dir.as_deref())?, termination()?);
    let dir = layout.root.display();
    if !layout.settings().try_exists().with_context(|| format!("cannot read {dir}"))? {
        let hint = if crate::is_root() { "" } else { "; if root set it up, use sudo" };
        note(format!("nothing to do: no machine is set up in {dir} (--dir names another){hint}"));
        return Ok(());
    }
    let _lock = layout.lock_for_command()?;
    let (settings, damage) = match load::<Settings>(&layout.settings()) {
        Ok(settings) => (settings, None),
        Err(error) if args.force => {
            let foreground = systemd::check(&layout, false).await.is_err();
            (Settings { name: host_name(), foreground, ..Settings::default() }, Some(error))
        }
        Err(error) => bail!("{error:#}; add --force to remove this machine anyway"),
    };
    let name = &settings.name;
    ensure!(
        args.force || running_jobs(&layout) == 0,
        "jobs run on this machine; wait for them with `drigs worker drain --wait {name}`, or add --force to restart them elsewhere"
    );
    let limit = if args.force { FORCED_TIMEOUT } else { HANDOVER_TIMEOUT };
    // The login may know only this machine, so it learns the others while this one still answers.
    let login = Login::of_caller().ok().filter(|_| settings.endpoint.is_some());
    let refresh = async || match &login {
        Some(login) => matches!(timeout(LOGIN_TIMEOUT, login.refresh(&layout)).await, Ok(true)),
        None => false,
    };
    refresh().await;
    let result = match damage {
        Some(error) => Some(Err(error)),
        None => stop.run_until_cancelled(withdraw(&layout, settings.clone(), limit)).await,
    };
    let confirmed = match result.context("interrupted").flatten() {
        Ok(confirmed) => confirmed,
        Err(error) if args.force && !stop.is_cancelled() => {
            note(format!(
                "warning: {error:#}; if the cluster continues, run `drigs worker delete {name}` there"
            ));
            Confirmed::default()
        }
        Err(error) => {
            save(&layout.settings(), &Settings { leaving: false, ..settings }, Readers::Owner)?;
            bail!("{error:#}; the machine stays in the cluster, unless you add --force");
        }
    };
    stop_everything(&layout, &settings).await?;
    let has_login = refresh().await;
    let archive = clear(&layout, confirmed)?;
    if settings.endpoint.is_some() {
        note(match has_login {
            true => {
                "your login here stays valid; `drigs whoami` names its token for `drigs token delete`"
            }
            false => {
                "to use the cluster from here, ask an admin for the line of `drigs user create NAME`"
            }
        });
    }
    note(format!("{name} has left; its remaining data is in {}", archive.display()));
    Ok(())
}

/// Removes a new machine that did not start to work.
pub async fn abandon(layout: &Layout, settings: Settings, is_restored: bool) -> anyhow::Result<()> {
    let State { members, .. } = load(&layout.state())?;
    let is_first = settings.endpoint.as_ref().is_some_and(|own| members == [own.address()]);
    if !is_first && let Err(error) = withdraw(layout, settings.clone(), FORCED_TIMEOUT).await {
        let has_controller = load::<State>(&layout.state())?.controller.is_some();
        ensure!(!has_controller, "the cluster may need this machine's controller: {error:#}");
    }
    stop_everything(layout, &settings).await?;
    // The lab's users and machines may already have used a restored cluster.
    if is_restored {
        return clear(layout, Confirmed::default()).map(drop);
    }
    remove_entries(layout, &new_archive(layout))
}

/// Empties the stopped machine's directory, and returns the new directory in it with all that must stay.
fn clear(layout: &Layout, confirmed: Confirmed) -> anyhow::Result<PathBuf> {
    let archive = new_archive(layout);
    create_dir(&archive, Readers::Owner)?;
    let mut kept = vec![layout.set_aside()];
    kept.extend((!confirmed.backups).then(|| layout.backups()));
    if !confirmed.data {
        kept.extend([layout.controller(), layout.retired(), layout.controller_config()]);
        lineage::make_restorable(layout, &archive)?;
    }
    // A link stays too, because its disk may not be mounted.
    kept.retain(|it| it.symlink_metadata().is_ok() && fs::remove_dir(it).is_err());
    for path in kept {
        let target = archive.join(path.strip_prefix(&layout.root)?);
        rename(&path, &target)?;
        note(format!(
            "kept {}, because the cluster may lack it; it holds keys of the cluster",
            target.display()
        ));
    }
    if layout.worker().symlink_metadata().is_ok() {
        rename(&layout.worker(), &archive.join("worker"))?;
    }
    remove_entries(layout, &archive).map(|()| archive)
}

fn new_archive(layout: &Layout) -> PathBuf {
    layout.root.join(jiff::Timestamp::now().strftime("left-%Y%m%dT%H%M%S").to_string())
}

/// Deletes the machine's files. Programs that still run are moved to `archive`, so that the machine can join again.
fn remove_entries(layout: &Layout, archive: &Path) -> anyhow::Result<()> {
    layout.entries().iter().try_for_each(|path| match remove(path) {
        Err(_) if *path == layout.programs() && has_only_deleted_files(path) => {
            create_dir(archive, Readers::Owner)?;
            rename(path, &archive.join("programs"))
        }
        removed => removed,
    })
}

/// NFS keeps a deleted program as `.nfs…` while it runs, as this one may. Its directory cannot be removed until then.
fn has_only_deleted_files(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(mut all) => all.all(|it| it.is_ok_and(|it| has_only_deleted_files(&it.path()))),
        Err(_) => path.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b".nfs")),
    }
}

/// Ends the machine's membership, while its agent still runs.
async fn withdraw(
    layout: &Layout,
    mut settings: Settings,
    limit: Duration,
) -> anyhow::Result<Confirmed> {
    ensure!(layout.is_agent_running(), "DRIGS is not running here (`drigs join` starts it)");
    // The identity may be another machine's, which must stay in the cluster.
    let is_duplicate = || load::<Status>(&layout.status()).is_ok_and(|it| it.is_duplicate);
    if is_duplicate() {
        return Ok(Confirmed::default());
    }
    let connect = |settings: &Settings| {
        Cluster::new(layout, settings, &load::<State>(&layout.state())?.members)
    };
    if let Some(own) = load::<State>(&layout.state())?.controller {
        let view = timeout(CONTACT_TIMEOUT, connect(&settings)?.api.cluster()).await;
        let view = view.ok().context("the cluster does not answer")??;
        ensure!(view.leader.is_some(), "the cluster has no leader");
        ensure!(
            view.members.iter().any(|it| it.id != own.id && it.reachable == Some(true)),
            "no other machine can take over the controller, so leaving would end the cluster"
        );
        note("handing over the controller");
    }
    store_output_files(layout, limit).await;
    settings.leaving = true;
    save(&layout.settings(), &settings, Readers::Owner)?;
    let deadline = Instant::now() + limit;
    while current_status(layout, &settings)?.is_none_or(|it| it.has_controller) {
        ensure!(
            Instant::now() < deadline,
            "no other machine has taken over the controller; see `drigs cluster machines`"
        );
        sleep(POLL_INTERVAL).await;
    }
    if is_duplicate() {
        return Ok(Confirmed::default());
    }
    // The cluster restarts a removed worker's jobs at once.
    stop_jobs(layout).await?;
    note(
        "removing the worker; the cluster first waits for its lease to expire, by default for 20 s",
    );
    let cluster = connect(&settings)?;
    cluster.machines.on_any(|at| cluster.machines.leave(at, &settings.machine)).await?;
    Ok(confirm(layout, &settings, &cluster).await.unwrap_or_else(|error| {
        note(format!("warning: cannot ask the cluster what it has: {error:#}"));
        Confirmed::default()
    }))
}

/// Asks the cluster that the machine has just left.
async fn confirm(
    layout: &Layout,
    settings: &Settings,
    cluster: &Cluster,
) -> anyhow::Result<Confirmed> {
    if settings.endpoint.is_none() {
        return Ok(Confirmed { data: !layout.retired().exists(), backups: false });
    }
    let Management { backup_every, .. } = load(&layout.management())?;
    let problems = cluster.api.status(Consistency::Linearizable).await?.problems;
    let mut others = cluster.machines.on_any(|at| cluster.machines.list(at, &())).await?;
    others.retain(|it| it.online && !it.report.leaving);
    let lacks_data =
        |id| problems.iter().any(|it| it.is(ProblemKind::Storage) && it.controller == id);
    let data = others.iter().any(|it| it.controller_ready && !lacks_data(it.report.controller));
    let own = Backups::new(layout.clone()).newest().unwrap_or_default();
    let mut backups = others.iter().filter_map(|it| it.report.backup_at);
    Ok(Confirmed { data, backups: data && backups.any(|at| own.since(at) <= backup_every) })
}

async fn stop_everything(layout: &Layout, settings: &Settings) -> anyhow::Result<()> {
    if !settings.foreground {
        systemd::uninstall(layout).await?;
    }
    // This ends an agent in the foreground, and its command.
    remove(&layout.settings())?;
    let deadline = Instant::now() + FORCED_TIMEOUT;
    while layout.is_agent_running() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    let stopped = stop_jobs(layout).await;
    if stopped.is_err() {
        // Let the command be repeated.
        save(&layout.settings(), settings, Readers::Owner)?;
    }
    stopped.and_then(|()| job_dirs::release(layout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_cluster_has_confirmed_is_deleted() {
        for (data, backups) in [(false, false), (true, false), (true, true)] {
            let dir = tempfile::tempdir().unwrap();
            let layout = Layout::at(dir.path().to_owned());
            let stays = [
                ("worker", true),
                ("set-aside", true),
                ("backups", !backups),
                ("controller", !data),
                ("controller-retired", !data),
                ("controller-config", !data),
                ("programs", false),
            ];
            for (name, _) in stays {
                fs::create_dir_all(dir.path().join(name).join("data")).unwrap();
            }
            let archive = clear(&layout, Confirmed { data, backups }).unwrap();
            assert_eq!(stays.map(|(name, _)| (name, archive.join(name).exists())), stays);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }
}
