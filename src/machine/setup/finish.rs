//! The steps after a machine has started.

use std::io::{self, IsTerminal as _};

use anyhow::ensure;

use crate::{
    cluster::{self, Cluster},
    is_root, launch,
    layout::{Layout, Readers, load, save},
    login::Login,
    note,
    process::output,
    records::{Settings, State, Status},
    tenancy,
};
use drigs_client::api::{Api as _, Consistency, TokenView, machines::MachineRole};
use drigs_client::rpc::account::current_user;
use drigs_core::model::Grant;

/// What a command does besides starting the machine.
#[derive(Clone, Copy, Default)]
pub struct Purpose {
    pub invites: bool,
    /// It restores or recovers the cluster, so the worker may have to wait for an admin.
    pub rebuilds: bool,
}

/// Gives a new cluster its default policy.
pub async fn set_policies(layout: &Layout, mut settings: Settings) -> anyhow::Result<Settings> {
    if std::mem::take(&mut settings.needs_policies) {
        let cluster = Cluster::new(layout, &settings, &load::<State>(&layout.state())?.members)?;
        output(&mut cluster.drigs(["policy", "set", "fair-share"])).await?;
        save(&layout.settings(), &settings, Readers::Owner)?;
    }
    Ok(settings)
}

/// Runs `doctor`, logs the caller in, and says what the machine does.
pub async fn report(
    layout: &Layout,
    settings: &Settings,
    status: Status,
    purpose: Purpose,
) -> anyhow::Result<()> {
    let State { members, .. } = load(&layout.state())?;
    let cluster = Cluster::new(layout, settings, &members)?;
    let is_candidate = settings.endpoint.is_some();
    let mut doctor = match is_candidate {
        true => cluster.drigs(["doctor"]),
        false => cluster::drigs(layout, ["doctor", "--local"]),
    };
    doctor.envs(launch::worker_env(layout, settings, &members));
    // Its findings are advice: the machine works.
    doctor.stdout(io::stderr()).status().await?;
    // On a candidate, `doctor` has listed the problems.
    status
        .problems
        .iter()
        .filter(|_| !is_candidate)
        .chain(&status.fault)
        .for_each(|it| note(format!("warning: {it}")));
    if let Some(owner) = tenancy::owner(settings) {
        note(format!("this machine takes only the jobs of {owner}"));
    } else if !is_root() {
        let reach =
            if is_candidate { "the keys that control the cluster" } else { "the worker's token" };
        note(format!(
            "warning: without root, everyone's jobs run as {}. They can read your files, each other's, and {reach}, and can open each other's GPUs",
            current_user()
        ));
    }
    if !is_candidate {
        note("to use the cluster from here, ask an admin for the line of `drigs user create NAME`");
    } else if let Err(error) = async { Login::of_caller()?.ensure(layout, &cluster).await }.await {
        note(format!("warning: cannot log you in: {error:#}; fix that, and run the command again"));
    }
    if purpose.rebuilds {
        note(logins(&cluster).await);
        note(
            "Waiting jobs start once all workers are back. Run `drigs worker delete NAME` for each lost one in `drigs workers`.",
        );
    }
    note(format!("{} is ready: {}", settings.name, describe(status.role)));
    // The line gives full control of the cluster, so it must not end up in a log.
    if purpose.invites && !io::stdout().is_terminal() {
        note("to add machines, run `drigs cluster invite`, which prints a `drigs join` line");
    } else if purpose.invites {
        let status = cluster.drigs(["cluster", "invite"]).status().await?;
        ensure!(status.success(), "cannot create a join line; run `drigs cluster invite`");
    }
    Ok(())
}

/// Lists the logins of a rebuilt cluster. Some may have been ended after its data was saved.
async fn logins(cluster: &Cluster) -> String {
    let line = |TokenView { name, grant, expires_at, .. }: TokenView| {
        let holder = match grant {
            Grant::Person { user, role } => format!("{user} ({role})"),
            Grant::Join { uses: Some(0), .. } | Grant::Worker { .. } => return None,
            Grant::Join { .. } => String::from("a join line"),
        };
        let end =
            expires_at.map(|at| format!(", until {}", drigs_client::api::json::rfc3339(at.0)));
        Some(format!("  {holder}: token {name}{}\n", end.unwrap_or_default()))
    };
    let list = match cluster.api.tokens(Consistency::Linearizable).await {
        Ok(tokens) => tokens.into_iter().filter_map(line).collect(),
        Err(error) => format!("  see `drigs token list`, which failed just now: {error}\n"),
    };
    format!(
        "These logins work in the rebuilt cluster, and can include some that were revoked after its data was saved:\n{list}\
         End one with `drigs token delete TOKEN` or `drigs user delete NAME`. `drigs token list` also has the workers' tokens."
    )
}

fn describe(role: Option<MachineRole>) -> &'static str {
    match role {
        Some(MachineRole::Voter) => "it runs jobs and a voting controller",
        Some(MachineRole::Copy) => "it runs jobs, and keeps a copy of the cluster's data",
        Some(MachineRole::Spare) => "it runs jobs, and can replace a controller",
        Some(MachineRole::Worker) | None => "it runs jobs",
    }
}
