//! The fallback for `drigs shell` when the worker or cluster is too old to relay a terminal through the controllers.
//!
//! The job is a Python program that connects back to this machine over TLS. It verifies this machine's certificate and
//! authenticates with a secret. Both are uploaded as job files, which other users cannot read.

use std::{
    io::{self, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use rand::RngExt as _;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, WriteHalf},
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use crate::{
    Failure,
    attach::console::{RawMode, local_terminal, read_stdin},
};
use drigs_client::api::{Api, exec::Terminal};
use drigs_client::rpc::{dns, tls};
use drigs_client::spec;
use drigs_core::model::JobSpec;

type Connection = TlsStream<TcpStream>;

const REMOTE_SCRIPT: &str = include_str!("far_end.py");
const SECRET_LEN: usize = 32;
/// Time allowed for an incoming connection to authenticate while `drigs shell` waits for its job to connect from the worker.
/// Without a timeout, anyone could block the job's connection by connecting first and sending nothing.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A TLS listener on the user's machine, to which the shell's job connects back from its worker.
pub struct Listener {
    socket: TcpListener,
    acceptor: TlsAcceptor,
    secret: [u8; SECRET_LEN],
}

impl Listener {
    /// Starts listening on this machine, and changes the spec `job` so that the job connects back here and runs `command`.
    pub async fn bind(
        job: &mut JobSpec,
        command: &[String],
        api: &dyn Api,
    ) -> Result<Listener, Failure> {
        let host = local_address(api).await?;
        let socket = TcpListener::bind((host, 0)).await.map_err(cannot_listen)?;
        let port = socket.local_addr().map_err(cannot_listen)?.port();
        let (acceptor, certificate) = tls::ephemeral_acceptor()
            .map_err(|error| Failure::failed(format!("cannot create a certificate: {error:#}")))?;
        let secret: [u8; SECRET_LEN] = rand::rng().random();
        let config = json!({
            "host": host,
            "port": port,
            "certificate": hex(&certificate),
            "secret": hex(&secret),
            "command": command,
            "term": local_terminal().term,
        });

        let files = spec::pack_texts(&[
            ("drigs-shell.py", REMOTE_SCRIPT),
            ("drigs-shell.json", &config.to_string()),
        ]);
        job.files = Some(Box::new(files.map_err(Failure::failed)?));
        job.command = ["python3", "drigs-shell.py"].map(str::to_owned).into();
        Ok(Listener { socket, acceptor, secret })
    }

    /// Accepts connections until one authenticates with the shell job's secret, and returns that connection.
    pub async fn accept(&self) -> Result<Connection, Failure> {
        loop {
            let (stream, _) = self.socket.accept().await.map_err(cannot_listen)?;
            let handshake = async {
                let mut conn = self.acceptor.accept(stream).await?;
                let mut received = [0; SECRET_LEN];
                conn.read_exact(&mut received).await?;
                io::Result::Ok((conn, received))
            };
            // Compare the secrets by hash, because `blake3::Hash` compares in constant time.
            if let Ok(Ok((conn, received))) = timeout(HANDSHAKE_TIMEOUT, handshake).await
                && blake3::hash(&received) == blake3::hash(&self.secret)
            {
                return Ok(conn);
            }
        }
    }
}

/// Relays keyboard input, window sizes and output until the worker closes the connection.
pub async fn relay(conn: Connection) -> io::Result<()> {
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
            Some(typed) = input.recv() => send(&mut writer, &frame(0, &typed?)).await?,
            _ = resized.recv() => send(&mut writer, &size()).await?,
        }
    }
}

async fn send(conn: &mut WriteHalf<Connection>, frame: &[u8]) -> io::Result<()> {
    conn.write_all(frame).await?;
    conn.flush().await
}

fn cannot_listen(error: io::Error) -> Failure {
    Failure::failed(format!("cannot listen for the shell job's connection: {error}"))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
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

fn frame(kind: u8, data: &[u8]) -> Vec<u8> {
    let length = u32::try_from(data.len()).expect("a frame holds at most one read buffer");
    [&[kind][..], &length.to_be_bytes(), data].concat()
}

fn size() -> Vec<u8> {
    let Terminal { rows, columns, .. } = local_terminal();
    // Same layout as the kernel's `struct winsize`.
    frame(1, &[rows.to_ne_bytes(), columns.to_ne_bytes()].concat())
}
