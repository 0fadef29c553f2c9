//! A job's main processes: a single one, or one per rank. Only their exit statuses determine the job's result.

use std::{
    borrow::Cow,
    fs::File,
    io,
    os::fd::{AsFd as _, BorrowedFd},
    rc::Rc,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags},
    process::Signal,
};

use super::exec::start_shell;
use super::gate::{Gate, Waiter};
use super::mask::Masker;
use super::output::Output;
use super::relay::{input::Input, spool::Spool};
use super::start::{self, Main, StartError, Stdio};
use super::stdio::{OutputFile, open_input};
use super::tree;
use crate::data::attempt_dir::{AttemptDir, Ended, JobStdio, Launch, RankEnd};
use crate::data::output::tail;
use crate::data::symptom::{self, Finding};
use crate::system::clock::BootTime;
use crate::system::docker::{Cause, RunFailure};
use crate::system::env::INTERACTIVE;
use crate::system::pipe;
use crate::system::process::Process;
use crate::system::sys::{self, SingleThreaded, WaitStatus};
use drigs_client::api::stdio::Frame;
use drigs_client::last_error::{self, Quote};
use drigs_core::model::{Bytes, StdioFiles, Tail};

#[derive(Debug, Default)]
pub struct Members {
    all: Vec<Member>,
    /// The exits of the main processes, in chronological order, except that those which blame a peer follow their likely causes.
    ends: Vec<End>,
    /// Whether the job has been sent a stop signal. A later exit may then be due to that signal and not to a failure of the job.
    pub signalled: bool,
    /// Whether `docker run` failed to connect to the daemon. If so, there is no container to remove.
    pub container_never_started: bool,
    warning: Option<String>,
    spool: Option<Rc<Spool>>,
    /// The first process's input from `drigs run`.
    input: Option<Input>,
    /// See [`Exit::used_input`](crate::data::attempt_dir::Exit::used_input).
    pub used_input: bool,
}

#[derive(Debug)]
struct Member {
    rank: Option<u32>,
    main: Main,
    /// Set until the common start of a coordinated attempt.
    gate: Option<Gate>,
    output: Output,
    is_alive: bool,
}

#[derive(Debug)]
struct End {
    rank: Option<u32>,
    ended: Ended,
    signalled: bool,
    blames_peer: bool,
}

/// Number of bytes at the end of a process's output that are searched for the cause of a failure, such as a Docker error or a
/// port conflict.
const ERROR_SCAN_BYTES: u64 = 64 << 10;
/// Maximum wait for a slow file system to accept the rest of a job's output, after the job has exited.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for a slow file system to accept the last output of a job that was stopped. Shorter than [`FLUSH_TIMEOUT`], because
/// other jobs may be waiting for the job's resources.
const STOP_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two looks at whether `drigs run` has caught up.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(5);
const PORT_TAKEN: [&str; 2] = ["ddress already in use", "EADDRINUSE"];

impl Members {
    /// Starts the main processes, each with its own output file. Returns an error if the first cannot start; a later start
    /// failure is recorded as that rank's result, and fails the job. `may_start` is asked just before each process starts.
    pub fn start(
        proof: &SingleThreaded,
        dir: &AttemptDir,
        launch: &Launch,
        may_start: &mut dyn FnMut() -> bool,
    ) -> Result<Members, StartError> {
        if let Some(steps) = &launch.steps {
            steps.dir.create().map_err(StartError::runtime_dir)?;
        }
        let mut members = Members::default();
        let (relayed, mut stdin) = (launch.scratch.relayed, None);
        let spool = (relayed.stdin || relayed.stdout)
            .then(|| Spool::create(dir.path()).map(Rc::new))
            .transpose()?;
        if let Some(spool) = spool.clone().filter(|_| relayed.stdin) {
            let (input, pipe) = Input::new(dir.path(), spool, launch.container.clone())?;
            (members.input, stdin) = (Some(input), Some(pipe));
        }
        members.spool.clone_from(&spool);
        let spool = spool.as_ref().filter(|_| relayed.stdout);
        if launch.ranks.is_empty() {
            members.all.push(Member::start(
                proof,
                dir,
                launch,
                None,
                (stdin.take(), spool),
                may_start,
            )?);
        }
        for rank in &launch.ranks {
            let mut own = launch.clone();
            own.env.extend(rank.env.clone());
            own.log_limit /= launch.ranks.len() as u64;
            // Only the first rank truncates the output files, which it does before any rank runs.
            own.stdio.iter_mut().for_each(|stdio| stdio.is_shared |= !members.all.is_empty());
            match Member::start(proof, dir, &own, Some(rank.rank), (stdin.take(), spool), may_start)
            {
                Ok(member) => members.all.push(member),
                Err(error) if members.all.is_empty() => return Err(error),
                Err(error) => {
                    members.record(Some(rank.rank), error.into_ended());
                    break;
                }
            }
        }
        Ok(members)
    }

    pub fn processes(&self) -> impl Iterator<Item = Process> + '_ {
        self.all.iter().map(|member| member.main.process)
    }

    /// Returns how the setup of a main process differed from the submission, such as a missing venv.
    pub fn warning(&mut self) -> Option<String> {
        if self.warning.is_none() {
            self.warning = self.all.iter_mut().find_map(|member| member.main.take_warning());
        }
        self.warning.clone()
    }

    /// Records the exit of `pid` if it is a main process.
    pub fn on_exit(&mut self, pid: i32, status: WaitStatus, launch: &Launch) {
        let matches = |member: &&mut Member| member.is_alive && member.main.process.pid == pid;
        let Some(member) = self.all.iter_mut().find(matches) else { return };
        member.is_alive = false;
        member.output.copy_from_pipe();
        let ended = match status {
            WaitStatus::Exited(code) => match member.main.check_start() {
                Ok(()) => match member.docker_failure(code, launch) {
                    None => Ended::Exit(code),
                    Some(RunFailure { cause: Cause::Rejected, message }) => Ended::StartFailed {
                        message,
                        errno: None,
                        is_final: false,
                        cuda_code: None,
                    },
                    Some(RunFailure { cause, message }) => {
                        self.container_never_started = cause == Cause::DaemonUnreachable;
                        Ended::WorkerFailed { message }
                    }
                },
                Err(error) => error.into_ended(),
            },
            WaitStatus::Signaled(signal) => Ended::Signal(signal),
        };
        let rank = member.rank;
        self.record(rank, ended);
    }

    fn record(&mut self, rank: Option<u32>, ended: Ended) {
        let member = self.all.iter().find(|it| rank.is_some() && it.rank == rank);
        let error = member.filter(|_| ended != Ended::Exit(0)).and_then(Member::error);
        let blames_peer = error.is_some_and(|it| it.blames_peer());
        self.ends.push(End { rank, ended, signalled: self.signalled, blames_peer });
        self.ends.sort_by_key(|end| (end.signalled, end.blames_peer));
    }

    /// Returns descriptors that become readable when a process ends its setup, or waits at its gate.
    fn setup_ends(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let gates = self.all.iter().filter_map(|member| member.gate.as_ref()?.descriptor());
        self.all.iter().filter_map(|member| member.main.setup_end()).chain(gates)
    }

    /// Whether a process is still in the job's setup, and not yet waiting at its gate.
    pub fn is_in_setup(&mut self) -> bool {
        let mut any = false;
        for Member { main, gate, .. } in &mut self.all {
            main.check_setup();
            any |= gate.as_mut().map_or(main.setup_end().is_some(), |gate| !gate.is_ready());
        }
        any
    }

    /// Removes the gates of the processes, for the caller to open or cancel them.
    pub fn take_gates(&mut self) -> impl Iterator<Item = Gate> {
        self.all.iter_mut().filter_map(|member| member.gate.take())
    }

    pub fn count_ended(&self) -> usize {
        self.ends.len()
    }

    pub fn any_alive(&self) -> bool {
        self.all.iter().any(|member| member.is_alive)
    }

    /// Returns the job's result, or `None` while no main process has failed and some are still running.
    ///
    /// If several processes failed, picks the failure that most likely caused the others. It prefers, in this order:
    ///
    /// 1. A failure from before the job was told to stop.
    /// 2. A failure other than exit code 1, which ranks usually return when a peer has died.
    /// 3. The earliest failure.
    pub fn result(&self) -> Option<Ended> {
        let failures = self.ends.iter().filter(|end| end.ended != Ended::Exit(0));
        match failures.min_by_key(|end| (end.signalled, end.ended == Ended::Exit(1))) {
            Some(end) => Some(end.ended.clone()),
            None => (!self.any_alive()).then_some(Ended::Exit(0)),
        }
    }

    /// Returns the results of a distributed job's exited ranks.
    pub fn rank_ends(&self) -> Vec<RankEnd> {
        let end = |end: &End| Some(RankEnd { rank: end.rank?, ended: end.ended.clone() });
        self.ends.iter().filter_map(end).collect()
    }

    /// Whether a main process printed that `port` is already in use.
    pub fn saw_port_conflict(&self, port: &str) -> bool {
        self.all
            .iter()
            .any(|member| member.recent_output().is_ok_and(|text| is_port_conflict(&text, port)))
    }

    /// Searches the end of each main process's output for a well-known error message that explains why the job failed.
    pub fn find_symptom(&self) -> Option<Finding> {
        let outputs = self.all.iter().filter_map(|member| member.recent_output().ok());
        outputs.filter_map(|text| symptom::find(&text)).min_by_key(|finding| finding.symptom)
    }

    /// Returns the log tail of the process that determined the job's result, or of the one whose error caused that.
    pub fn tail(&self, ended: &Ended) -> Option<Tail> {
        let failed = self.ends.iter().find(|end| end.ended == *ended);
        let rank = failed.and_then(|end| end.rank);
        // A rank that is slow to exit after its error gets the stop signal.
        let has_raised =
            |it: &&Member| it.error().is_some_and(|it| it.rank.is_some() && !it.blames_peer());
        let may_have_cause = failed.is_some_and(|end| end.blames_peer || end.signalled);
        let cause = self.all.iter().filter(|_| may_have_cause).find(has_raised);
        let member = cause.or(self.all.iter().find(|it| it.rank == rank)).or(self.all.first())?;
        let (printed, length) = member.output.last_bytes(tail::SCAN_BYTES).ok()?;
        match cause.is_some() || matches!(ended, Ended::Exit(1..)) {
            true => tail::extract_with_error(&printed, Bytes(length), member.rank),
            false => tail::extract(&printed, Bytes(length), member.rank),
        }
    }

    /// Signals the process group of each running main process.
    pub fn signal(&self, signal: Signal) {
        for member in self.all.iter().filter(|member| member.is_alive) {
            tree::signal_group(member.main.process, signal);
        }
    }

    /// Hides secrets in all output that is copied from now on.
    pub fn mask_output(&mut self, masker: Option<&Masker>) {
        self.all.iter_mut().for_each(|member| member.output.mask(masker));
    }

    /// Writes the rest of the job's output, and then `last_lines` to the user's file for stderr. If the job `was_stopped`, waits
    /// only briefly for a slow output file.
    pub fn finish_output(&mut self, last_lines: &str, was_stopped: bool) {
        let deadline =
            Instant::now() + if was_stopped { STOP_FLUSH_TIMEOUT } else { FLUSH_TIMEOUT };
        self.all.iter_mut().for_each(|member| member.output.finish(last_lines, deadline));
        self.used_input |= self.input.take().is_some_and(|mut it| it.finish());
        self.spool.iter().for_each(|it| it.write(&Frame::End));
    }

    /// Whether the command waits for input that can no longer come.
    pub fn is_starved(&mut self) -> bool {
        let is_starved = self.input.as_mut().is_some_and(Input::is_starved);
        self.used_input |= is_starved;
        is_starved
    }

    /// Copies the job's pending output from its pipes to its output files.
    pub fn copy_output(&mut self) {
        self.all.iter_mut().for_each(|member| member.output.copy_from_pipe());
    }

    /// Copies the job's output to its log files as it arrives. Returns when the timeout passes, or when any of the file descriptors
    /// in `wakers` becomes readable, or when a setup ends.
    pub fn copy_output_until(&mut self, wakers: &[BorrowedFd<'_>], timeout: Duration) {
        let began = Instant::now();
        while let Some(left) = timeout.checked_sub(began.elapsed()) {
            self.input.iter_mut().for_each(Input::pump);
            let backlog =
                self.spool.as_ref().filter(|it| it.is_backlogged()).map(|_| BACKLOG_INTERVAL);
            let left = self
                .input
                .as_ref()
                .and_then(Input::interval)
                .into_iter()
                .chain(backlog)
                .fold(left, Duration::min);
            let mut events: Vec<_> = wakers
                .iter()
                .copied()
                .chain(self.setup_ends())
                .map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN))
                .collect();
            let mut owners = vec![None; events.len()];
            for (index, member) in self.all.iter().enumerate() {
                events.extend(member.output.poll_fds());
                owners.resize(events.len(), Some(index));
            }
            let Ok(()) = sys::poll_events(&mut events, left) else { return };
            let occurred = events.iter().zip(owners).filter(|(it, _)| !it.revents().is_empty());
            let ready: Vec<Option<usize>> = occurred.map(|(_, owner)| owner).collect();
            ready.iter().flatten().for_each(|index| self.all[*index].output.copy_from_pipe());
            if ready.contains(&None) {
                return;
            }
        }
    }

    /// Whether a main process that has not been reaped yet has a handler for `signal`.
    pub fn any_handles(&self, signal: Signal) -> bool {
        self.all.iter().any(|member| member.is_alive && member.main.process.catches(signal))
    }

    /// Returns the time of the most recent output of any main process.
    pub fn last_output_at(&self) -> BootTime {
        let times = self.all.iter().map(|member| member.output.grown_at);
        times.max().expect("a job has at least one main process")
    }
}

impl Member {
    fn start(
        proof: &SingleThreaded,
        dir: &AttemptDir,
        launch: &Launch,
        rank: Option<u32>,
        (stdin, spool): (Option<File>, Option<&Rc<Spool>>),
        may_start: &mut dyn FnMut() -> bool,
    ) -> Result<Member, StartError> {
        let mut output = Output::create(dir, rank, launch.log_limit)?;
        let stdout = pipe::open_writer(output.pipe())?;
        let is_interactive = launch.env.contains_key(INTERACTIVE);
        if let Some(stdio) = launch.stdio.as_ref().filter(|_| !is_interactive) {
            // Opening truncates the files, which a later attempt may already be writing.
            may_start().then_some(()).ok_or_else(StartError::lease_expired)?;
            open_output_files(proof, dir, launch, stdio, &mut output)?;
        }
        spool.iter().try_for_each(|it| output.relay_to(it, launch.scratch.relayed.stderr))?;
        may_start().then_some(()).ok_or_else(StartError::lease_expired)?;
        let (gate, waiter) = launch.is_coordinated().then(Gate::new).transpose()?.unzip();
        let main = match is_interactive {
            true => start_shell(proof, dir, launch, &stdout, waiter.as_ref())?,
            false => start_command(proof, launch, stdin, &stdout, &output, waiter.as_ref())?,
        };
        Ok(Member { rank, main, gate, output, is_alive: true })
    }

    /// Returns Docker's own error if that is why `docker run` exited with `code`. Returns `None` if the exit code came from the
    /// job.
    fn docker_failure(&self, code: i32, launch: &Launch) -> Option<RunFailure> {
        launch.container.as_ref()?.failure(code, &self.recent_output().ok()?)
    }

    fn error(&self) -> Option<Quote> {
        let (bytes, _) = self.output.last_bytes(tail::SCAN_BYTES).ok()?;
        last_error::quote(&String::from_utf8_lossy(&bytes))
    }

    fn recent_output(&self) -> io::Result<String> {
        let (bytes, _) = self.output.last_bytes(ERROR_SCAN_BYTES)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// Opens the files that the user chose for the job's stdout and stderr, and arranges for the job's output to be copied to them.
fn open_output_files(
    proof: &SingleThreaded,
    dir: &AttemptDir,
    launch: &Launch,
    stdio: &JobStdio,
    output: &mut Output,
) -> Result<(), StartError> {
    let open = |path: &str| match OutputFile::open(proof, stdio, path, launch.umask) {
        Err(error) if stdio.files.optional => {
            let _ = dir.append_notice(error.message());
            Ok(None)
        }
        opened => opened.map(Some),
    };
    let StdioFiles { stdout, stderr, .. } = &stdio.files;
    if let Some(path) = stdout {
        output.copy_stdout_to(open(path)?);
    }
    // Streams with the same file share one pipe, which keeps their order.
    if let Some(path) = stderr.as_ref().filter(|_| stderr != stdout) {
        output.separate_stderr(open(path)?)?;
    }
    Ok(())
}

/// Starts a main process. Its stdin is the user's input file, the `relayed` input or `/dev/null`, and its stdout and stderr go to the pipes that the
/// supervising process reads.
fn start_command(
    proof: &SingleThreaded,
    launch: &Launch,
    relayed: Option<File>,
    stdout: &File,
    output: &Output,
    waiter: Option<&Waiter>,
) -> Result<Main, StartError> {
    let input = launch.stdio.as_ref().and_then(|it| Some((it, it.files.stdin.as_ref()?)));
    let has_input = input.is_some() || relayed.is_some();
    let stdin = match (input, relayed) {
        (Some((stdio, path)), _) => open_input(proof, stdio, path)?,
        (None, Some(pipe)) => pipe,
        (None, None) => File::open("/dev/null")?,
    };
    let is_separate = launch.stdio.is_some() || launch.scratch.relayed.stderr;
    let stderr = is_separate.then(|| pipe::open_writer(output.stderr_pipe()));
    let stderr = stderr.transpose()?;
    let streams = [stdin.as_fd(), stdout.as_fd(), stderr.as_ref().unwrap_or(stdout).as_fd()];
    let streams = Stdio { streams, is_terminal: false, shows_notices: true };
    let container = launch.container.as_ref().filter(|_| has_input);
    let mut launch = Cow::Borrowed(launch);
    if let Some(container) = container {
        container.add_run_flags(&mut launch.to_mut().argv, vec![String::from("--interactive")]);
    }
    start::start_gated(proof, &launch, &streams, waiter, || start::make_checkpoint_dir(&launch))
}

/// Whether `text` reports that `port` is in use. Conflicts on other ports are ordinary job failures.
fn is_port_conflict(text: &str, port: &str) -> bool {
    text.lines().any(|line| line.contains(port) && PORT_TAKEN.iter().any(|it| line.contains(it)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(ends: &[(bool, Ended)]) -> Option<Ended> {
        let end = |(signalled, ended): &(bool, Ended)| End {
            rank: Some(0),
            ended: ended.clone(),
            signalled: *signalled,
            blames_peer: false,
        };
        Members { ends: ends.iter().map(end).collect(), ..Members::default() }.result()
    }

    #[test]
    fn the_first_informative_failure_is_the_result() {
        let (echo, own) = ((false, Ended::Exit(1)), (false, Ended::Exit(3)));
        let (killed, signalled) = ((false, Ended::Signal(9)), (true, Ended::Signal(15)));
        let good = (false, Ended::Exit(0));
        assert_eq!(result(&[good.clone(), good.clone()]), Some(Ended::Exit(0)));
        assert_eq!(result(&[good, echo.clone(), signalled.clone()]), Some(Ended::Exit(1)));
        assert_eq!(result(&[echo.clone(), own.clone(), killed.clone()]), Some(Ended::Exit(3)));
        assert_eq!(result(&[echo, killed, own]), Some(Ended::Signal(9)));
        assert_eq!(result(&[signalled]), Some(Ended::Signal(15)));
    }

    #[test]
    fn only_the_port_of_the_rendezvous_counts() {
        let torch_1 = "[W socket.cpp:436] [c10d] The server socket has failed to bind to [::]:20017 (errno: 98 - Address already in use).";
        let torch_2 = "DistNetworkError: The server socket has failed to listen on any local network address. port: 20017, useIpv6: false, code: -98, name: EADDRINUSE, message: address already in use";
        assert!(is_port_conflict(torch_1, "20017") && is_port_conflict(torch_2, "20017"));
        assert!(!is_port_conflict("OSError: [Errno 98] Address already in use: 6006", "20017"));
        assert!(!is_port_conflict("MASTER_PORT=20017\nAddress already in use", "20017"));
    }
}
