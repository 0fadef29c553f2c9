//! `drigs shell`: an interactive terminal on a worker, with allocated resources.
//!
//! The command submits a job that connects back to this machine. The certificate to expect and the secret to present travel in
//! the job's files, which other users cannot read.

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

use crate::cli::{
    Session,
    failure::{Failure, code},
    submit, wait,
};
use crate::model::{IdempotencyKey, JobId, Millis, TaskState};
use crate::rpc::{
    api::{Api, JobAction, SubmitRequest, TargetRef},
    dns, tls,
};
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

type Line = TlsStream<TcpStream>;

const FAR_END: &str = include_str!("shell/far_end.py");
const SECRET: usize = 32;
/// Time allowed for a connection to authenticate, so that an idle one cannot block the job's connection.
const GREETING: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Time to wait for the job to finish after its connection closes.
const ENDS_WITHIN: Millis = Millis::from_secs(30);
/// Capacity of the channel that buffers keyboard input.
const BACKLOG: usize = 64;

pub async fn run(args: ShellArgs, session: &mut Session<'_, impl Api>) -> Result<(), Failure> {
    if !io::stdin().is_terminal() || session.screen.width.is_none() {
        return Err(Failure::usage(
            "shell needs a terminal; in scripts, use `drigs submit --wait -- COMMAND`",
        ));
    }
    let cannot = |error: io::Error| Failure::new(code::FAILED, format!("cannot listen: {error}"));
    let host = own_address(&session.api).await?;
    let listener = TcpListener::bind((host, 0)).await.map_err(cannot)?;
    let port = listener.local_addr().map_err(cannot)?.port();
    let (acceptor, certificate) = tls::passing().map_err(|error| {
        Failure::new(code::FAILED, format!("cannot create a certificate: {error:#}"))
    })?;
    let secret: [u8; SECRET] = rand::rng().random();
    let how = json!({
        "host": host,
        "port": port,
        "certificate": in_hex(&certificate),
        "secret": in_hex(&secret),
        "command": args.words,
        "term": std::env::var("TERM").unwrap_or_else(|_| String::from("xterm")),
    });
    let id = begin(args, &how.to_string(), session).await?;
    let come = tokio::select! {
        line = accept(&listener, &acceptor, secret) => line.map_err(cannot),
        why = never_comes(id, session) => Err(why),
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::quiet(code::INTERRUPTED)),
    };
    let talked = match come {
        Ok(line) => talk(line).await.map_err(Failure::from),
        Err(failure) => Err(failure),
    };
    if let Err(failure) = talked {
        // Free the job's resources. Ignore errors, because the job may already have finished.
        let by = session.user.clone();
        let _ = session.api.act(TargetRef::Job(id), JobAction::Cancel, by).await;
        return Err(failure);
    }
    let over = wait::until_over(&[id], Some(ENDS_WITHIN), session).await?;
    wait::outcome(&over)
}

fn in_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Submits the job that connects back to this machine.
async fn begin(
    args: ShellArgs,
    how: &str,
    session: &mut Session<'_, impl Api>,
) -> Result<JobId, Failure> {
    let words = ["python3", "drigs-shell.py"].map(str::to_owned);
    let mut spec = submit::read_command(words.into(), args.spec, &session.screen)?;
    if spec.files.is_some() || spec.array.is_some() || spec.container.is_some() {
        return Err(Failure::usage("shell does not support --files, --array or --container"));
    }
    let files = spec::pack_texts(&[("drigs-shell.py", FAR_END), ("drigs-shell.json", how)]);
    spec.files = Some(Box::new(files.map_err(|error| Failure::new(code::FAILED, error))?));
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
    submitted.job_id.ok_or_else(|| Failure::new(code::FAILED, "the controller returned no job ID"))
}

/// Returns the local IP address on the route to the controllers, assuming that workers are on the same network.
async fn own_address(api: &impl Api) -> Result<IpAddr, Failure> {
    let cluster = api.cluster().await?;
    let names: Vec<String> = cluster.members.into_iter().map(|member| member.address).collect();
    for start in 0..names.len() {
        let addresses = dns::resolve_first(&names[start..]).await.into_iter().flatten().flatten();
        for address in addresses.filter(SocketAddr::is_ipv4) {
            // Connecting a UDP socket only looks up the route; no packet is sent.
            let way = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
            let own = way.and_then(|way| way.connect(address).and_then(|()| way.local_addr()));
            if let Ok(own) = own {
                return Ok(own.ip());
            }
        }
    }
    Err(Failure::new(code::FAILED, "this machine has no IPv4 route to any controller"))
}

/// Returns the first connection that presents `secret`.
async fn accept(
    listener: &TcpListener,
    acceptor: &TlsAcceptor,
    secret: [u8; SECRET],
) -> io::Result<Line> {
    loop {
        let (stream, _) = listener.accept().await?;
        let greeted = async {
            let mut line = acceptor.accept(stream).await?;
            let mut said = [0; SECRET];
            line.read_exact(&mut said).await?;
            io::Result::Ok((line, said))
        };
        // Hashes are compared in constant time.
        if let Ok(Ok((line, said))) = timeout(GREETING, greeted).await
            && blake3::hash(&said) == blake3::hash(&secret)
        {
            return Ok(line);
        }
    }
}

/// Prints why the job is waiting. Returns an error if the job finishes without connecting.
async fn never_comes(id: JobId, session: &mut Session<'_, impl Api>) -> Failure {
    let mut told = None;
    loop {
        sleep(LOOK_EVERY).await;
        let explained = session.api.explain(TargetRef::Job(id), session.consistency).await;
        // Retry, for example during a leader election.
        let Ok(explained) = explained else { continue };
        if explained.state.is_final() {
            let why = explained.lines.first().cloned().unwrap_or_default();
            let message = format!(
                "job {id} finished before connecting to this machine: {why}; see `drigs logs {id}`"
            );
            return Failure::new(code::FAILED, message);
        }
        let waits = matches!(explained.state, TaskState::Queued | TaskState::Pending);
        let why = explained.lines.first().cloned().filter(|_| waits);
        if why.is_some() && why != told {
            session
                .screen
                .note(format!("job {id} is waiting: {}", why.clone().unwrap_or_default()));
            told = why;
        }
    }
}

/// Relays keyboard input, window sizes and output until the worker closes the connection.
async fn talk(line: Line) -> io::Result<()> {
    let (mut shown, mut keys) = tokio::io::split(line);
    let mut resized = signal(SignalKind::window_change())?;
    let mut pressed = pressed_keys();
    let _raw = Raw::begin()?;
    tell(&mut keys, &size()).await?;
    let mut out = io::stdout();
    let mut bytes = vec![0; 65_536];
    loop {
        tokio::select! {
            count = shown.read(&mut bytes) => match count {
                Ok(0) | Err(_) => return Ok(()),
                Ok(count) => {
                    out.write_all(&bytes[..count])?;
                    out.flush()?;
                }
            },
            // Keep printing output after stdin has closed.
            Some(typed) = pressed.recv() => tell(&mut keys, &frame(0, &typed)).await?,
            _ = resized.recv() => tell(&mut keys, &size()).await?,
        }
    }
}

async fn tell(line: &mut WriteHalf<Line>, frame: &[u8]) -> io::Result<()> {
    line.write_all(frame).await?;
    line.flush().await
}

/// Reads stdin on a detached thread, because a blocking read cannot be cancelled.
fn pressed_keys() -> mpsc::Receiver<Vec<u8>> {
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
struct Raw;

impl Raw {
    fn begin() -> io::Result<Raw> {
        terminal::enable_raw_mode().map(|()| Raw)
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        // Ignore errors: a closed terminal does not need restoring.
        let _ = terminal::disable_raw_mode();
    }
}
