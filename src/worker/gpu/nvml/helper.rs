//! The helper process that calls NVML. A call can hang in the kernel or corrupt the caller's memory, so it runs in a process that
//! can be killed and replaced.

use std::{
    env,
    ffi::OsStr,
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

use super::reader::{Cards, Reader, Unavailable};
use crate::worker::sys;

const ARGUMENT: &str = "__nvml";
/// Timeout for initializing the driver, which takes seconds per GPU without persistence mode.
const START_DEADLINE: Duration = Duration::from_secs(30);
pub const ANSWER_DEADLINE: Duration = Duration::from_secs(5);
const REAP_DEADLINE: Duration = Duration::from_millis(500);
/// Number of unkillable helper processes at which no further helper is started.
const MOST_STUCK: usize = 2;

/// A request to the NVML helper, sent as one line of JSON.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Request {
    Count,
    /// Reads the card with this index.
    Card(u32),
    Links(u32),
}

/// A failed request to the NVML helper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trouble {
    Unavailable(Unavailable),
    /// The driver returned an error, or the helper crashed.
    Refused(String),
    Silent,
}

/// Runs the NVML helper and exits, if this process was started as the helper.
pub fn run_if_asked() {
    let mut arguments = env::args_os().skip(1);
    if arguments.next().as_deref() != Some(OsStr::new(ARGUMENT)) {
        return;
    }
    let library = arguments.next().map(PathBuf::from);
    // An error means that the pipe is closed because the agent has exited.
    sys::exit_now(serve(library.as_deref()).map_or(1, |()| 0))
}

fn serve(library: Option<&Path>) -> io::Result<()> {
    let requests = listen();
    match Reader::open(library) {
        Ok(reader) => {
            say(&Ok::<_, Unavailable>(()))?;
            answer(reader, requests)
        }
        Err(unavailable) => say(&Err::<(), _>(unavailable)),
    }
}

fn answer(mut cards: impl Cards, requests: mpsc::Receiver<Request>) -> io::Result<()> {
    for request in requests {
        match request {
            Request::Count => say(&cards.count())?,
            Request::Card(index) => say(&cards.card(index))?,
            Request::Links(index) => say(&cards.links(index))?,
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

fn say(answer: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(answer)?;
    line.push(b'\n');
    let mut out = io::stdout().lock();
    out.write_all(&line)?;
    out.flush()
}

/// The agent's client for the NVML helper. Starts the helper on demand, and replaces it if it hangs.
#[derive(Debug)]
pub struct Driver {
    library: Option<PathBuf>,
    helper: Option<Helper>,
    /// Helper processes that were killed but have not exited.
    stuck: Vec<Child>,
    /// Number of additional stuck helpers allowed: one for each card that is known to hang.
    excused: usize,
}

#[derive(Debug)]
struct Helper {
    process: Child,
    requests: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
    since: Instant,
    /// Whether the helper has initialized the driver.
    is_ready: bool,
}

impl Driver {
    pub fn new(library: Option<PathBuf>) -> Self {
        Driver { library, helper: None, stuck: Vec::new(), excused: 0 }
    }

    /// Starts a helper if needed, and waits until it has initialized the driver. Cancel-safe: another call resumes waiting.
    pub async fn start(&mut self) -> Result<(), Trouble> {
        if self.helper.is_none() {
            self.spawn()?;
        }
        let helper = self.helper.as_mut().expect("the NVML helper is running");
        if helper.is_ready {
            return Ok(());
        }
        let patience = START_DEADLINE.saturating_sub(helper.since.elapsed());
        let trouble = match helper.hear::<Result<(), Unavailable>>(patience).await {
            Ok(Ok(())) => {
                helper.is_ready = true;
                return Ok(());
            }
            Ok(Err(unavailable)) => Trouble::Unavailable(unavailable),
            Err(trouble) => trouble,
        };
        self.give_up().await;
        Err(trouble)
    }

    fn spawn(&mut self) -> Result<(), Trouble> {
        self.stuck.retain_mut(|process| matches!(process.try_wait(), Ok(None)));
        if self.stuck.len() >= MOST_STUCK + self.excused {
            return Err(Trouble::Silent);
        }
        let helper = Helper::spawn(self.library.as_deref()).map_err(|error| {
            let why = format!("cannot start the NVML helper process: {error}");
            Trouble::Unavailable(Unavailable::Broken(why))
        });
        self.helper = Some(helper?);
        Ok(())
    }

    pub async fn ask<T: DeserializeOwned>(&mut self, request: Request) -> Result<T, Trouble> {
        self.start().await?;
        let helper = self.helper.as_mut().expect("the NVML helper is running");
        match helper.ask::<Result<T, String>>(request).await {
            Ok(answer) => answer.map_err(Trouble::Refused),
            Err(trouble) => {
                self.give_up().await;
                Err(trouble)
            }
        }
    }

    /// Allows one more stuck helper for each hanging card, so that the other cards can still be polled.
    pub fn excuse(&mut self, cards: usize) {
        self.excused = cards;
    }

    /// Kills the helper process.
    pub async fn give_up(&mut self) {
        let Some(Helper { mut process, .. }) = self.helper.take() else { return };
        // The helper may have exited already.
        let _ = process.start_kill();
        if timeout(REAP_DEADLINE, process.wait()).await.is_err() {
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
        let (requests, answers) = pipes.expect("stdin and stdout are piped");
        let answers = BufReader::new(answers).lines();
        Ok(Helper { process, requests, answers, since: Instant::now(), is_ready: false })
    }

    async fn ask<T: DeserializeOwned>(&mut self, request: Request) -> Result<T, Trouble> {
        let mut line = serde_json::to_vec(&request).expect("a request serializes to JSON");
        line.push(b'\n');
        // If the helper has exited, reading the reply reports the error.
        let _ = self.requests.write_all(&line).await;
        self.hear(ANSWER_DEADLINE).await
    }

    async fn hear<T: DeserializeOwned>(&mut self, patience: Duration) -> Result<T, Trouble> {
        let Ok(line) = timeout(patience, self.answers.next_line()).await else {
            return Err(Trouble::Silent);
        };
        let answer = line.ok().flatten().and_then(|line| serde_json::from_str(&line).ok());
        answer.ok_or_else(|| Trouble::Refused(String::from("the NVML helper process crashed")))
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
    async fn only_so_many_stuck_helpers_are_left_behind() {
        let mut driver = Driver::new(None);
        driver.stuck = (0..MOST_STUCK).map(|_| unkillable()).collect();
        assert_eq!(driver.spawn(), Err(Trouble::Silent));
        assert!(driver.helper.is_none());
        driver.excuse(1);
        assert_eq!(driver.spawn(), Ok(()), "a hanging card must allow one more stuck helper");
        driver.give_up().await;
        driver.excuse(0);
        assert_eq!(driver.spawn(), Err(Trouble::Silent));
        driver.stuck[0].kill().await.unwrap();
        assert_eq!(driver.spawn(), Ok(()), "a helper must start once a stuck one has exited");
    }
}
