//! The *watcher* is a [helper process](Helper) that finds and reads a task's [`Logs`], and sends what they hold to the shim.
//!
//! Each message is a [`Message`] in JSON and then the encoded curves, after the lengths of both. When the job has ended, the shim sends
//! one byte, which says whether it has succeeded.

use std::{
    collections::BTreeSet,
    io::{self, Read as _, Write as _},
    os::{fd::AsFd as _, unix::net::UnixStream},
    path::PathBuf,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

use super::{logs::Logs, places::Places};
use crate::data::attempt_dir::{AttemptDir, Launch, given::GivenFiles};
use crate::data::curves::{
    history::{History, Marks},
    log::Writer,
    summary::{self, Summary},
};
use crate::data::scope::Scope;
use crate::data::{results_format::fit, settings::setup::JobDirs};
use crate::shim::{helper::Helper, mask::Masker};
use crate::system::{
    account::switch_user,
    clock::thread_cpu_time,
    process::Process,
    sys::{self, SingleThreaded},
};
use drigs_core::model::Results;

pub const POLL_INTERVAL: Duration = Duration::from_millis(1900);
/// Maximum time for one read while the job runs.
pub const POLL_TIME: Duration = Duration::from_millis(200);
/// Maximum time for the read after the job's end.
pub const FINAL_TIME: Duration = Duration::from_secs(10);
/// Maximum time for one search while the job runs, and before it starts.
const SEARCH_TIME: Duration = Duration::from_secs(1);
const FINAL_SEARCH_TIME: Duration = Duration::from_secs(5);
/// How long the shim waits for a message, beyond the time that its work may take.
const SLACK: Duration = Duration::from_secs(3);
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// What the shim knows when it starts a watcher.
pub struct Task<'a> {
    pub launch: &'a Launch,
    pub dirs: &'a JobDirs,
    pub dir: &'a AttemptDir,
    pub masker: Option<&'a Masker>,
    pub history: &'a History,
    /// The Unix time of the attempt's start, by the clock that dates files.
    pub started_at: Duration,
    /// The main processes, which may have ended. `None` before they start.
    pub processes: Option<Vec<Process>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub results: Results,
    /// Whether the error is about a log that exists, which the job's output should then say.
    pub is_urgent: bool,
    /// See [`Summary::has_curves`].
    pub has_curves: bool,
    /// The encoded record. Empty if there are no numbers.
    #[serde(skip)]
    pub curves: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
enum Message {
    /// The first message of a watcher that starts before the job.
    Marks(Marks),
    Report(Report),
    /// The last message.
    Done,
}

/// The shim's connection to a watcher. Dropping it ends the watcher.
pub struct Watcher {
    helper: Helper,
    received: Vec<u8>,
    marks: Option<Marks>,
    report: Option<Report>,
    is_done: bool,
    has_exited: bool,
}

/// Repeats some work so that it takes a bounded share of a core.
struct Pace {
    due: Instant,
    /// The pause is at least this many times the CPU time of the work.
    ratio: u32,
}

impl Watcher {
    pub fn start(proof: &SingleThreaded, task: &Task<'_>) -> io::Result<Watcher> {
        let (shim, dir) = (std::process::id().cast_signed(), std::path::absolute(task.dir.path())?);
        let helper = Helper::start(proof, c"drigs-results", |socket| {
            _ = run(task, &AttemptDir::at(dir), shim, socket);
        })?;
        helper.socket.set_nonblocking(true)?;
        Ok(Watcher {
            helper,
            received: Vec::new(),
            marks: None,
            report: None,
            is_done: false,
            has_exited: false,
        })
    }

    /// Waits for the logs that a watcher has found before the job's start.
    pub fn await_marks(&mut self) -> Marks {
        self.receive(SEARCH_TIME + SLACK, |it| it.marks.is_some());
        self.marks.take().unwrap_or_default()
    }

    /// Returns the latest report since the last call. Does not block.
    pub fn take_report(&mut self) -> Option<Report> {
        self.receive(Duration::ZERO, |_| false);
        self.report.take()
    }

    /// Waits until the logs are read to their ends, and returns whether they were.
    pub fn finish(&mut self, has_succeeded: bool) -> bool {
        let _ = (&self.helper.socket).write_all(&[has_succeeded.into()]);
        self.receive(FINAL_SEARCH_TIME + FINAL_TIME + SLACK, |it| it.is_done);
        self.is_done
    }

    fn receive(&mut self, timeout: Duration, is_enough: fn(&Watcher) -> bool) {
        let deadline = Instant::now() + timeout;
        while !self.has_exited && !is_enough(self) {
            let left = deadline.saturating_duration_since(Instant::now());
            if !sys::wait_readable(self.helper.socket.as_fd(), left).unwrap_or(false) {
                return;
            }
            let room = MAX_MESSAGE_BYTES.saturating_sub(self.received.len()) as u64;
            let read = (&self.helper.socket).take(room).read_to_end(&mut self.received);
            self.has_exited = !read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
            while let Some((message, curves)) = take_message(&mut self.received) {
                match message {
                    Some(Message::Marks(marks)) => self.marks = Some(marks),
                    Some(Message::Report(report)) => {
                        self.report = Some(Report { curves, ..report })
                    }
                    Some(Message::Done) => self.is_done = true,
                    None => self.has_exited = true,
                }
            }
        }
    }
}

impl Pace {
    /// Does `work` if it is due, and then pauses for at least `pause`.
    fn run(&mut self, pause: Duration, work: impl FnOnce()) {
        if Instant::now() >= self.due {
            let before = thread_cpu_time();
            work();
            self.due = Instant::now() + pause.max((thread_cpu_time() - before) * self.ratio);
        }
    }
}

/// The watcher's main function.
fn run(task: &Task<'_>, dir: &AttemptDir, shim: i32, mut socket: &UnixStream) -> io::Result<()> {
    let settings = &task.dirs.logs;
    let restored: BTreeSet<PathBuf> = match settings.continues {
        true => GivenFiles::read(dir).restored,
        false => BTreeSet::new(),
    };
    sys::set_oom_score(0);
    // The watcher follows chains of parents, which pass through processes that the user cannot see.
    if task.launch.scratch.private_proc {
        crate::system::private_proc::leave()?;
    }
    switch_user(task.dirs.account.as_ref())?;
    let mut logs =
        Logs::new(Places::of(task.launch, settings, dir, task.started_at), task.history.clone());
    match &task.processes {
        Some(processes) => logs.writers.sample(processes),
        None => {
            let marks = logs.begin(&restored, Instant::now() + SEARCH_TIME);
            // The command may begin by rewriting a log.
            logs.read(
                &|text| Masker::mask(task.masker, text),
                Writer::Running,
                Instant::now() + POLL_TIME,
            );
            send(socket, &Message::Marks(marks))?;
        }
    }
    drop(restored);

    let (began, mut scope) = (Instant::now(), Scope::of(task.launch));
    let mut sampling = Pace { due: began, ratio: 300 };
    let mut searching = Pace { due: began + POLL_INTERVAL, ratio: 150 };
    let mut reading = Pace { due: began + POLL_INTERVAL, ratio: 0 };
    let mut reporter = Reporter { masker: task.masker, ..Reporter::default() };
    let mut update = |logs: &mut Logs, writer| {
        reporter.update(logs, writer).map_or(Ok(()), |it| send(socket, &Message::Report(it)))
    };
    loop {
        let due = sampling.due.min(searching.due).min(reading.due);
        if sys::wait_readable(socket.as_fd(), due.saturating_duration_since(Instant::now()))? {
            break;
        }
        // Programs open their logs early, so the pauses grow.
        let age = began.elapsed();
        sampling.run((age / 20).clamp(Duration::from_millis(50), Duration::from_secs(1)), || {
            let processes = Vec::from_iter(scope.below(shim, shim).iter().map(|it| it.process));
            logs.writers.sample(&processes);
        });
        searching.run((age / 50).clamp(POLL_INTERVAL, Duration::from_secs(10)), || {
            logs.discover(shim, Instant::now() + SEARCH_TIME);
        });
        let mut result = Ok(());
        reading.run(POLL_INTERVAL, || result = update(&mut logs, Writer::Running));
        result?;
    }
    let mut has_succeeded = [0];
    socket.read_exact(&mut has_succeeded)?;
    // In a large shared directory, the search must not take much longer than a short task did.
    let is_short = settings.named.is_none() && !dir.files().exists();
    let limit =
        if is_short { began.elapsed() / 4 + Duration::from_millis(50) } else { Duration::MAX };
    logs.discover(shim, Instant::now() + limit.min(FINAL_SEARCH_TIME));
    update(&mut logs, if has_succeeded == [1] { Writer::Succeeded } else { Writer::Failed })?;
    send(socket, &Message::Done)
}

/// Reads the logs, and makes a report whenever that differs from the last.
#[derive(Default)]
pub struct Reporter<'a> {
    masker: Option<&'a Masker>,
    summary: Summary,
    /// The problem at the last read. One that the next read lacks came from a write in progress.
    problem: Option<String>,
    error: Option<String>,
    sent: Report,
}

impl Reporter<'_> {
    pub fn update(&mut self, logs: &mut Logs, writer: Writer) -> Option<Report> {
        let (masker, is_final) = (self.masker, writer != Writer::Running);
        let mask = |text| Masker::mask(masker, text);
        let is_read = logs.read(
            &mask,
            writer,
            Instant::now() + if is_final { FINAL_TIME } else { POLL_TIME },
        );
        let is_new = logs.take_summary(&mask).map(|it| self.summary = it).is_some();
        let earlier = std::mem::replace(&mut self.problem, logs.problem());
        let late = (is_final && !is_read).then(|| {
            String::from("the last values are missing, because the logs were written faster than they could be read; write fewer")
        });
        let problem = late.or(self.problem.clone().filter(|_| is_final || self.problem == earlier));
        let problem = problem.or_else(|| is_final.then(|| logs.unattributed())?).map(mask);
        let absence = || logs.absence(writer).filter(|_| !self.summary.has_numbers).map(mask);
        let error = problem.clone().or_else(absence).map(shorten);
        if std::mem::replace(&mut self.error, error.clone()) == error && !is_new {
            return None;
        }
        let omission = self.summary.lacks_values.then(|| {
            String::from("some last values or settings are left out, beyond the limit of 4K")
        });
        let mut results =
            Results { values: self.summary.values.clone(), error: error.or(omission) };
        fit(&mut results, "the list of last values", "; --column NAME gets one from its curve");
        let mut record = self.summary.record.clone();
        record.error = problem.clone().map(shorten).or(record.error);
        let curves = match logs.key {
            _ if record.curves.is_empty() => Vec::new(),
            Some(_) => record.encode(),
            None => summary::encode(record),
        };
        let report = Report {
            results,
            is_urgent: problem.is_some(),
            has_curves: self.summary.has_curves,
            curves,
        };
        (std::mem::replace(&mut self.sent, report.clone()) != report).then_some(report)
    }
}

/// Leaves room for values beside an error with a long path.
fn shorten(text: String) -> String {
    const MAX_BYTES: usize = 600;
    let start = (text.len().saturating_sub(MAX_BYTES)..).find(|at| text.is_char_boundary(*at));
    start.filter(|it| *it > 0).map(|it| format!("`…{}", &text[it..])).unwrap_or(text)
}

fn send(mut socket: &UnixStream, message: &Message) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let curves = if let Message::Report(report) = message { &report.curves[..] } else { &[] };
    let lengths = [json.len(), curves.len()].map(|it| (it as u32).to_le_bytes());
    socket.write_all(&[lengths.as_flattened(), &json, curves].concat())
}

/// Removes the first message from `bytes`, if it is complete. Returns it, unless it is invalid, and its curves.
fn take_message(bytes: &mut Vec<u8>) -> Option<(Option<Message>, Vec<u8>)> {
    let (lengths, rest) = bytes.split_first_chunk::<8>()?;
    let [json, curves] = [0, 1].map(|at| u32::from_le_bytes(lengths.as_chunks().0[at]) as usize);
    let (json, curves) = rest.get(..json + curves)?.split_at(json);
    let (found, length) =
        ((serde_json::from_slice(json).ok(), curves.to_vec()), 8 + json.len() + curves.len());
    bytes.drain(..length);
    Some(found)
}
