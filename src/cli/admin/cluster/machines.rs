//! `drigs cluster machines`, `invite` and `choose`.

use clap::Args;
use futures::future::join_all;
use serde_json::json;

use crate::admin::install_line::{self, Action, Invitation};
use crate::{Cell, Failure, Screen, Session, Table, Watch};
use drigs_client::api::machines::{ClusterChoice, MachineView};
use drigs_client::rpc::{
    join::{Audience, JoinString},
    join_line::JoinLine,
    machines::MachineClient,
};
use drigs_client::spec;
use drigs_core::model::{Bytes, Grant, Millis, TokenChange, TokenHash, TokenName};

#[derive(Args, Clone, Debug)]
pub struct InviteArgs {
    /// The machines only run jobs: they never run a controller, and get none of the cluster's keys
    #[arg(long)]
    worker_only: bool,
    /// Time for which the line works
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = spec::nonzero_seconds)]
    expires: Millis,
    /// Maximum number of machines that can join with the line [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,
}

#[derive(Args, Clone, Debug)]
pub struct ChooseArgs {
    /// ID of the cluster that goes on, as `drigs status` lists it
    cluster_id: String,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// Returns a client that knows all current controllers, and their addresses.
pub async fn connect(session: &Session<'_>) -> Result<(MachineClient, Vec<String>), Failure> {
    let cluster = session.api.cluster().await?;
    let members: Vec<String> = cluster.members.iter().map(|it| it.address.clone()).collect();
    let dialer = session.client()?.dialer();
    dialer.set_members(members.clone());
    if let Some(leader) = cluster.members.iter().find(|it| Some(it.id) == cluster.leader) {
        dialer.prefer(&leader.address);
    }
    Ok((MachineClient::new(dialer), members))
}

pub async fn list(watch: Watch, session: &mut Session<'_>) -> Result<(), Failure> {
    watch
        .run(session, async |session| {
            let (client, _) = connect(session).await?;
            let machines = client.on_any(|at| client.list(at, &())).await?;
            session.screen.show(&machines, |screen| table(&machines, screen))
        })
        .await
}

pub async fn invite(args: InviteArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let InviteArgs { worker_only, expires, uses } = args;
    let (client, controllers) = connect(session).await?;
    let prefix = if worker_only { "join" } else { "machine" };
    let name = TokenName::new(format!("{prefix}-{:08x}", rand::random::<u32>()));
    let token = name.token(rand::random());
    let hash = TokenHash::of(&token);
    // This also fails if the cluster is not managed.
    let permit = client.on_any(|at| client.permit(at, &hash)).await?;
    let (grant, lifetime) = (Grant::Join { uses, owner: None }, Some(expires));
    let create = TokenChange::Create { name: name.clone(), hash, grant, lifetime };
    session.api.change_tokens(create).await?;
    let ca = session.connection()?.fingerprints()?;
    let join = JoinString {
        audience: Audience::Worker,
        controllers: controllers.clone(),
        urls: Vec::new(),
        ca,
        token,
    };
    let line = JoinLine { join, permit: (!worker_only).then_some(permit) }.encode();
    let rights = match worker_only {
        true => "lets a machine receive jobs",
        false => "gives full control of the cluster",
    };
    session.screen.note(format!(
        "Run this on each other machine. Keep it secret: it {rights} for {expires}, or until `drigs token delete {name}`."
    ));
    let result = json!({ "name": name, "line": line });
    let invitation =
        Invitation { action: Action::Join, controllers: &controllers, join_string: &line };
    install_line::show(invitation, &format!("sudo drigs join {line}"), result, session).await
}

pub async fn choose(args: ChooseArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let ChooseArgs { cluster_id, yes } = args;
    let (client, members) = connect(session).await?;
    let mut choice = ClusterChoice { cluster_id, losers: Vec::new() };
    for (id, loss) in client.on_any(|at| client.choose(at, &choice)).await?.losses {
        session
            .screen
            .note(format!("Cluster {id} will give way, and its data will be set aside: {loss}."));
        choice.losers.push(id);
    }
    session.screen.confirm("Jobs that only it knows will stop. Continue?", yes)?;
    client.on_any(|at| client.choose(at, &choice)).await?;
    // The other controllers need it only if the first one stops, so their errors do not matter.
    join_all(members.into_iter().map(|at| client.choose(at, &choice))).await;
    let ClusterChoice { cluster_id, losers } = choice;
    session.screen.note(format!(
        "chose cluster {cluster_id}; if `drigs status` still lists a second cluster in a minute, repeat this command"
    ));
    session.screen.report(&json!({ "cluster_id": cluster_id, "replaces": losers }))
}

fn table(machines: &[MachineView], screen: &Screen<'_>) -> String {
    let mut text = Table::new(machines)
        .column("~NAME", |it| &it.report.name)
        .column("ROLE", |it| it.role.name())
        .column(">ID", |it| Cell::optional(it.report.controller))
        .column("~ADDRESS", |it| Cell::optional(it.report.address.as_ref()))
        .column("~VERSION", |it| format!("{} {:.8}", it.report.version, it.report.program))
        .column("BACKUP", |it| Cell::optional(it.report.backup_at.map(|at| screen.time(at))))
        .column("~STATUS", |it| match it.report.leaving {
            true => Cell::from("leaving"),
            false => Cell::health(it.fault().as_deref().unwrap_or("ready"), "ready"),
        })
        .draw(screen);
    for report in machines.iter().map(|it| &it.report) {
        if let Some(health) = report.health.as_ref().filter(|it| !it.set_aside.is_empty()) {
            let size =
                Bytes(health.set_aside.iter().map(|it| it.size.0).fold(0, u64::saturating_add));
            text += &format!(
                "{}: keeps {size} of old data; see `drigs cluster set-aside list`\n",
                report.name
            );
        }
        for problem in &report.problems {
            text += &format!("{}: {}\n", report.name, problem.replace(char::is_control, " "));
        }
    }
    text
}
