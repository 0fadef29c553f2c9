//! `drigs port-forward`: forwards local TCP ports, or stdin and stdout, to the ports of a running job.

use std::{
    cell::Cell,
    fs::File,
    io,
    net::{IpAddr, SocketAddr},
    str::FromStr,
    time::Duration,
};

use clap::Args;
use futures::{
    StreamExt as _,
    executor::block_on,
    stream::{self, FuturesUnordered},
};
use serde::Serialize;
use tokio::{
    net::{TcpListener, TcpStream},
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    Failure, Session,
    attach::{console, local_owner, running},
    job::lookup::{Among, JobArg},
};
use drigs_client::api::{
    Api, ApiError, Consistency, ErrorKind, TargetRef,
    stream::{Duplex, StreamRequest, StreamTarget, api_error},
};
use drigs_client::rpc::stream::ForwardedSocket;
use drigs_core::model::{AttemptId, TaskState};

#[derive(Args, Clone, Debug)]
pub struct PortForwardArgs {
    /// Job ID, task ID or name, such as 12, 12.3 or train
    #[arg(value_name = "JOB")]
    target: JobArg,
    /// Ports to forward, each as REMOTE or LOCAL:REMOTE. LOCAL defaults to REMOTE; 0 or nothing before the colon picks a free port
    #[arg(value_name = "PORT", required = true)]
    ports: Vec<PortPair>,
    /// Local address to listen on. Unless it is a loopback address, anyone who can reach it can use the job's port
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
    /// Let all accounts of this machine use the forwarded ports, instead of only yours
    #[arg(long)]
    all_users: bool,
    /// Node of a multi-node job, counted from 0
    #[arg(long, value_name = "N", default_value_t = 0)]
    node: u32,
    /// Connect stdin and stdout to one port, for ssh's ProxyCommand
    #[arg(long, conflicts_with_all = ["address", "all_users"])]
    stdio: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PortPair {
    local: Option<u16>,
    remote: u16,
}

/// A forwarded port, as printed when the command is ready.
#[derive(Serialize)]
struct Forwarding {
    local_address: SocketAddr,
    local_port: u16,
    remote_port: u16,
}

/// Opens connections to a task's ports. If the task restarts, new connections go to its new run.
struct Forwarder<'a> {
    api: &'a dyn Api,
    target: TargetRef,
    node: u32,
    attempt: Cell<AttemptId>,
}

/// Interval at which the command checks whether the job has finished or restarted.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a failed `accept`, which usually means that the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Time for open connections to deliver their last data after the job has finished.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long `--stdio` waits for the job to listen on the port, since the job may have only just started.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
const LISTEN_RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub async fn run(args: PortForwardArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    if args.stdio {
        let [PortPair { local: None, remote }] = args.ports[..] else {
            return Err(Failure::usage(
                "--stdio takes one port, the job's port; omit the LOCAL: part and any other ports",
            ));
        };
        let stream = Forwarder::new(&args, session).await?.open_when_listening(remote).await?;
        session.screen.document.begin_data();
        return Ok(forward_stdio(stream).await?);
    }
    // Bind first, so that a port in use is reported before the wait for a queued job.
    let (mut listeners, mut forwardings) = (Vec::new(), Vec::new());
    for &PortPair { local, remote } in &args.ports {
        let (listener, forwarding) = bind(args.address, local.unwrap_or(remote), remote).await?;
        listeners.push(TcpListenerStream::new(listener).map(move |socket| (socket, remote)));
        forwardings.push(forwarding);
    }
    let forwarder = Forwarder::new(&args, session).await?;
    forwarder.check_access().await?;
    let is_loopback = args.address.to_canonical().is_loopback();
    let is_private = is_loopback && !args.all_users;
    if !is_loopback {
        let address = args.address;
        session.screen.note(format!("warning: anyone who can reach {address} can use the forwarded ports to connect to the job"));
    }
    let line =
        |it: &Forwarding| format!("Forwarding from {} -> {}\n", it.local_address, it.remote_port);
    session.screen.document.begin_stream();
    session.screen.show(&forwardings, |_| forwardings.iter().map(line).collect())?;

    let mut incoming = stream::select_all(listeners);
    let mut connections = FuturesUnordered::new();
    let mut finished = Box::pin(forwarder.until_finished());
    let state = loop {
        tokio::select! {
            Some((socket, port)) = incoming.next() => match socket {
                Ok(socket) => connections.push(forwarder.forward(socket, port, is_private)),
                Err(error) => {
                    session.screen.note(format!("cannot accept a connection: {error}"));
                    sleep(ACCEPT_BACKOFF).await;
                }
            },
            Some(result) = connections.next() => if let Err(error) = result {
                session.screen.note(error);
            },
            state = &mut finished => break state?,
        }
    };
    drop(incoming);
    let _ = timeout(DRAIN_TIMEOUT, connections.count()).await;
    if state != TaskState::Completed {
        return Err(running::finished(forwarder.target, state));
    }
    session.screen.note(format!("job {} has completed", forwarder.target));
    Ok(())
}

async fn bind(
    ip: IpAddr,
    port: u16,
    remote_port: u16,
) -> Result<(TcpListener, Forwarding), Failure> {
    let address = SocketAddr::new(ip, port);
    let failed = |error: io::Error| {
        let remedy = match error.kind() {
            io::ErrorKind::AddrNotAvailable => "check --address".to_owned(),
            _ => format!("use 0:{remote_port} to pick a free local port"),
        };
        Failure::failed(format!("cannot listen on {address}: {}; {remedy}", error.kind()))
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let local_address = listener.local_addr().map_err(failed)?;
    Ok((listener, Forwarding { local_address, local_port: local_address.port(), remote_port }))
}

impl<'a> Forwarder<'a> {
    async fn new(args: &PortForwardArgs, session: &mut Session<'a>) -> Result<Self, Failure> {
        let target = args.target.resolve_unique(Among::Unfinished, session).await?;
        let (api, node) = (session.api, args.node);
        let attempt = Cell::new(running::wait_until_running(session, target).await?);
        if node > 0 {
            let nodes = api.job(target.job(), Consistency::Stale).await?.job.nodes;
            if node >= nodes {
                let last = nodes.saturating_sub(1);
                let message = format!("job {target} has no node {node}; its last node is {last}");
                return Err(Failure::not_found(message));
            }
        }
        Ok(Forwarder { api, target, node, attempt })
    }

    /// Checks that the user may connect to the job and that the job's worker is reachable. To avoid disturbing the job, the check
    /// tries port 0, on which nothing can listen, and treats a "not found" reply as success.
    async fn check_access(&self) -> Result<(), ApiError> {
        match self.open(0).await {
            Err(error) if error.kind != ErrorKind::NotFound => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    async fn open(&self, port: u16) -> Result<Duplex, ApiError> {
        loop {
            let (attempt, target) = (self.attempt.get(), StreamTarget::Port(port));
            let result =
                self.api.open_stream(StreamRequest { attempt, node: self.node, target }).await;
            if result.as_ref().is_err_and(|error| error.kind == ErrorKind::Conflict) {
                self.follow(running::read(self.api, self.target, Consistency::Linearizable).await?);
            }
            if result.is_ok() || self.attempt.get() == attempt {
                return result;
            }
        }
    }

    async fn open_when_listening(&self, port: u16) -> Result<Duplex, ApiError> {
        let deadline = Instant::now() + LISTEN_TIMEOUT;
        loop {
            match self.open(port).await {
                Err(error) if error.kind == ErrorKind::NotFound && Instant::now() < deadline => {
                    sleep(LISTEN_RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    async fn forward(
        &self,
        socket: TcpStream,
        port: u16,
        is_private: bool,
    ) -> Result<(), ApiError> {
        if is_private {
            check_owner(&socket).await?;
        }
        let socket = ForwardedSocket::new(socket).map_err(api_error)?;
        socket.splice(&self.open(port).await?).await
    }

    /// Directs new connections to the task's latest run if the task is running, and returns the task's state.
    fn follow(&self, progress: running::Progress) -> TaskState {
        if progress.state == TaskState::Running {
            self.attempt.set(progress.attempt.max(self.attempt.get()));
        }
        progress.state
    }

    /// Waits until the task finishes, and returns its final state. Keeps waiting while the controllers are unreachable.
    async fn until_finished(&self) -> Result<TaskState, ApiError> {
        loop {
            sleep(POLL_INTERVAL).await;
            match running::progress(self.api, self.target).await.map(|it| self.follow(it)) {
                Ok(state) if state.is_final() => return Ok(state),
                Err(error) if matches!(error.kind, ErrorKind::Denied | ErrorKind::NotFound) => {
                    return Err(error);
                }
                Ok(_) | Err(_) => {}
            }
        }
    }
}

async fn check_owner(socket: &TcpStream) -> Result<(), ApiError> {
    let cause = match local_owner::is_own(socket).await {
        Ok(true) => return Ok(()),
        Ok(false) => String::from("no program of your account holds it"),
        Err(error) => format!("its account is unknown ({error})"),
    };
    let message = format!(
        "refused a connection, because {cause}; --all-users allows every account of this machine"
    );
    Err(ApiError::new(ErrorKind::Denied, message))
}

async fn forward_stdio(stream: Duplex) -> Result<(), ApiError> {
    let _sending = AbortOnDropHandle::new(drigs_client::spawn(send_stdin(stream.share())));
    let output = stream.share();
    let writing = drigs_client::spawn_blocking(move || -> io::Result<()> {
        while let Some(data) = block_on(output.recv()).map_err(io::Error::other)? {
            console::write_all(rustix::stdio::stdout(), &data)?;
        }
        Ok(())
    });
    match writing.await.unwrap_or_else(|error| Err(error.into())) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
        result => result.map_err(api_error)?,
    }
    // Close stdout, so that its reader sees the end of the data while stdin is still being sent.
    let null = File::options().write(true).open("/dev/null").map_err(api_error)?;
    rustix::stdio::dup2_stdout(null).map_err(|error| api_error(error.into()))?;
    stream.closed().await;
    stream.error().map_or(Ok(()), Err)
}

async fn send_stdin(stream: Duplex) {
    let mut input = console::read_stdin();
    while let Some(read) = input.recv().await {
        let data = match read {
            Ok(data) => data,
            Err(error) => {
                let message = format!("cannot read stdin: {error}");
                return stream.abort(ApiError::new(ErrorKind::Internal, message));
            }
        };
        if stream.send(data).await.is_err() {
            return;
        }
    }
    stream.finish();
}

impl FromStr for PortPair {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<PortPair, Self::Err> {
        let (local, remote) = match text.split_once(':') {
            Some(("", remote)) => (Some("0"), remote),
            Some((local, remote)) => (Some(local), remote),
            None => (None, text),
        };
        match (local.map(str::parse).transpose(), remote.parse()) {
            (Ok(local), Ok(remote @ 1..)) => Ok(PortPair { local, remote }),
            _ => Err("expected a port from 1 to 65535, or LOCAL:REMOTE such as 8080:80"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_port_pairs() {
        for (text, local) in
            [("80", None), ("81:80", Some(81)), (":80", Some(0)), ("0:80", Some(0))]
        {
            assert_eq!(text.parse(), Ok(PortPair { local, remote: 80 }));
        }
        for text in ["", ":", "0", "80:", "80:0", "65536", "65536:80", "http", "80:host:80"] {
            assert!(text.parse::<PortPair>().is_err(), "{text}");
        }
    }
}
