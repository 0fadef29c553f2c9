//! The helper processes that call NVML. A call can hang in the kernel or corrupt the caller's memory, so it runs in a process that
//! can be killed and replaced.

use std::{
    fmt::Debug,
    io::{self, Write},
    path::{Path, PathBuf},
    process::Stdio,
    sync::mpsc,
    thread,
};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};

use super::{
    files::DriverFiles,
    owner::{Identities, Owners},
    reader::{Card, Links, Reader, Unavailable},
};
use crate::system::sys;
use drigs_core::model::CudaVersion;

const ARGUMENT: &str = "__nvml";

/// One process that calls NVML. Every method may wait forever.
pub trait Helper: Debug + Send {
    /// Starts the process if needed, and waits until it has initialized the driver.
    fn start(&mut self) -> BoxFuture<'_, Result<(), DriverError>>;
    /// After a cancelled call, only `stop` may follow.
    fn call(&mut self, request: Request) -> BoxFuture<'_, Answer>;
    /// Kills the process, and waits until it has exited.
    fn stop(&mut self) -> BoxFuture<'_, ()>;
}

/// A request to a helper, sent as one line of JSON. A number is a card's NVML index.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Request {
    Survey,
    Card(u32),
    Links(u32),
}

pub type Answer = Result<Reply, DriverError>;

#[derive(Debug)]
pub enum Reply {
    Survey(Survey),
    Card(Box<Card>, Identities),
    Links(Links),
}

/// What the driver says about the whole machine.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Survey {
    pub cards: u32,
    pub cuda: Option<CudaVersion>,
    /// See [`DriverFiles`].
    pub files: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DriverError {
    Unavailable(Unavailable),
    /// The driver returned an error.
    Failed(String),
    /// The helper could not start, has ended, or took too long. That says nothing about a card.
    NoAnswer(String),
}

impl DriverError {
    pub fn message(&self) -> &str {
        match self {
            DriverError::Unavailable(Unavailable::Absent(text) | Unavailable::Broken(text))
            | DriverError::Failed(text)
            | DriverError::NoAnswer(text) => text,
        }
    }
}

/// Runs the NVML helper and exits, if this process was started as the helper.
pub fn run_if_asked() {
    let Some(mut arguments) = sys::helper_arguments(ARGUMENT) else { return };
    let library = arguments.next().map(PathBuf::from);
    // An error means that the pipe is closed because the agent has exited.
    sys::exit_now(serve(library.as_deref()).map_or(1, |()| 0))
}

fn serve(library: Option<&Path>) -> io::Result<()> {
    let requests = listen();
    let mut reader = match Reader::open(library) {
        Ok(reader) => reader,
        Err(unavailable) => return send(&Err::<(), _>(unavailable)),
    };
    send(&Ok::<_, Unavailable>(()))?;
    let files = DriverFiles::find();
    // The version is that of the loaded driver, also after its files were replaced.
    let mut cuda = None;
    for request in requests {
        match request {
            Request::Survey => {
                cuda = cuda.or_else(|| reader.cuda_version().ok());
                send(&reader.count().map(|cards| Survey { cards, cuda, files: files.stamp() }))?
            }
            Request::Card(index) => send(&reader.card(index))?,
            Request::Links(index) => send(&reader.links(index))?,
        }
    }
    Ok(())
}

/// Reads requests on a separate thread, so that the helper exits with the agent even while an NVML call hangs.
fn listen() -> mpsc::Receiver<Request> {
    let (sender, requests) = mpsc::channel();
    thread::spawn(move || {
        for line in io::stdin().lines() {
            let request = line.ok().and_then(|line| serde_json::from_str(&line).ok());
            if request.is_none_or(|request| sender.send(request).is_err()) {
                break;
            }
        }
        sys::exit_now(0)
    });
    requests
}

fn send(reply: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(reply)?;
    line.push(b'\n');
    let mut out = io::stdout().lock();
    out.write_all(&line)?;
    out.flush()
}

/// The real [`Helper`].
#[derive(Debug)]
pub struct Process {
    library: Option<PathBuf>,
    owners: Owners,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    child: Child,
    requests: ChildStdin,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Process {
    /// `library` is the path of a mock NVML, whose pids are those of the worker's own namespace.
    pub fn new(library: Option<PathBuf>) -> Self {
        Process { owners: Owners::new(library.is_some()), library, running: None }
    }

    async fn identify(&mut self, card: &Card) -> Identities {
        let holders = card.parts.iter().flat_map(|it| it.holders.iter().flatten());
        let (pids, mut owners) = (Vec::from_iter(holders.map(|it| it.pid)), self.owners.clone());
        let found = drigs_client::spawn_blocking(move || (owners.identify(&pids), owners)).await;
        let Ok((identities, owners)) = found else { return Identities::new() };
        self.owners = owners;
        identities
    }
}

impl Helper for Process {
    fn start(&mut self) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(async {
            if self.running.is_some() {
                return Ok(());
            }
            let running = Running::spawn(self.library.as_deref()).map_err(|error| {
                DriverError::NoAnswer(format!("cannot start the NVML helper process: {error}"))
            });
            let started: Result<(), Unavailable> = self.running.insert(running?).receive().await?;
            started.map_err(DriverError::Unavailable)
        })
    }

    fn call(&mut self, request: Request) -> BoxFuture<'_, Answer> {
        Box::pin(async move {
            let running = self.running.as_mut().expect("the helper was started");
            Ok(match request {
                Request::Survey => Reply::Survey(running.call(request).await?),
                Request::Links(_) => Reply::Links(running.call(request).await?),
                Request::Card(_) => {
                    let card: Box<Card> = running.call(request).await?;
                    let identities = self.identify(&card).await;
                    Reply::Card(card, identities)
                }
            })
        })
    }

    fn stop(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(running) = &mut self.running {
                // The helper may have exited already.
                let _ = running.child.kill().await;
            }
            self.running = None;
        })
    }
}

impl Running {
    fn spawn(library: Option<&Path>) -> io::Result<Running> {
        let mut child = Command::new("/proc/self/exe")
            .arg0("drigs-nvml")
            .arg(ARGUMENT)
            .args(library)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (requests, replies) = pipes.expect("stdin and stdout are piped");
        Ok(Running { child, requests, replies: BufReader::new(replies).lines() })
    }

    async fn call<T: DeserializeOwned>(&mut self, request: Request) -> Result<T, DriverError> {
        let mut line = serde_json::to_vec(&request).expect("a request serializes to JSON");
        line.push(b'\n');
        // If the helper has exited, reading the reply reports the error.
        let _ = self.requests.write_all(&line).await;
        self.receive::<Result<T, String>>().await?.map_err(DriverError::Failed)
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, DriverError> {
        let line = self.replies.next_line().await.ok().flatten();
        let reply = line.and_then(|line| serde_json::from_str(&line).ok());
        reply.ok_or_else(|| DriverError::NoAnswer(String::from("the NVML helper process crashed")))
    }
}
