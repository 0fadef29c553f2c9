//! The systemd units of a machine: system units for root, otherwise user units. Only the agent's is enabled; it starts the others.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, bail, ensure};
use tokio::process::Command;

use crate::{
    is_root,
    layout::{ACCOUNT, Layout, Readers, remove, rename, write},
    note,
    process::output,
    service::{Found, Service},
    unit_files::{HEADER, UnitFiles},
};
use drigs_client::api::machines::EXIT_DAMAGED;
use drigs_worker::system::machine::host_name;

const CONTROLLER: &str = include_str!("../../deploy/systemd/drigs-controller.service");
const WORKER: &str = include_str!("../../deploy/systemd/drigs-worker.service");
const AGENT: &str = "\
[Unit]
Description=DRIGS machine agent
Wants=network-online.target
After=network-online.target drigs-controller.service drigs-worker.service
StartLimitIntervalSec=0

[Service]
Restart=always
RestartSec=1s
OOMScoreAdjust=-800
";

/// Prefixes of the packaged settings that a generated unit replaces.
const REPLACED: [&str; 5] = ["User=", "Group=", "Environment", "ExecStart", "StateDirectory"];
/// Prefixes of the packaged settings that need no privileges.
const UNPRIVILEGED: [&str; 10] = [
    "[",
    "After=",
    "Delegate",
    "Description=",
    "ExecStopPost=",
    "KillMode=",
    "OOMPolicy=",
    "Restart",
    "StartLimit",
    "TimeoutStop",
];

/// Fails unless systemd runs, and has no other DRIGS installation. With `adopts`, one that an admin made is accepted.
pub async fn check(layout: &Layout, adopts: bool) -> anyhow::Result<()> {
    const REMEDY: &str = "add --foreground, and run that command again after each reboot";
    ensure!(
        Path::new("/run/systemd/system").exists(),
        "this machine does not run systemd; {REMEDY}"
    );
    let (own, plain) = (UnitFiles::of(layout)?, UnitFiles::plain()?);
    for (units, service) in
        [&own, &plain].into_iter().flat_map(|it| Service::ALL.map(|service| (it, service)))
    {
        let unit = units.name(service);
        let state = state(&unit).await;
        let state =
            state.with_context(|| format!("cannot reach systemd; use sudo, or {REMEDY}"))?;
        match units.dir(service) {
            Some(dir) if layout.is_at(&dir.root) || units.are_foreign() => {}
            Some(Layout { root }) => bail!(
                "this machine is set up in {0}; omit --dir to change its settings, or run `drigs leave --dir {0}` first. If you have moved that directory, make it a link to the new one",
                root.display()
            ),
            None => ensure!(
                adopts || !units.path(service).exists() && state != "active",
                "{unit} belongs to another installation; add --adopt to take that over"
            ),
        }
    }
    let has_dir =
        |it: &UnitFiles| it.dir(Service::Machine).is_some_and(|it| layout.is_at(&it.root));
    let other = own.of_other_hosts().into_iter().find(has_dir);
    if let Some(other) = other.filter(|_| layout.settings().exists() && !has_dir(&own)) {
        bail!(
            "{} belongs to the machine {}, which shares this home; choose another --dir. If that was the name of this machine, delete {}",
            layout.root.display(),
            other.host.as_deref().unwrap_or_default(),
            other.path(Service::Machine).display()
        );
    }
    Ok(())
}

pub async fn install(layout: &Layout) -> anyhow::Result<()> {
    let (units, plain) = (UnitFiles::of(layout)?, UnitFiles::plain()?);
    fs::create_dir_all(&units.directory)?;
    if units.host.is_some() {
        stop_foreign().await?;
    }
    // Plain units for the same local path can serve several machines.
    let is_pinned =
        !is_root() && (units.host.is_some() || layout.personal_host() == Some(&host_name()));
    let host = is_pinned.then(host_name);
    for service in Service::ALL {
        if plain.dir(service).is_none() {
            set_aside(&plain, service).await?;
        }
        write(
            &units.path(service),
            text(layout, &units, service, host.as_deref()),
            Readers::Everyone,
        )?;
    }
    systemctl(&["daemon-reload"]).await?;
    systemctl(&["enable", &units.name(Service::Machine)]).await?;
    let mut linger = Command::new("loginctl");
    if !is_root() && output(linger.args(["--no-ask-password", "enable-linger"])).await.is_err() {
        note(
            "warning: DRIGS runs only while you are logged in; ask for `sudo loginctl enable-linger $USER`",
        );
    }
    Ok(())
}

/// Stops the plain units of another machine that shares this home, which hold its ports here, and keeps them from starting here again.
pub async fn stop_foreign() -> anyhow::Result<()> {
    let (plain, host) = (UnitFiles::plain()?, host_name());
    if !plain.are_foreign() {
        return Ok(());
    }
    let dir = plain.path(Service::Machine).with_extension("service.d");
    let file = dir.join(format!("not-on-{host}.conf"));
    if !file.exists() {
        note(format!(
            "{} is another machine's, so {} keeps it from starting here",
            plain.name(Service::Machine),
            file.display()
        ));
        fs::create_dir_all(&dir)?;
        write(&file, format!("[Unit]\nConditionHost=!{host}\n"), Readers::Everyone)?;
    }
    for service in Service::ALL {
        stop(&plain.name(service)).await?;
    }
    Ok(())
}

pub async fn uninstall(layout: &Layout) -> anyhow::Result<()> {
    let units = UnitFiles::of(layout)?;
    for service in Service::ALL.into_iter().filter(|it| units.dir(*it).is_some()) {
        let unit = units.name(service);
        stop(&unit).await?;
        systemctl(&["disable", &unit]).await?;
        // This fails for a unit that is not loaded.
        let _ = systemctl(&["reset-failed", &unit]).await;
        remove(&units.path(service))?;
    }
    systemctl(&["daemon-reload"]).await.map(drop)
}

/// `restarts` is the unit's number of automatic restarts at the last call, which shows an exit between two calls.
pub async fn start(unit: &str, restarts: &mut Option<u64>) -> anyhow::Result<Found> {
    let count = property(unit, "NRestarts").await?.parse().ok();
    let has_restarted = std::mem::replace(restarts, count).is_some_and(|old| Some(old) < count);
    let found = match state(unit).await?.as_str() {
        "active" | "activating" if has_restarted => return Ok(Found::Failed),
        "active" => return Ok(Found::Running),
        "activating" => return Ok(Found::Restarting),
        "failed" => Found::Failed,
        _ => Found::Stopped,
    };
    systemctl(&["start", "--no-block", unit]).await.map(|_| found)
}

pub async fn exit_code(unit: &str) -> anyhow::Result<Option<i32>> {
    Ok(property(unit, "ExecMainStatus").await?.parse().ok().filter(|it| *it != 0))
}

pub async fn stop(unit: &str) -> anyhow::Result<()> {
    if state(unit).await? != "inactive" {
        systemctl(&["stop", unit]).await?;
    }
    Ok(())
}

/// Returns the command that shows a unit's log.
pub fn journal(unit: &str) -> String {
    format!(
        "journalctl {} {}",
        if is_root() { "-eu" } else { "--user -eu" },
        unit.trim_end_matches(".service")
    )
}

/// Returns the end of what a unit has logged since about the agent's last round.
pub async fn recent_log(unit: &str) -> anyhow::Result<String> {
    let mut command = Command::new("journalctl");
    command.args([if is_root() { "--unit" } else { "--user-unit" }, unit]);
    command.args(["--boot", "--since=-20s", "--lines=100", "--output=cat"]);
    tokio::time::timeout(Duration::from_secs(2), output(&mut command)).await?
}

/// Disables an earlier installation's unit, and renames its files, which could override the account.
async fn set_aside(plain: &UnitFiles, service: Service) -> anyhow::Result<()> {
    let (unit, dir) = (plain.name(service), &plain.directory);
    if systemctl(&["is-enabled", &unit]).await.is_ok() {
        systemctl(&["disable", &unit]).await?;
    }
    for name in [unit.clone(), format!("{unit}.d")] {
        let (old, new) = (dir.join(&name), dir.join(format!("{name}.previous")));
        if old.exists() {
            rename(&old, &new)?;
            note(format!("{} no longer applies, and is now {}", old.display(), new.display()));
        }
    }
    Ok(())
}

/// `host` is the only one on which the unit may start.
fn text(layout: &Layout, units: &UnitFiles, service: Service, host: Option<&str>) -> String {
    let is_root = is_root();
    let packaged = match service {
        Service::Machine => AGENT,
        Service::Controller => CONTROLLER,
        Service::Worker => WORKER,
    };
    let rename = |text: String, it: Service| {
        text.replace(&format!("drigs-{}.service", it.name()), &units.name(it))
    };
    let packaged = Service::ALL.into_iter().fold(packaged.to_owned(), rename);
    let (dir, name) = (layout.root.display(), service.name());
    let mut text = format!("{HEADER}{dir}\n");
    for line in packaged.replace("\\\n", "").lines().take_while(|line| *line != "[Install]") {
        let is_among = |prefixes: &[&str]| prefixes.iter().any(|it| line.starts_with(it));
        if !line.starts_with('#') && !is_among(&REPLACED) && (is_root || is_among(&UNPRIVILEGED)) {
            text += &format!("{line}\n");
        }
        if let Some(host) = host.filter(|_| line == "[Unit]") {
            text += &format!("ConditionHost={host}\n");
        }
        if line == "[Unit]" && is_root {
            let target = layout.root.canonicalize().unwrap_or_else(|_| layout.root.clone());
            text += &format!("RequiresMountsFor={}\n", target.display());
        }
    }
    // SELinux lets systemd start a program in /usr/bin, but none in /var/lib.
    text += &format!(
        "SyslogIdentifier=drigs\nExecStart=/usr/bin/env {dir}/drigs machine run {name} --dir {dir}\n"
    );
    if service == Service::Controller {
        text += &format!("RestartPreventExitStatus={EXIT_DAMAGED}\n");
    }
    let target = if is_root { "multi-user" } else { "default" };
    text + &match service {
        Service::Machine => format!("\n[Install]\nWantedBy={target}.target\n"),
        // The directory may be below /home or /tmp, which the sandbox hides.
        Service::Controller if is_root => format!(
            "User={ACCOUNT}\nProtectHome=tmpfs\nBindReadOnlyPaths={dir}\nBindPaths={dir}/controller\n"
        ),
        Service::Controller | Service::Worker => String::new(),
    }
}

async fn state(unit: &str) -> anyhow::Result<String> {
    property(unit, "ActiveState").await
}

async fn property(unit: &str, name: &str) -> anyhow::Result<String> {
    let value = systemctl(&["show", "--value", "--property", name, unit]).await?;
    Ok(value.trim().to_owned())
}

async fn systemctl(args: &[&str]) -> anyhow::Result<String> {
    output(Command::new("systemctl").args((!is_root()).then_some("--user")).args(args)).await
}
