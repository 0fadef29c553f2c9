//! `drigs join --program`, `--moved` and `--moved-data`: repairs that change only this machine's files, and so need no quorum.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::ffi::OsStrExt as _,
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use super::{files, options};
use crate::{
    agent::{self, controller},
    args::JoinArgs,
    layout::{Layout, Readers, link, load, load_if_present, remove, save},
    locate, note, programs,
    records::{Endpoint, POLL_INTERVAL, Settings, State, current_status},
    service::Service,
    services::Services,
};
use drigs_client::package;
use drigs_core::model::Collect as _;
use drigs_worker::agent::connection::identity::Identity;

/// Time for which a new program must run without an obvious failure.
const WATCH_PERIOD: Duration = Duration::from_secs(8);
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Time after which an agent that does not stop is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(45);
const STOP_INTERVAL: Duration = Duration::from_millis(50);

pub async fn run(args: &mut JoinArgs) -> anyhow::Result<()> {
    let layout = locate::layout(args.machine.dir.dir.as_deref())?;
    let settings: Settings = load_if_present(&layout.settings())?.with_context(|| {
        format!("no machine is set up in {}; --dir names another", layout.root.display())
    })?;
    let _lock = layout.lock_for_command()?;
    let hosts = args.moved.clone().into_map();
    ensure!(hosts.len() == args.moved.len(), "--moved names a machine twice");
    args.machine.address = hosts.get(&settings.name).cloned();
    if let Some((host, own)) = args.machine.address.clone().zip(settings.endpoint.clone()) {
        ensure!(
            Endpoint { host: host.clone(), ..own }.is_local(),
            "--moved gives {} the address {host}, which is not an address of this machine; `ip -brief address` lists them",
            settings.name
        );
    }
    let (settings, old) =
        (options::change(settings, &args.machine)?, load::<State>(&layout.state())?);
    new_addresses(&hosts, &settings, &old)?;
    if args.program.is_some() {
        crate::tenancy::check_choice(&settings)?;
    }
    let program = match &args.program {
        Some(file) => Some(add_program(&layout, file, &old).await.with_context(|| {
            format!("nothing was changed, because {} cannot be used", file.display())
        })?),
        None => None,
    };
    let restarts = !settings.foreground || layout.is_agent_running();
    change(&layout, &settings, |state| {
        if !hosts.is_empty() {
            move_machines(&layout, &new_addresses(&hosts, &settings, state)?, state)?;
        }
        if let Some(program) = &program {
            (state.program, state.controller_program) = (program.clone(), program.clone());
        }
        save(&layout.settings(), &settings, Readers::Owner).map(drop)
    })
    .await?;
    if let Some(program) = program.as_ref().filter(|_| restarts)
        && let Err(error) = watch(&layout, &settings, program).await
    {
        let back = |state: &mut State| {
            (state.program, state.controller_program) = (old.program, old.controller_program);
            Ok(())
        };
        change(&layout, &settings, back).await?;
        bail!("returned to the previous program, because with the new one {error:#}");
    }
    if program.is_some() {
        note(format!("{} has the new program; the other machines keep theirs", settings.name));
    }
    if !hosts.is_empty() {
        note(format!(
            "{} has the new addresses. Repeat this on every machine; the cluster continues once most voters have them. \
             Then `sudo drigs join` renews your login, and `drigs user create NAME` those of others",
            settings.name
        ));
    }
    Ok(())
}

/// Lets the daemons accept their data directories on another disk.
pub async fn accept_moved_data(layout: &Layout) -> anyhow::Result<()> {
    // The link names the directory in which the machine last ran. Cached environments contain that path too.
    let program = fs::read_link(layout.agent_program())
        .context("the move has not kept symbolic links; use `mv` or `cp -a`")?;
    if let Some(old) = program.ancestors().nth(3).filter(|it| !layout.is_at(it)) {
        bail!(
            "nothing was changed; first replace {} with a link to {}",
            old.display(),
            layout.root.display()
        );
    }
    let is_worker_moved = Identity::check_home(&layout.worker()).is_err();
    if is_worker_moved {
        note("checking that the original does not run");
        ensure!(
            !agent::has_twin(layout.clone()).await?,
            "nothing was changed, because the original still runs. Stop DRIGS before you move its data; to make this copy a machine of its own, run `drigs leave`, and join again"
        );
    }
    // The worker's file goes last, because a waiting agent then starts both daemons.
    if controller::is_copied(layout) {
        files::forget_home(&layout.controller().join("node.json"))?;
    }
    if is_worker_moved {
        files::forget_home(&layout.worker().join("worker.json"))?;
    }
    Ok(())
}

async fn add_program(layout: &Layout, file: &Path, state: &State) -> anyhow::Result<String> {
    let (program, own) = (package::read(file)?, std::env::consts::ARCH);
    ensure!(
        program.architecture == own,
        "it is for {}; use the package for {own}",
        program.architecture
    );
    let hash = layout.add_program(&program.bytes)?;
    programs::check_level(layout, &hash, state).await.map(|()| hash)
}

/// Returns the new address of each named candidate. Ports stay.
fn new_addresses(
    hosts: &BTreeMap<String, String>,
    settings: &Settings,
    state: &State,
) -> anyhow::Result<BTreeMap<String, String>> {
    ensure!(
        hosts.is_empty() || !state.names.is_empty(),
        "this machine has not learned the names of the others, which takes DRIGS 0.5.0; run `drigs init --recover --address NEW` on one machine, and its join line with `--address NEW` on the others"
    );
    let mut moves = BTreeMap::new();
    for (name, host) in hosts {
        let Some(old) = state.names.get(name) else {
            let known = Vec::from_iter(state.names.keys().cloned()).join(", ");
            bail!("--moved names {name}, but the machines that may run a controller are {known}");
        };
        let port = old.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let port = port.with_context(|| format!("{name} has the invalid address {old}"))?;
        moves.insert(
            name.clone(),
            Endpoint { host: host.clone(), port, http_port: 0, gateway_port: None }.address(),
        );
    }
    for (name, new) in &moves {
        let is_taken = |(other, at): &(&String, &String)| {
            *other != name && moves.get(*other).unwrap_or(at) == new
        };
        if let Some((other, _)) = state.names.iter().find(is_taken) {
            bail!("{name} and {other} would both be at {new}; give each its own address");
        }
    }
    if let Some(own) = &settings.endpoint {
        options::check_loopback(&own.address(), &Vec::from_iter(moves.values().cloned()))?;
    }
    Ok(moves)
}

fn move_machines(
    layout: &Layout,
    moves: &BTreeMap<String, String>,
    state: &mut State,
) -> anyhow::Result<()> {
    let mut moved: BTreeMap<u64, String> = load(&layout.moved()).unwrap_or_default();
    moved.extend(
        moves.iter().filter_map(|(name, to)| Some((*state.controllers.get(name)?, to.clone()))),
    );
    save(&layout.moved(), &moved, layout.config_readers())?;
    state.names.extend(moves.clone());
    state.ids.extend(moved);
    state.members = state.ids.values().cloned().collect();
    // Its own address stays until the agent has announced the new one.
    if let Some(own) = &mut state.controller {
        let announced = own.peers.remove_entry(&own.id);
        own.peers = state.ids.clone().into_iter().chain(announced).into_map();
    }
    state.candidates.extend(moves.values().cloned());
    state.worker_join.clone_from(&state.members);
    // Without this file the agent restarts the controller, which then reads the addresses.
    remove(&layout.controller_launch())
}

/// Changes the state while the agent is stopped.
async fn change(
    layout: &Layout,
    settings: &Settings,
    edit: impl FnOnce(&mut State) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut services = (!settings.foreground).then(|| Services::new(layout, false)).transpose()?;
    if let Some(services) = &mut services {
        services.stop(Service::Machine).await?;
    }
    let changed = async {
        let (_lock, mut state) = (stop_agent(layout).await?, load(&layout.state())?);
        edit(&mut state)?;
        save(&layout.state(), &state, Readers::Owner)?;
        link(&layout.agent_program(), &layout.program(&state.program))?;
        remove(&layout.status())
    }
    .await;
    if let Some(services) = &mut services {
        services.start(Service::Machine).await?;
    }
    changed
}

/// Takes the agent's lock. A command with `--foreground` starts the agent again once the lock is free.
async fn stop_agent(layout: &Layout) -> anyhow::Result<File> {
    let (started, dir) = (Instant::now(), layout.root.as_os_str().as_bytes());
    let arguments = [b"\0machine\0agent\0--dir\0", dir, b"\0"].concat();
    loop {
        if let Some(lock) = layout.lock_for_agent()? {
            return Ok(lock);
        }
        ensure!(
            started.elapsed() < 2 * STOP_TIMEOUT,
            "nothing was changed, because the machine agent does not stop"
        );
        let signal = if started.elapsed() < STOP_TIMEOUT { Signal::TERM } else { Signal::KILL };
        for entry in fs::read_dir("/proc")?.flatten() {
            let pid = entry.file_name().to_str().and_then(|it| Pid::from_raw(it.parse().ok()?));
            let is_agent =
                drigs_client::proc::read_memory_file(entry.file_name().display(), "cmdline")
                    .is_ok_and(|it| it.ends_with(&arguments));
            if let Some(pid) = pid.filter(|_| is_agent && has_lock_open(&entry.path(), layout)) {
                // It may have ended meanwhile.
                let _ = kill_process(pid, signal);
            }
        }
        sleep(STOP_INTERVAL).await;
    }
}

/// Whether a process has this very directory open. One in a container can have another at the same path.
fn has_lock_open(process: &Path, layout: &Layout) -> bool {
    let id = |path: &Path| rustix::fs::stat(path).ok().map(|it| (it.st_dev, it.st_ino));
    let (lock, open) = (id(&layout.controller_config()), fs::read_dir(process.join("fd")));
    open.into_iter().flatten().flatten().any(|it| lock.is_some() && id(&it.path()) == lock)
}

/// Fails if the agent or a daemon does not start.
async fn watch(layout: &Layout, settings: &Settings, program: &str) -> anyhow::Result<()> {
    let (started, mut running_since) = (Instant::now(), None);
    while running_since.is_none_or(|since: Instant| since.elapsed() < WATCH_PERIOD) {
        sleep(POLL_INTERVAL).await;
        // The agent rolls back by itself.
        ensure!(load::<State>(&layout.state())?.program == program, "a daemon keeps exiting");
        match current_status(layout, settings)? {
            Some(status) if status.is_failing => bail!("{}", status.fault.unwrap_or_default()),
            Some(_) => running_since = running_since.or(Some(Instant::now())),
            None => ensure!(started.elapsed() < START_TIMEOUT, "the machine agent does not start"),
        }
    }
    Ok(())
}
