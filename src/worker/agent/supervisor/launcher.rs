//! The agent's client for the launcher, a helper process that forks a shim for each attempt.

use std::{
    fs::{File, OpenOptions},
    io,
    os::fd::AsFd as _,
    os::unix::{fs::OpenOptionsExt, process::CommandExt},
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Interest, Lines},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    time::timeout,
};

use crate::data::{attempt_dir::DataDir, secrets::SecretEnv};
use crate::launcher::{ARGUMENT, SOCKET, build_id};
use crate::system::descriptors;
use drigs_client::spawn_blocking;
use drigs_core::model::AttemptId;

/// Timeout of the handshake with the launcher, the helper process that starts jobs. After a worker restart, the launcher answers
/// only once it has handled all requests from before the restart.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const START_TIMEOUT: Duration = Duration::from_secs(10);
const LOG: &str = "launcher.log";
const LOG_LIMIT: u64 = 1 << 20;

/// Connects to the launcher, and starts it if necessary.
#[derive(Clone, Debug)]
pub struct Launcher {
    dir: DataDir,
    program: PathBuf,
    build: String,
}

#[derive(Debug)]
pub struct Client {
    build: String,
    replies: Lines<BufReader<OwnedReadHalf>>,
    requests: OwnedWriteHalf,
}

/// The launcher's reply to a request to start an attempt: the pid of its shim, or the `fork` error.
#[derive(Debug)]
pub struct Reply {
    pub attempt: AttemptId,
    pub shim: Result<i32, io::Error>,
}

impl Launcher {
    /// Prepares to run `program` as the launcher, the helper process that starts jobs. The program must exist, and must call
    /// [`run_if_asked`](crate::launcher::run_if_asked) at the start of `main`.
    pub fn new(dir: DataDir, program: PathBuf) -> io::Result<Launcher> {
        let build = build_id(&program)?;
        Ok(Launcher { dir, program, build })
    }

    /// Connects to the launcher process, starting it if necessary. A launcher from a different DRIGS build, as after an upgrade,
    /// is told to exit and is replaced.
    pub async fn connect(&self) -> io::Result<Client> {
        if let Ok(mut client) = self.handshake().await {
            if client.build == self.build {
                return Ok(client);
            }
            // If this request is lost, the old launcher exits when it notices that its socket was replaced.
            let _ = client.requests.write_all(b"retire\n").await;
        }
        self.spawn().await?;
        let client = self.handshake().await?;
        if client.build == self.build {
            Ok(client)
        } else {
            Err(io::Error::other(
                "the job launcher process of a different DRIGS build is still using the data directory",
            ))
        }
    }

    async fn handshake(&self) -> io::Result<Client> {
        let handshake = async {
            let path = self.dir.socket(SOCKET)?;
            let stream = UnixStream::connect(&path).await?;
            let (replies, requests) = stream.into_split();
            let mut replies = BufReader::new(replies).lines();
            let build = replies.next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            Ok(Client { build, replies, requests })
        };
        timeout(HANDSHAKE_TIMEOUT, handshake).await?
    }

    /// Starts a launcher and waits until it is listening.
    async fn spawn(&self) -> io::Result<()> {
        let mut command = Command::new(&self.program);
        command
            .arg0("drigs-launcher")
            .arg(ARGUMENT)
            .arg(self.dir.root())
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(self.open_log()?);
        let status = timeout(START_TIMEOUT, spawn_blocking(move || command.status())).await???;
        if status.success() {
            Ok(())
        } else {
            let log = self.dir.root().join(LOG);
            Err(io::Error::other(format!(
                "the worker's job launcher process exited ({status}); see {}",
                log.display()
            )))
        }
    }

    fn open_log(&self) -> io::Result<File> {
        let path = self.dir.root().join(LOG);
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
        if file.metadata()?.len() > LOG_LIMIT {
            file.set_len(0)?;
        }
        Ok(file)
    }
}

impl Client {
    /// Asks the launcher process to fork a shim for each attempt. After an error, some of the requests may still have been
    /// delivered.
    pub async fn start(&mut self, attempts: &[(AttemptId, Option<SecretEnv>)]) -> io::Result<()> {
        let mut lines = String::new();
        for (attempt, secrets) in attempts {
            let Some(secrets) = secrets else {
                lines += &format!("start {attempt}\n");
                continue;
            };
            let line = format!("start-with-secrets {attempt}\n").into_bytes();
            let socket: &UnixStream = self.requests.as_ref();
            let send = || descriptors::send(socket.as_fd(), &line, secrets.as_fd());
            let sent = timeout(START_TIMEOUT, socket.async_io(Interest::WRITABLE, send)).await??;
            self.requests.write_all(&line[sent..]).await?;
        }
        self.requests.write_all(lines.as_bytes()).await
    }

    /// Waits for the launcher's next reply, and fails if the launcher has exited. Cancel safe.
    pub async fn next_reply(&mut self) -> io::Result<Reply> {
        let line = self.replies.next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        Reply::parse(&line)
            .ok_or_else(|| io::Error::other("invalid reply from the worker's job launcher process"))
    }
}

impl Reply {
    fn parse(line: &str) -> Option<Reply> {
        let (attempt, answer) = line.split_once(' ')?;
        let shim = match answer.strip_prefix("error ") {
            Some(errno) => Err(io::Error::from_raw_os_error(errno.parse().ok()?)),
            None => Ok(answer.parse().ok()?),
        };
        Some(Reply { attempt: attempt.parse().ok()?, shim })
    }
}
