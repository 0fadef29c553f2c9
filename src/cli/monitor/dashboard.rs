//! `drigs dashboard`: serves the controllers' dashboard on a loopback port, with the client's credentials.

mod proxy;

use std::{convert::Infallible, env, net::Ipv4Addr, process::Stdio, sync::Arc};

use clap::Args;
use serde_json::json;
use tokio::{net::TcpListener, process::Command};

use self::proxy::Proxy;
use crate::context::{
    platform::require_linux,
    signals::Signals,
    upstream::{Port, Upstream},
};
use crate::{Failure, Session};
use drigs_client::api::{Api as _, Consistency};

#[derive(Args, Clone, Debug)]
pub struct DashboardArgs {
    /// Local port [default: any free port]
    #[arg(long)]
    port: Option<u16>,
    /// Print the address without opening a browser
    #[arg(long)]
    no_browser: bool,
}

pub async fn run(args: DashboardArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    require_linux(
        "`drigs dashboard` needs Linux, to keep other users of this machine from using your login; open the dashboard address that `drigs login` printed, and sign in with your token",
    )?;
    let (client, connection) = (session.client()?, session.connection()?);
    let port = args.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(|error| {
        Failure::failed(format!("cannot listen on port {port}: {error}; choose another --port"))
    })?;
    client.rules(Consistency::Stale).await?;
    let upstream = Arc::new(Upstream::find(Port::Http, client, connection).await?);
    let key = format!("{:032x}", rand::random::<u128>());
    let mut signals = Signals::catch(&[libc::SIGINT, libc::SIGTERM])?;
    // Not `localhost`, which can mean ::1, where another user may listen.
    let url = format!("http://{}/#key={key}", listener.local_addr()?);
    session.screen.document.begin_stream();
    session.screen.show(&json!({ "url": url }), |_| format!("{url}\n"))?;
    session.screen.note("serving the dashboard at this address; press Ctrl-C to stop");
    let proxy = Proxy::new(upstream.clone(), &key, connection.client_config().token.clone());
    let open = async {
        if !args.no_browser
            && let Err(cause) = open_browser(&url).await
        {
            session
                .screen
                .note(format!("cannot start a browser: {cause}; open the address yourself"));
        }
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        never = open => match never {},
        never = proxy.serve(listener) => match never {},
        never = upstream.monitor() => match never {},
        _ = signals.next() => Ok(()),
    }
}

async fn open_browser(url: &str) -> Result<(), String> {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    let display = variable("DISPLAY").or(variable("WAYLAND_DISPLAY"));
    let program = variable("BROWSER").or(display.map(|_| String::from("xdg-open")));
    let program = program.ok_or("neither BROWSER nor DISPLAY is set")?;
    let mut command = Command::new(&program);
    // In a process group of its own, the browser outlives Ctrl-C.
    command
        .arg(url)
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    match command.status().await {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{program}: {status}")),
        Err(error) => Err(format!("{program}: {error}")),
    }
}
