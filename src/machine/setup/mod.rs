//! `drigs init` and `drigs join`. Each prepares the machine's files in its own way; the steps around that are the same.

mod adopt;
mod create;
mod enrol;
mod files;
mod finish;
mod options;
mod repair;
mod restore;
mod source;
mod tools;

use std::{fs::File, time::Duration};

use anyhow::{Context as _, bail, ensure};
use tokio::time::{Instant, sleep};

use self::finish::Purpose;
use crate::{
    args::{InitArgs, JoinArgs, MachineArgs},
    layout::{Layout, Readers, load, load_if_present, remove, save},
    leave, locate, network, note,
    records::{POLL_INTERVAL, Settings, State, Status, current_status},
    service::{Found, Service},
    services::Services,
    systemd, tenancy, termination,
};

const START_TIMEOUT: Duration = Duration::from_secs(180);
/// Time for which a working machine waits for its role. Copying job data to a new voter can take longer.
const ROLE_TIMEOUT: Duration = Duration::from_secs(45);
/// Time after which a command says why the machine does not work yet.
const EXPLAIN_AFTER: Duration = Duration::from_secs(20);
const MAX_AGENT_FAILURES: u32 = 10;

pub async fn init(args: InitArgs, daemons: &clap::Command) -> anyhow::Result<()> {
    let rebuilds = args.recover || args.restore.is_some();
    ensure!(rebuilds || !args.yes, "--yes is only for --recover and --restore");
    let prepare = async |layout: &Layout, known: Option<Settings>| {
        if rebuilds {
            return restore::rebuild(layout, &args, known).await;
        }
        match known {
            Some(settings) => create::check_unchanged(layout, &args).map(|()| settings),
            None => {
                free_ports(&args.machine).await?;
                create::cluster(layout, &args).await
            }
        }
    };
    run(&args.machine, daemons, Purpose { invites: !rebuilds, rebuilds }, prepare).await
}

pub async fn join(mut args: JoinArgs, daemons: &clap::Command) -> anyhow::Result<()> {
    if args.program.is_some() || !args.moved.is_empty() {
        options::check_variables(&args.machine, daemons)?;
        repair::run(&mut args).await?;
        // With --foreground, the command goes on to run the machine.
        if !args.machine.foreground
            || locate::layout(args.machine.dir.dir.as_deref())?.is_agent_running()
        {
            return Ok(());
        }
    }
    let line = args.line.as_deref().map(enrol::read_line).transpose()?;
    if args.ephemeral {
        args.machine.worker_env.push(("DRIGS_EPHEMERAL".into(), "true".into()));
    }
    let prepare = async |layout: &Layout, known: Option<Settings>| match known {
        Some(settings) => {
            let settings = enrol::again(layout, &args, line, settings)?;
            if args.moved_data {
                repair::accept_moved_data(layout).await?;
            }
            Ok(settings)
        }
        None if args.moved_data => bail!(
            "no machine is set up in {}; make that a link to the moved directory",
            layout.root.display()
        ),
        None => {
            if line.is_some() {
                free_ports(&args.machine).await?;
            }
            enrol::machine(layout, &args, line).await
        }
    };
    run(&args.machine, daemons, Purpose::default(), prepare).await
}

async fn run(
    args: &MachineArgs,
    daemons: &clap::Command,
    purpose: Purpose,
    prepare: impl AsyncFnOnce(&Layout, Option<Settings>) -> anyhow::Result<Settings>,
) -> anyhow::Result<()> {
    if args.foreground {
        drigs_client::command_line::conceal_credentials()?;
    }
    let (layout, stop) = (locate::layout(args.dir.dir.as_deref())?, termination()?);
    options::check_variables(args, daemons)?;
    let existed = layout.root.exists();
    let (lock, known) = open(&layout, args).await?;
    let changed = known.clone().map(|known| options::change(known, args)).transpose()?;
    // A second command only changes the settings of a machine that runs in the foreground.
    let is_guest = known.as_ref().is_some_and(|it| it.foreground) && layout.is_agent_running();
    let mut services = (!is_guest).then(|| Services::new(&layout, args.foreground)).transpose()?;
    // After a power cut, the other machines may take any time to return.
    let resumes = args.foreground && !is_guest && known.is_some() && known == changed;
    changed.iter().filter(|_| !resumes && !purpose.rebuilds).try_for_each(tenancy::check_choice)?;
    let address = |it: &Option<Settings>| Some(it.as_ref()?.endpoint.as_ref()?.address());
    if let Some(own) = address(&changed).filter(|own| Some(own) != address(&known).as_ref()) {
        let State { mut members, .. } = load(&layout.state())?;
        members.retain(|it| Some(it) != address(&known).as_ref());
        options::check_loopback(&own, &members)?;
    }
    let endpoint = |it: &Option<Settings>| it.as_ref()?.endpoint.clone();
    if let Some((old, new)) = endpoint(&known).zip(endpoint(&changed)) {
        options::check_new_ports(&old, &new)?;
    }
    let work = async {
        let mut settings = prepare(&layout, changed).await?;
        if known.is_none() {
            tenancy::set_default(&mut settings);
        }
        network::store(&layout, &args.worker_env, &settings)?;
        if !args.no_tools {
            tools::install_missing(&layout, &network::variables(&layout, &settings)).await;
        }
        activate(&layout, &settings, services.as_mut()).await?;
        if resumes && !purpose.rebuilds && !settings.needs_policies {
            note(format!("starting {}", settings.name));
            return Ok(None);
        }
        let status = wait(&layout, &settings, purpose, services.as_mut()).await?;
        anyhow::Ok(Some((finish::set_policies(&layout, settings).await?, status)))
    };
    let finished = match stop.run_until_cancelled(work).await.context("interrupted").flatten() {
        Ok(None) => Ok(()),
        Ok(Some((settings, status))) => finish::report(&layout, &settings, status, purpose).await,
        Err(error) => {
            if let Err(error) = undo(&layout, args, purpose, known).await {
                note(format!("cannot clean up: {error:#}; run `drigs leave --force`"));
            }
            if !existed {
                let _ = std::fs::remove_dir(&layout.root);
            }
            return Err(error);
        }
    };
    drop(lock);
    let Some(mut services) = services.filter(|_| args.foreground) else { return finished };
    finished.unwrap_or_else(|error| note(format!("warning: {error:#}")));
    while stop.run_until_cancelled(sleep(4 * POLL_INTERVAL)).await.is_some()
        && layout.settings().exists()
    {
        services.start(Service::Machine).await?;
    }
    services.stop_all().await
}

/// Stops what a shared home has started on a new machine.
async fn free_ports(args: &MachineArgs) -> anyhow::Result<()> {
    if args.foreground { Ok(()) } else { systemd::stop_foreign().await }
}

/// Locks the directory, and returns the settings of a machine that is already set up.
async fn open(layout: &Layout, args: &MachineArgs) -> anyhow::Result<(File, Option<Settings>)> {
    files::check_directory(layout)?;
    let known: Option<Settings> = load_if_present(&layout.settings())?;
    match known.as_ref().map(|it| it.foreground) {
        Some(true) => ensure!(
            args.foreground || layout.is_agent_running(),
            "this machine was set up with --foreground, and is not running; add that flag"
        ),
        Some(false) if args.foreground => bail!("systemd runs this machine; omit --foreground"),
        None if args.foreground => {}
        Some(false) | None => systemd::check(layout, args.adopt.is_some()).await?,
    }
    let lock = files::lock_directory(layout)?;
    let known = load_if_present(&layout.settings())?;
    if known.is_none() {
        files::claim(layout, args.adopt.is_some())?;
    }
    Ok((lock, known))
}

/// Stores the settings, and starts the agent.
async fn activate(
    layout: &Layout,
    settings: &Settings,
    services: Option<&mut Services>,
) -> anyhow::Result<()> {
    if settings.endpoint.is_some() {
        files::create_account().await?;
    }
    // In this order, because the marker permits deleting everything.
    save(&layout.settings(), settings, Readers::Owner)?;
    remove(&layout.incomplete())?;
    remove(&layout.status())?;
    if !settings.foreground {
        systemd::install(layout).await?;
    }
    match services {
        Some(services) => services.start(Service::Machine).await.map(drop),
        None => Ok(()),
    }
}

/// Waits until the machine works with these settings, and has its role.
async fn wait(
    layout: &Layout,
    settings: &Settings,
    purpose: Purpose,
    mut services: Option<&mut Services>,
) -> anyhow::Result<Status> {
    let (started, mut failures, mut has_explained) = (Instant::now(), 0, false);
    note(format!("waiting for {} to start", settings.name));
    loop {
        sleep(POLL_INTERVAL).await;
        if let Some(services) = services.as_mut().filter(|_| !layout.status().exists()) {
            failures += u32::from(services.start(Service::Machine).await? == Found::Failed);
            let log = services.log(Service::Machine);
            ensure!(
                failures < MAX_AGENT_FAILURES,
                "the machine agent fails; the cause is in {log}"
            );
        }
        let status = current_status(layout, settings)?.unwrap_or_default();
        let works = status.role.is_some() && (status.fault.is_none() || purpose.rebuilds);
        let has_role = status.roles_settled || settings.endpoint.is_none();
        if works && (has_role || started.elapsed() > ROLE_TIMEOUT) {
            return Ok(status);
        }
        if !works
            && status.fault.is_some()
            && started.elapsed() > EXPLAIN_AFTER
            && !std::mem::replace(&mut has_explained, true)
        {
            let causes = status.fault.iter().chain(&status.problems);
            causes.for_each(|it| note(format!("still waiting: {it}")));
        }
        if !works && status.is_failing || started.elapsed() > START_TIMEOUT {
            let fault = status.fault.unwrap_or_else(|| String::from("its agent does not respond"));
            status.problems.iter().filter(|it| **it != fault).for_each(note);
            bail!("{} does not work: {fault}", settings.name);
        }
    }
}

async fn undo(
    layout: &Layout,
    args: &MachineArgs,
    purpose: Purpose,
    known: Option<Settings>,
) -> anyhow::Result<()> {
    match (known, load_if_present::<Settings>(&layout.settings())?) {
        (Some(known), _) => {
            if save(&layout.settings(), &known, Readers::Owner)? {
                note("returning to the previous settings");
            }
            Ok(())
        }
        (None, None) => files::delete(layout, args.adopt.is_some()),
        (None, Some(_)) if args.adopt.is_some() => {
            note("the machine stays adopted, with all its data; run the command again to continue");
            Ok(())
        }
        (None, Some(settings)) => {
            note("removing this machine again");
            leave::abandon(layout, settings, purpose.rebuilds).await
        }
    }
}
