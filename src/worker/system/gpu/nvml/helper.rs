//! The helper process that calls NVML. A call can hang in the kernel or corrupt the caller's memory, so it runs in a process that
//! can be killed and replaced.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    process::Stdio,
    sync::mpsc,
    thread,
    time::Duration,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::{Instant, timeout},
};

use super::{
    files::DriverFiles,
    reader::{Reader, Unavailable},
};
use crate::system::sys;

pub const DRIVER_TIMEOUT: &str = "the NVIDIA driver is not responding";
const ARGUMENT: &str = "__nvml";
/// Timeout for initializing the driver, which takes seconds per GPU without persistence mode.
const START_TIMEOUT: Duration = Duration::from_secs(30);
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const REAP_TIMEOUT: Duration = Duration::from_millis(500);
/// Limit on helper processes that were killed but still hang in the GPU driver. At the limit no new helper is started, so that
/// they do not pile up.
const MAX_STUCK: usize = 2;

/// A request to the NVML helper, sent as one line of JSON.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Request {
    Count,
    CudaVersion,
    /// Reads the status of the physical GPU with this NVML index.
    Card(u32),
    Links(u32),
    DriverFiles,
}

/// A failed request to the NVML helper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DriverError {
    Unavailable(Unavailable),
    /// The driver returned an error, or the helper crashed.
    Failed(String),
    Timeout,
}

impl DriverError {
    pub fn message(&self) -> &str {
        match self {
            DriverError::Unavailable(Unavailable::Absent(text) | Unavailable::Broken(text))
            | DriverError::Failed(text) => text,
            DriverError::Timeout => DRIVER_TIMEOUT,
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
    for request in requests {
        match request {
            Request::DriverFiles => send(&Ok::<_, String>(files.stamp()))?,
            Request::Count => send(&reader.count())?,
            Request::CudaVersion => send(&reader.cuda_version())?,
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

/// The worker's handle to the helper process that calls NVML. Starts the helper on demand, and replaces it if it hangs.
#[derive(Debug)]
pub struct Driver {
    library: Option<PathBuf>,
    helper: Option<Helper>,
    /// Helper processes that were killed but have not exited.
    stuck: Vec<Child>,
    /// Number of GPUs on which NVML calls hang. Each can leave a helper process stuck in the driver, so this many extra stuck
    /// helpers are tolerated.
    hung_cards: usize,
}

#[derive(Debug)]
struct Helper {
    process: Child,
    requests: ChildStdin,
    replies: Lines<BufReader<ChildStdout>>,
    since: Instant,
    /// Whether the helper has initialized the driver.
    is_ready: bool,
}

impl Driver {
    pub fn new(library: Option<PathBuf>) -> Self {
        Driver { library, helper: None, stuck: Vec::new(), hung_cards: 0 }
    }

    /// Starts a helper if needed, and waits until it has initialized the driver. Cancel-safe: another call resumes waiting.
    pub async fn start(&mut self) -> Result<(), DriverError> {
        if self.helper.is_none() {
            self.spawn()?;
        }
        let helper = self.helper.as_mut().expect("the NVML helper is running");
        if helper.is_ready {
            return Ok(());
        }
        let limit = START_TIMEOUT.saturating_sub(helper.since.elapsed());
        let error = match helper.receive::<Result<(), Unavailable>>(limit).await {
            Ok(Ok(())) => {
                helper.is_ready = true;
                return Ok(());
            }
            Ok(Err(unavailable)) => DriverError::Unavailable(unavailable),
            Err(error) => error,
        };
        self.kill_helper().await;
        Err(error)
    }

    fn spawn(&mut self) -> Result<(), DriverError> {
        self.stuck.retain_mut(|process| matches!(process.try_wait(), Ok(None)));
        if self.stuck.len() >= MAX_STUCK + self.hung_cards {
            return Err(DriverError::Timeout);
        }
        let helper = Helper::spawn(self.library.as_deref()).map_err(|error| {
            let reason = format!("cannot start the NVML helper process: {error}");
            DriverError::Unavailable(Unavailable::Broken(reason))
        });
        self.helper = Some(helper?);
        Ok(())
    }

    pub async fn call<T: DeserializeOwned>(&mut self, request: Request) -> Result<T, DriverError> {
        self.start().await?;
        let helper = self.helper.as_mut().expect("the NVML helper is running");
        match helper.call::<Result<T, String>>(request).await {
            Ok(reply) => reply.map_err(DriverError::Failed),
            Err(error) => {
                self.kill_helper().await;
                Err(error)
            }
        }
    }

    /// Records on how many GPUs NVML calls hang, and allows that many more helper processes to be stuck in the driver. Otherwise
    /// hung GPUs could use up the limit on stuck helpers, and no new helper could start to poll the healthy GPUs.
    pub fn set_hung_cards(&mut self, cards: usize) {
        self.hung_cards = cards;
    }

    /// Kills the helper process.
    pub async fn kill_helper(&mut self) {
        let Some(Helper { mut process, .. }) = self.helper.take() else { return };
        // The helper may have exited already.
        let _ = process.start_kill();
        if timeout(REAP_TIMEOUT, process.wait()).await.is_err() {
            self.stuck.push(process);
        }
    }
}

impl Helper {
    fn spawn(library: Option<&Path>) -> io::Result<Helper> {
        let mut process = Command::new("/proc/self/exe")
            .arg0("drigs-nvml")
            .arg(ARGUMENT)
            .args(library)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let pipes = process.stdin.take().zip(process.stdout.take());
        let (requests, replies) = pipes.expect("stdin and stdout are piped");
        let replies = BufReader::new(replies).lines();
        Ok(Helper { process, requests, replies, since: Instant::now(), is_ready: false })
    }

    async fn call<T: DeserializeOwned>(&mut self, request: Request) -> Result<T, DriverError> {
        let mut line = serde_json::to_vec(&request).expect("a request serializes to JSON");
        line.push(b'\n');
        // If the helper has exited, reading the reply reports the error.
        let _ = self.requests.write_all(&line).await;
        self.receive(REPLY_TIMEOUT).await
    }

    async fn receive<T: DeserializeOwned>(&mut self, limit: Duration) -> Result<T, DriverError> {
        let Ok(line) = timeout(limit, self.replies.next_line()).await else {
            return Err(DriverError::Timeout);
        };
        let reply = line.ok().flatten().and_then(|line| serde_json::from_str(&line).ok());
        reply.ok_or_else(|| DriverError::Failed(String::from("the NVML helper process crashed")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a long-running process, which stands in for an unkillable helper.
    fn unkillable() -> Child {
        Command::new("sleep").arg("60").kill_on_drop(true).spawn().unwrap()
    }

    #[tokio::test]
    async fn the_number_of_stuck_helpers_is_bounded() {
        let mut driver = Driver::new(None);
        driver.stuck = (0..MAX_STUCK).map(|_| unkillable()).collect();
        assert_eq!(driver.spawn(), Err(DriverError::Timeout));
        assert!(driver.helper.is_none());
        driver.set_hung_cards(1);
        assert_eq!(driver.spawn(), Ok(()), "a hanging card must allow one more stuck helper");
        driver.kill_helper().await;
        driver.set_hung_cards(0);
        assert_eq!(driver.spawn(), Err(DriverError::Timeout));
        driver.stuck[0].kill().await.unwrap();
        assert_eq!(driver.spawn(), Ok(()), "a helper must start once a stuck one has exited");
    }
}
