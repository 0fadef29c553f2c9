//! `drigs shell`: an interactive terminal on a worker, with allocated resources.
//!
//! The command submits a job that connects back to this machine over TLS. The job verifies this machine's certificate and
//! authenticates with a secret. Both are uploaded as job files, which other users cannot read.

use std::{
    io::{self, IsTerminal as _, Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use clap::Args;
use crossterm::terminal;
use rand::RngExt as _;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, WriteHalf},
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use crate::api::{Api, JobAction, SubmitRequest, TargetRef};
use crate::cli::{Failure, Session, code, submit, wait};
use crate::model::{IdempotencyKey, JobId, Millis, TaskState};
use crate::rpc::{dns, tls};
use crate::spec::{self, SpecFlags};

#[derive(Args, Clone, Debug)]
#[command(
    override_usage = "drigs shell [OPTIONS] [-- COMMAND [ARG]…]",
    after_help = "The worker needs python3 and must be able to connect to this machine.\n\nExamples:\n  drigs shell -G 1 -t 2h\n  drigs shell -G 1 -- python3 -i model.py"
)]
pub struct ShellArgs {
    /// Command to run on the worker [default: your shell]
    #[arg(value_name = "COMMAND", last = true)]
    words: Vec<String>,
    #[command(flatten)]
    spec: SpecFlags,
}

type Connection = TlsStream<TcpStream>;

const REMOTE_SCRIPT: &str = include_str!("shell/far_end.py");
const SECRET_LEN: usize = 32;
/// Time allowed for an incoming connection to authenticate. `drigs shell` listens for its job to connect back from the worker,
/// and without this limit an idle connection could block the job's.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time to wait for the job to finish after its connection closes.
const EXIT_TIMEOUT: Millis = Millis::from_secs(30);
/// Capacity of the channel that buffers keyboard input.
const BACKLOG: usize = 64;

pub async fn run(args: ShellArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    if !io::stdin().is_terminal() || session.screen.width.is_none() {
        return Err(Failure::usage(
            "shell needs a terminal; in scripts, use `drigs submit --wait -- COMMAND`",
        ));
    }
    let to_failure = |error: io::Error| {
        Failure::failed(format!("cannot listen for the shell job's connection: {error}"))
    };
    let host = local_address(session.api).await?;
    let listener = TcpListener::bind((host, 0)).await.map_err(to_failure)?;
    let port = listener.local_addr().map_err(to_failure)?.port();
    let (acceptor, certificate) = tls::ephemeral_acceptor()
        .map_err(|error| Failure::failed(format!("cannot create a certificate: {error:#}")))?;
    let secret: [u8; SECRET_LEN] = rand::rng().random();
    let config = json!({
        "host": host,
        "port": port,
        "certificate": hex(&certificate),
        "secret": hex(&secret),
        "command": args.words,
        "term": std::env::var("TERM").unwrap_or_else(|_| String::from("xterm")),
    });
    let id = submit_job(args, &config.to_string(), session).await?;
    let accepted = tokio::select! {
        conn = accept(&listener, &acceptor, secret) => conn.map_err(to_failure),
        reason = monitor_job(id, session) => Err(reason),
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::quiet(code::INTERRUPTED)),
    };
    let result = match accepted {
        Ok(conn) => relay(conn).await.map_err(Failure::from),
        Err(failure) => Err(failure),
    };
    if let Err(failure) = result {
        // Free the job's resources. Ignore errors, because the job may already have finished.
        let by = session.user.clone();
        let _ = session.api.act(TargetRef::Job(id), JobAction::Cancel, by).await;
        return Err(failure);
    }
    let finished = wait::until_finished(&[id], Some(EXIT_TIMEOUT), session).await?;
    wait::exit_status(&finished)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Submits the job that starts the shell on a worker and connects it back to this machine.
async fn submit_job(
    args: ShellArgs,
    config: &str,
    session: &mut Session<'_>,
) -> Result<JobId, Failure> {
    let words = ["python3", "drigs-shell.py"].map(str::to_owned);
    let mut spec = submit::read_command(words.into(), args.spec, &session.screen)?;
    if spec.files.is_some() || spec.array.is_some() || spec.container.is_some() {
        return Err(Failure::usage("shell does not support --files, --array or --container"));
    }
    let files =
        spec::pack_texts(&[("drigs-shell.py", REMOTE_SCRIPT), ("drigs-shell.json", config)]);
    spec.files = Some(Box::new(files.map_err(Failure::failed)?));
    // Replace the default job name, which is that of the helper script.
    if spec.name.starts_with("python3") || spec.name.starts_with("drigs-shell") {
        spec.name = String::from("shell");
    }
    let request = SubmitRequest {
        spec,
        user: session.user.clone(),
        key: IdempotencyKey::new(uuid::Uuid::new_v4().to_string()),
        strict: true,
        dry_run: false,
        user_is_meant: false,
    };
    let submitted = session.api.submit(request).await?;
    for warning in &submitted.warnings {
        session.screen.note(format!("drigs: warning: {warning}"));
    }
    submitted.job_id.ok_or_else(|| Failure::failed("the controller returned no job ID"))
}

/// Returns the IP address at which a worker can reach this machine. Uses the interface that leads to the controllers, assuming
/// that workers are on the same network.
async fn local_address(api: &dyn Api) -> Result<IpAddr, Failure> {
    let cluster = api.cluster().await?;
    let names: Vec<String> = cluster.members.into_iter().map(|member| member.address).collect();
    for start in 0..names.len() {
        let addresses = dns::resolve_first(&names[start..]).await.into_iter().flatten().flatten();
        for address in addresses.filter(SocketAddr::is_ipv4) {
            // Connecting a UDP socket only looks up the route; no packet is sent.
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
            let local = socket
                .and_then(|socket| socket.connect(address).and_then(|()| socket.local_addr()));
            if let Ok(local) = local {
                return Ok(local.ip());
            }
        }
    }
    Err(Failure::failed(
        "cannot choose an address for the shell to connect back to: this machine has no IPv4 route to any controller; check --controllers and the network",
    ))
}

/// Accepts connections until one authenticates with the shell job's secret, and returns that connection.
async fn accept(
    listener: &TcpListener,
    acceptor: &TlsAcceptor,
    secret: [u8; SECRET_LEN],
) -> io::Result<Connection> {
    loop {
        let (stream, _) = listener.accept().await?;
        let handshake = async {
            let mut conn = acceptor.accept(stream).await?;
            let mut received = [0; SECRET_LEN];
            conn.read_exact(&mut received).await?;
            io::Result::Ok((conn, received))
        };
        // Compare the secrets by hash, because `blake3::Hash` compares in constant time.
        if let Ok(Ok((conn, received))) = timeout(HANDSHAKE_TIMEOUT, handshake).await
            && blake3::hash(&received) == blake3::hash(&secret)
        {
            return Ok(conn);
        }
    }
}

/// Prints why the job is waiting. Returns an error if the job finishes without connecting.
async fn monitor_job(id: JobId, session: &mut Session<'_>) -> Failure {
    let mut last_reason = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let explained = session.api.explain(TargetRef::Job(id), session.consistency).await;
        // Retry, for example during a leader election.
        let Ok(explained) = explained else { continue };
        if explained.state.is_final() {
            let reason = explained.lines.first().cloned().unwrap_or_default();
            let message = format!(
                "job {id} finished before connecting to this machine: {reason}; see `drigs logs {id}`"
            );
            return Failure::failed(message);
        }
        let waits = matches!(explained.state, TaskState::Queued | TaskState::Pending);
        let reason = explained.lines.first().cloned().filter(|_| waits);
        if reason.is_some() && reason != last_reason {
            session
                .screen
                .note(format!("job {id} is waiting: {}", reason.clone().unwrap_or_default()));
            last_reason = reason;
        }
    }
}

/// Relays keyboard input, window sizes and output until the worker closes the connection.
async fn relay(conn: Connection) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(conn);
    let mut resized = signal(SignalKind::window_change())?;
    let mut input = read_stdin();
    let _raw = RawMode::enable()?;
    send(&mut writer, &size()).await?;
    let mut out = io::stdout();
    let mut bytes = vec![0; 65_536];
    loop {
        tokio::select! {
            count = reader.read(&mut bytes) => match count {
                Ok(0) | Err(_) => return Ok(()),
                Ok(count) => {
                    out.write_all(&bytes[..count])?;
                    out.flush()?;
                }
            },
            // Keep printing output after stdin has closed.
            Some(typed) = input.recv() => send(&mut writer, &frame(0, &typed)).await?,
            _ = resized.recv() => send(&mut writer, &size()).await?,
        }
    }
}

async fn send(conn: &mut WriteHalf<Connection>, frame: &[u8]) -> io::Result<()> {
    conn.write_all(frame).await?;
    conn.flush().await
}

/// Reads stdin on a detached thread, because a blocking read cannot be cancelled.
fn read_stdin() -> mpsc::Receiver<Vec<u8>> {
    let (sender, keys) = mpsc::channel(BACKLOG);
    std::thread::spawn(move || {
        let mut bytes = [0; 4096];
        while let Ok(count @ 1..) = io::stdin().read(&mut bytes) {
            if sender.blocking_send(bytes[..count].to_vec()).is_err() {
                return;
            }
        }
    });
    keys
}

fn frame(kind: u8, data: &[u8]) -> Vec<u8> {
    let length = u32::try_from(data.len()).expect("a frame holds at most one read buffer");
    [&[kind][..], &length.to_be_bytes(), data].concat()
}

fn size() -> Vec<u8> {
    let (columns, rows) = terminal::size().unwrap_or((80, 24));
    // Same layout as the kernel's `struct winsize`.
    frame(1, &[rows.to_ne_bytes(), columns.to_ne_bytes()].concat())
}

/// Keeps the terminal in raw mode until dropped.
struct RawMode;

impl RawMode {
    fn enable() -> io::Result<RawMode> {
        terminal::enable_raw_mode().map(|()| RawMode)
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Ignore errors: a closed terminal does not need restoring.
        let _ = terminal::disable_raw_mode();
    }
}
