//! `drigs leave`: hands over the machine's controller, removes its worker from the cluster, and uninstalls it.

use std::{fs, time::Duration};

use anyhow::{Context as _, bail, ensure};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    args::LeaveArgs,
    cluster::{Cluster, drigs},
    layout::{Layout, Readers, create_dir, load, remove, rename, save},
    login::Login,
    note,
    process::output,
    records::{POLL_INTERVAL, Settings, State, Status, current_status},
    systemd, termination,
};
use drigs_client::api::Api as _;
use drigs_worker::system::machine::host_name;

/// Time for other machines to take over the controller's vote and job data.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1800);
/// Time for which a forced departure tries an orderly one.
const FORCED_TIMEOUT: Duration = Duration::from_secs(90);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
const CONTACT_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn run(args: LeaveArgs) -> anyhow::Result<()> {
    let (layout, stop) = (Layout::of(args.dir.dir.as_deref())?, termination()?);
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
    let mut kept = vec![layout.worker(), layout.retired(), layout.set_aside()];
    match result.context("interrupted").flatten() {
        Ok(()) => kept.truncate(1),
        Err(error) if args.force && !stop.is_cancelled() => {
            note(format!(
                "warning: {error:#}; if the cluster continues, run `drigs worker delete {name}` there"
            ));
            kept.extend([layout.controller(), layout.controller_config(), layout.backups()]);
        }
        Err(error) => {
            save(&layout.settings(), &Settings { leaving: false, ..settings }, Readers::Owner)?;
            bail!("{error:#}; the machine stays in the cluster, unless you add --force");
        }
    }
    stop_everything(&layout, &settings).await?;
    let has_login = refresh().await;
    let archive =
        layout.root.join(jiff::Timestamp::now().strftime("left-%Y%m%dT%H%M%S").to_string());
    create_dir(&archive, Readers::Owner)?;
    for path in kept.iter().filter(|it| it.exists()) {
        rename(path, &archive.join(path.strip_prefix(&layout.root)?))?;
    }
    layout.entries().iter().try_for_each(|it| remove(it))?;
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
pub async fn abandon(layout: &Layout, settings: Settings) -> anyhow::Result<()> {
    let State { members, .. } = load(&layout.state())?;
    let is_first = settings.endpoint.as_ref().is_some_and(|own| members == [own.address()]);
    if !is_first && let Err(error) = withdraw(layout, settings.clone(), FORCED_TIMEOUT).await {
        let has_controller = load::<State>(&layout.state())?.controller.is_some();
        ensure!(!has_controller, "the cluster may need this machine's controller: {error:#}");
    }
    stop_everything(layout, &settings).await?;
    layout.entries().iter().try_for_each(|it| remove(it))
}

/// Returns the number of attempts that run here, or whose results the cluster does not have yet.
pub fn running_jobs(layout: &Layout) -> usize {
    let entries = fs::read_dir(layout.worker().join("attempts")).into_iter().flatten().flatten();
    let is_attempt = |name: &str| name.parse::<drigs_core::model::AttemptId>().is_ok();
    entries.filter(|it| it.file_name().to_str().is_some_and(is_attempt)).count()
}

/// Ends the machine's membership, while its agent still runs.
async fn withdraw(layout: &Layout, mut settings: Settings, limit: Duration) -> anyhow::Result<()> {
    ensure!(layout.is_agent_running(), "DRIGS is not running here (`drigs join` starts it)");
    // The identity is another machine's, which must stay in the cluster.
    let is_duplicate = || load::<Status>(&layout.status()).is_ok_and(|it| it.is_duplicate);
    if is_duplicate() {
        return Ok(());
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
        return Ok(());
    }
    // The cluster restarts a removed worker's jobs at once.
    stop_jobs(layout).await?;
    note(
        "removing the worker; the cluster first waits for its lease to expire, by default for 20 s",
    );
    let client = connect(&settings)?.machines;
    Ok(client.on_any(|at| client.leave(at, &settings.machine)).await?)
}

async fn stop_everything(layout: &Layout, settings: &Settings) -> anyhow::Result<()> {
    if !settings.foreground {
        systemd::uninstall().await?;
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
    stopped
}

pub async fn stop_jobs(layout: &Layout) -> anyhow::Result<()> {
    if layout.worker().join("attempts").exists() {
        output(drigs(layout, ["worker", "stop-all", "--data-dir"]).arg(layout.worker())).await?;
    }
    Ok(())
}
