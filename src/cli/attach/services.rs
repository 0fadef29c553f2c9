//! `drigs services`: lists services with their URLs and readiness.

use serde::Serialize;

use super::local_gateway;
use crate::{Cell, Failure, Screen, Session, Table, Watch};
use drigs_client::api::services::{ServiceList, ServiceView, without_port};
use drigs_client::api::{ApiError, Consistency};
use drigs_core::model::JobId;

#[derive(clap::Args, Clone, Debug)]
pub struct ServicesArgs {
    /// Show only this service, with its URL on every controller
    name: Option<String>,
    /// Serve the services at this port of 127.0.0.1 until Ctrl-C, so that their URLs outlast any controller; 0 picks a free port
    #[arg(long, value_name = "PORT", conflicts_with = "watch")]
    local_port: Option<u16>,
    /// With --local-port: add your token to each request from your account, so that clients need none. Browsers are refused
    #[arg(long, requires = "local_port")]
    add_token: bool,
    #[command(flatten)]
    watch: Watch,
}

#[derive(Serialize)]
struct Row<'a> {
    #[serde(flatten)]
    service: &'a ServiceView,
    urls: Vec<String>,
}

const NO_GATEWAY: &str =
    "services have no URL: no reachable controller runs a gateway; check controller flag --gateway";

pub async fn run(args: ServicesArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let name = args.name.as_deref();
    if let Some(port) = args.local_port {
        let mut list = select(session, name).await?;
        return local_gateway::serve(port, args.add_token, session, |url, session| {
            list.gateways = vec![url];
            show(&list, name, session)
        })
        .await;
    }
    args.watch
        .run(session, async |session| show(&select(session, name).await?, name, session))
        .await
}

async fn select(session: &Session<'_>, name: Option<&str>) -> Result<ServiceList, Failure> {
    let mut list = fetch(session, session.consistency).await?;
    if let Some(name) = name {
        list.services.retain(|service| service.name == name);
        if list.services.is_empty() {
            let message = format!("no unfinished job provides the service `{name}`");
            return Err(Failure::not_found(message));
        }
    }
    Ok(list)
}

fn show(list: &ServiceList, name: Option<&str>, session: &mut Session<'_>) -> Result<(), Failure> {
    let rows: Vec<Row<'_>> =
        list.services.iter().map(|service| Row { service, urls: list.urls(service) }).collect();
    session
        .screen
        .show(&rows, |screen| table(&rows, name.is_some() || screen.is_wide(), screen))?;
    if list.gateways.is_empty() {
        session.screen.note(NO_GATEWAY);
    }
    Ok(())
}

/// Prints the URLs of a newly submitted job's service on stderr. A failure is only reported, because the job already exists.
pub(crate) async fn print_urls(session: &mut Session<'_>, job: JobId) {
    let list = match fetch(session, Consistency::Linearizable).await {
        Ok(list) if list.gateways.is_empty() => return session.screen.note(NO_GATEWAY),
        Ok(list) => list,
        Err(error) => {
            return session
                .screen
                .note(format!("cannot get the service's URL ({error}); run `drigs services`"));
        }
    };
    for service in list.services.iter().filter(|service| service.jobs.contains(&job)) {
        for url in list.urls(service) {
            session.screen.note(format!("service {}: {url}", service.name));
        }
        for model in &service.models {
            let urls = Vec::from_iter(list.gateways.iter().map(|url| format!("{url}/v1")));
            session.screen.note(format!("model {model}: {}", urls.join(" ")));
        }
    }
}

async fn fetch(session: &Session<'_>, consistency: Consistency) -> Result<ServiceList, ApiError> {
    let mut list = session.api.services(consistency).await?;
    if let Ok(client) = session.client()
        && let Some(address) = client.dialer().addresses().first()
    {
        list.replace_wildcard_host(without_port(address));
    }
    Ok(list)
}

fn table(rows: &[Row<'_>], all_urls: bool, screen: &Screen<'_>) -> String {
    Table::new(rows)
        .column("NAME", |row| &row.service.name)
        .column("~USER", |row| row.service.user.to_string())
        .column("~JOBS", |row| {
            row.service.jobs.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
        })
        .column(">READY", |row| match row.service.asleep {
            true => String::from("asleep"),
            false => format!("{}/{}", row.service.ready, row.service.running),
        })
        .column("URL", |row| {
            if all_urls { row.urls.join(" ").into() } else { Cell::optional(row.urls.first()) }
        })
        .when(rows.iter().any(|row| !row.service.models.is_empty()))
        .column("MODEL", |row| row.service.models.join(","))
        .when(rows.iter().any(|row| row.service.problem.is_some()))
        .column("PROBLEM", |row| Cell::optional(row.service.problem.as_ref()))
        .draw(screen)
}
