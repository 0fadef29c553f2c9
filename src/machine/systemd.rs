//! The systemd units of a machine: system units for root, otherwise user units. Only the agent's is enabled; it starts the others.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use tokio::process::Command;

use crate::{
    is_root,
    layout::{ACCOUNT, Layout, Readers, remove, rename, user_dir, write},
    note,
    process::output,
    service::{Found, Service},
};
use drigs_client::api::machines::EXIT_DAMAGED;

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

/// The first line of a generated unit, before the machine's directory.
const HEADER: &str = "# Written by `drigs init` or `drigs join` for ";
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
    for service in Service::ALL {
        let state = state(service).await;
        let state =
            state.with_context(|| format!("cannot reach systemd; use sudo, or {REMEDY}"))?;
        let text = fs::read_to_string(path(service)?).ok();
        match text.as_deref().and_then(|text| text.lines().next()?.strip_prefix(HEADER)) {
            Some(dir) if layout.is_at(Path::new(dir)) => {}
            Some(dir) => {
                bail!(
                    "this machine is set up in {dir}; run `drigs leave --dir {dir}` first, or, if you have moved that directory, make it a link to the new one"
                )
            }
            None => ensure!(
                adopts || text.is_none() && state != "active",
                "{} belongs to another installation; add --adopt to take that over",
                unit(service)
            ),
        }
    }
    Ok(())
}

pub async fn install(layout: &Layout) -> anyhow::Result<()> {
    fs::create_dir_all(directory()?)?;
    for service in Service::ALL {
        if !is_generated(service)? {
            set_aside(service).await?;
        }
        write(&path(service)?, text(layout, service, is_root()), Readers::Everyone)?;
    }
    systemctl(&["daemon-reload"]).await?;
    systemctl(&["enable", &unit(Service::Machine)]).await?;
    let mut linger = Command::new("loginctl");
    if !is_root() && output(linger.args(["--no-ask-password", "enable-linger"])).await.is_err() {
        note(
            "warning: DRIGS runs only while you are logged in; ask for `sudo loginctl enable-linger $USER`",
        );
    }
    Ok(())
}

pub async fn uninstall() -> anyhow::Result<()> {
    for service in Service::ALL {
        if is_generated(service)? {
            stop(service).await?;
            systemctl(&["disable", &unit(service)]).await?;
            // This fails for a unit that is not loaded.
            let _ = systemctl(&["reset-failed", &unit(service)]).await;
            remove(&path(service)?)?;
        }
    }
    systemctl(&["daemon-reload"]).await.map(drop)
}

/// `restarts` is the unit's number of automatic restarts at the last call, which shows an exit between two calls.
pub async fn start(service: Service, restarts: &mut Option<u64>) -> anyhow::Result<Found> {
    let count = property(service, "NRestarts").await?.parse().ok();
    let has_restarted = std::mem::replace(restarts, count).is_some_and(|old| Some(old) < count);
    let found = match state(service).await?.as_str() {
        "active" | "activating" if has_restarted => return Ok(Found::Failed),
        "active" => return Ok(Found::Running),
        "activating" => return Ok(Found::Restarting),
        "failed" => Found::Failed,
        _ => Found::Stopped,
    };
    systemctl(&["start", "--no-block", &unit(service)]).await.map(|_| found)
}

pub async fn exit_code(service: Service) -> anyhow::Result<Option<i32>> {
    Ok(property(service, "ExecMainStatus").await?.parse().ok().filter(|it| *it != 0))
}

pub async fn stop(service: Service) -> anyhow::Result<()> {
    if state(service).await? != "inactive" {
        systemctl(&["stop", &unit(service)]).await?;
    }
    Ok(())
}

/// Returns the command that shows a service's log.
pub fn journal(service: Service) -> String {
    format!("journalctl {} drigs-{}", if is_root() { "-eu" } else { "--user -eu" }, service.name())
}

/// Returns the end of what a service has logged since about the agent's last round.
pub async fn recent_log(service: Service) -> anyhow::Result<String> {
    let mut command = Command::new("journalctl");
    command.args([if is_root() { "--unit" } else { "--user-unit" }, &unit(service)]);
    command.args(["--boot", "--since=-20s", "--lines=100", "--output=cat"]);
    tokio::time::timeout(Duration::from_secs(2), output(&mut command)).await?
}

/// Disables an earlier installation's unit, and renames its files, which could override the account.
async fn set_aside(service: Service) -> anyhow::Result<()> {
    if systemctl(&["is-enabled", &unit(service)]).await.is_ok() {
        systemctl(&["disable", &unit(service)]).await?;
    }
    for name in [unit(service), format!("{}.d", unit(service))] {
        let (old, new) = (directory()?.join(&name), directory()?.join(format!("{name}.previous")));
        if old.exists() {
            rename(&old, &new)?;
            note(format!("{} no longer applies, and is now {}", old.display(), new.display()));
        }
    }
    Ok(())
}

fn text(layout: &Layout, service: Service, is_root: bool) -> String {
    let packaged = match service {
        Service::Machine => AGENT,
        Service::Controller => CONTROLLER,
        Service::Worker => WORKER,
    };
    let (dir, name) = (layout.root.display(), service.name());
    let mut text = format!("{HEADER}{dir}\n");
    for line in packaged.replace("\\\n", "").lines().take_while(|line| *line != "[Install]") {
        let is_among = |prefixes: &[&str]| prefixes.iter().any(|it| line.starts_with(it));
        if !line.starts_with('#') && !is_among(&REPLACED) && (is_root || is_among(&UNPRIVILEGED)) {
            text += &format!("{line}\n");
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

async fn state(service: Service) -> anyhow::Result<String> {
    property(service, "ActiveState").await
}

async fn property(service: Service, name: &str) -> anyhow::Result<String> {
    let value = systemctl(&["show", "--value", "--property", name, &unit(service)]).await?;
    Ok(value.trim().to_owned())
}

async fn systemctl(args: &[&str]) -> anyhow::Result<String> {
    output(Command::new("systemctl").args((!is_root()).then_some("--user")).args(args)).await
}

fn is_generated(service: Service) -> anyhow::Result<bool> {
    Ok(fs::read_to_string(path(service)?).is_ok_and(|text| text.starts_with(HEADER)))
}

fn unit(service: Service) -> String {
    format!("drigs-{}.service", service.name())
}

fn path(service: Service) -> anyhow::Result<PathBuf> {
    Ok(directory()?.join(unit(service)))
}

fn directory() -> anyhow::Result<PathBuf> {
    match is_root() {
        true => Ok(PathBuf::from("/etc/systemd/system")),
        false => Ok(user_dir("XDG_CONFIG_HOME", ".config")?.join("systemd/user")),
    }
}
