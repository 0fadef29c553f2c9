//! A command of `drigs exec` or `drigs shell`, or a task of a step: its processes, and its pipes or pseudo-terminal.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    os::fd::{AsFd as _, OwnedFd},
    os::unix::fs::fchown,
    time::Duration,
};

use bytes::{Buf as _, Bytes, BytesMut};
use rustix::{
    event::{PollFd, PollFlags},
    fs::{Mode, OFlags, open},
    io::ioctl_fionbio,
    process::Signal,
    pty::{OpenptFlags, openpt, ptsname, unlockpt},
    termios::{
        InputModes, OptionalActions, OutputModes, Winsize, tcgetattr, tcsetattr, tcsetwinsize,
    },
};

use super::connection::{READ_BYTES, if_ready};
use crate::data::attempt_dir::Launch;
use crate::shim::start::{self, Main, StartError, Stdio};
use crate::shim::tree;
use crate::system::docker::ExecProcesses;
use crate::system::process::Process;
use crate::system::sys::{self, SingleThreaded, WaitStatus};
use drigs_client::api::exec::{ExecRequest, ExitStatus, Frame, STDIN_WINDOW, Terminal};
use drigs_core::model::submit_context::{SCRIPT, Variables};

/// Ctrl-D, which ends the input of a terminal.
const END_OF_INPUT: u8 = 4;
/// Maximum wait for the output of background processes after the command has exited.
pub const OUTPUT_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of reads of a command's output after it has ended. Enough to empty the largest pipe (1 MiB) or a pseudo-terminal.
/// The limit is needed because background processes could write forever.
pub const FINAL_READS: usize = 32;

pub struct Command {
    main: Main,
    /// The exit status of the command's main process; `None` while it runs.
    pub status: Option<ExitStatus>,
    /// The command's processes inside the job's container, if the job has one. In that case, the command's main process on the host
    /// is only the `docker exec` client.
    pub in_container: Option<ExecProcesses>,
    pub pipes: Pipes,
}

/// The non-blocking descriptors through which this process writes a command's stdin and reads its stdout and stderr. Each is `None`
/// once closed.
#[derive(Default)]
pub struct Pipes {
    stdin: Option<File>,
    stdout: Option<File>,
    stderr: Option<File>,
    /// The master side of the pseudo-terminal. It stays open, because closing it would send SIGHUP to the command.
    terminal: Option<File>,
    input: BytesMut,
    input_ended: bool,
    /// Number of bytes written to the command's stdin that have not yet been acknowledged to the client.
    consumed: usize,
    /// Whether stdout must never overtake stderr. `ssh` exits as soon as it reads a refusal, and the reason is on stderr.
    stderr_first: bool,
}

impl Command {
    /// Starts the client's command in `job`, inside the job's container if it has one. That container must be running.
    pub fn start_in(
        proof: &SingleThreaded,
        job: &Launch,
        request: &ExecRequest,
    ) -> Result<Command, StartError> {
        let mut launch = Launch { argv: request.command.clone(), ..job.clone() };
        launch.env.remove(SCRIPT);
        if let Some(instance) = launch.apptainer.as_mut().and_then(|it| it.instance.as_mut()) {
            instance.uses_entrypoint = false;
        }
        let mut in_container = None;
        if let Some(container) = &job.container {
            launch.argv = in_container.insert(ExecProcesses::new()).command_line(
                container,
                request,
                &mut Variables::new(),
            );
        }
        Ok(Command { in_container, ..Command::start(proof, launch, request)? })
    }

    /// Runs `main` on pipes, in a new process with the cgroups, mounts and account of `launch`. The process exits with the code that
    /// `main` returns.
    pub fn fork(
        proof: &SingleThreaded,
        launch: &Launch,
        main: impl FnOnce() -> u8,
    ) -> Result<Command, StartError> {
        let (mut pipes, streams) = Pipes::new()?;
        pipes.stderr_first = true;
        let request = ExecRequest { stdin: true, ..ExecRequest::default() };
        let command = Command::start_on(proof, launch, &request, pipes, streams, || {
            // This closes the pipe on which the parent waits for `exec`.
            sys::close_from(3);
            sys::exit_now(main().into())
        })?;
        // It may start commands, and lacks the right to show itself to them.
        crate::system::private_proc::show(command.main.process.pid);
        Ok(command)
    }

    /// Starts the command that `launch` describes, on pipes or on a pseudo-terminal as the client's `request` asks.
    pub fn start(
        proof: &SingleThreaded,
        mut launch: Launch,
        request: &ExecRequest,
    ) -> Result<Command, StartError> {
        let (pipes, streams) = match &request.terminal {
            Some(terminal) => {
                launch.env.insert("TERM".to_owned(), terminal.term.clone());
                Pipes::with_terminal(terminal)?
            }
            None => Pipes::new()?,
        };
        let pre_exec = || start::make_checkpoint_dir(&launch);
        Command::start_on(proof, &launch, request, pipes, streams, pre_exec)
    }

    /// Starts a command on pipes, except that its stdout is a pseudo-terminal that passes all bytes unchanged. Programs flush their
    /// output to a terminal after each line.
    pub fn start_unbuffered(
        proof: &SingleThreaded,
        launch: &Launch,
        request: &ExecRequest,
    ) -> Result<Command, StartError> {
        let (mut pipes, mut streams) = Pipes::new()?;
        let (master, peer) = open_terminal()?;
        let mut modes = tcgetattr(&peer).map_err(io::Error::from)?;
        modes.output_modes -= OutputModes::OPOST;
        tcsetattr(&peer, OptionalActions::Now, &modes).map_err(io::Error::from)?;
        (pipes.stdout, streams[1]) = (Some(master), peer);
        let pre_exec = || start::make_checkpoint_dir(launch);
        Command::start_on(proof, launch, request, pipes, streams, pre_exec)
    }

    fn start_on(
        proof: &SingleThreaded,
        launch: &Launch,
        request: &ExecRequest,
        mut pipes: Pipes,
        streams: [OwnedFd; 3],
        pre_exec: impl FnOnce(),
    ) -> Result<Command, StartError> {
        pipes.input_ended = !request.stdin;
        for file in [&pipes.stdin, &pipes.stdout, &pipes.stderr].into_iter().flatten() {
            ioctl_fionbio(file, true).map_err(io::Error::from)?;
        }
        if let Some(account) = &launch.account {
            // Only the owner can open `/dev/stdout`. Most commands never do, so a failure is not fatal.
            streams.iter().for_each(|stream| drop(fchown(stream, Some(account.uid), None)));
        }
        let stdio = Stdio {
            streams: streams.each_ref().map(|stream| stream.as_fd()),
            is_terminal: request.terminal.is_some(),
            shows_notices: request.attach,
        };
        let main = start::start_with(proof, launch, &stdio, pre_exec)?;
        Ok(Command { main, status: None, in_container: None, pipes })
    }

    /// Returns the pid of the command's main process.
    pub fn pid(&self) -> i32 {
        self.main.process.pid
    }

    /// Reaps the command's exited processes, and returns whether any remain.
    pub fn reap(&mut self) -> bool {
        sys::reap_all(|pid, status, _| drop(self.record_exit(pid, status)))
    }

    /// Records the exit of the process `pid` if it is the command's main process, and then returns the command's exit status.
    pub fn record_exit(&mut self, pid: i32, status: WaitStatus) -> Option<ExitStatus> {
        if pid != self.main.process.pid || self.status.is_some() {
            return None;
        }
        let code = match status {
            WaitStatus::Exited(code) => code,
            WaitStatus::Signaled(signal) => 128 + signal,
        };
        self.status = Some(match self.main.check_start() {
            Ok(()) => ExitStatus { code: code as u8, message: String::new() },
            Err(error) => error.into(),
        });
        self.status.clone()
    }

    /// Sends `signal` to the command's main process and, if `with_group` is set, to its process group. Unlike [`Command::signal`],
    /// this does not resume suspended processes.
    pub fn signal_exactly(&mut self, signal: Signal, with_group: bool) {
        // An error means that the processes have exited, or belong to another user.
        match &mut self.in_container {
            _ if self.status.is_some() => {}
            Some(processes) => _ = processes.signal_main(signal, with_group),
            None if with_group => tree::signal_group_exactly(self.main.process, signal),
            // The process may have been hidden at its start. It is not reaped yet, so its pid is still its own.
            None => _ = Process::with_pid(self.main.process.pid).map(|it| it.signal(signal)),
        }
    }

    /// Signals the command's process group. Returns `false` if the command cannot be found in its container.
    pub fn signal(&mut self, signal: Signal) -> bool {
        match &mut self.in_container {
            _ if self.status.is_some() => {}
            Some(processes) => return processes.signal_main(signal, true),
            None => tree::signal_group(self.main.process, signal),
        }
        true
    }

    /// Sends SIGHUP and SIGTERM to all of the command's processes. Both are needed, because interactive shells ignore SIGTERM and
    /// `nohup` ignores SIGHUP.
    pub fn hang_up(&mut self) {
        for signal in [Signal::HUP, Signal::TERM] {
            self.in_container.iter_mut().for_each(|processes| processes.signal_all(signal));
            tree::signal_all(signal);
        }
    }

    pub fn kill(&mut self) {
        self.in_container.iter_mut().for_each(|processes| processes.signal_all(Signal::KILL));
        tree::kill();
    }
}

impl Pipes {
    /// Creates pipes for the command's stdin, stdout and stderr. Returns this process's ends and the command's ends.
    fn new() -> io::Result<(Pipes, [OwnedFd; 3])> {
        let (stdin, stdout, stderr) = (io::pipe()?, io::pipe()?, io::pipe()?);
        let ends: [OwnedFd; 3] = [stdin.1.into(), stdout.0.into(), stderr.0.into()];
        let streams = [stdin.0.into(), stdout.1.into(), stderr.1.into()];
        let [stdin, stdout, stderr] = ends.map(|end| Some(File::from(end)));
        Ok((Pipes { stdin, stdout, stderr, ..Pipes::default() }, streams))
    }

    /// Creates a pseudo-terminal. Also returns the command's side of it, once for each standard stream.
    fn with_terminal(terminal: &Terminal) -> io::Result<(Pipes, [OwnedFd; 3])> {
        let (master, peer) = open_terminal()?;
        // Backspace should erase a whole character, not one byte of it.
        let mut modes = tcgetattr(&peer)?;
        modes.input_modes |= InputModes::IUTF8;
        tcsetattr(&peer, OptionalActions::Now, &modes)?;
        let (stdin, stdout) = (Some(master.try_clone()?), Some(master.try_clone()?));
        let pipes = Pipes { stdin, stdout, terminal: Some(master), ..Pipes::default() };
        pipes.resize(terminal.rows, terminal.columns);
        Ok((pipes, [peer.try_clone()?, peer.try_clone()?, peer]))
    }

    /// Takes the descriptors of stdin, stdout and stderr, for a caller that does the I/O itself.
    pub fn take_streams(&mut self) -> [Option<File>; 3] {
        [self.stdin.take(), self.stdout.take(), self.stderr.take()]
    }

    pub fn resize(&self, rows: u16, columns: u16) {
        if let Some(terminal) = &self.terminal {
            let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
            let _ = tcsetwinsize(terminal, size);
        }
    }

    /// Buffers input for the command. Fails if the client ignores flow control.
    pub fn queue_input(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.consumed + self.input.len() + bytes.len() > STDIN_WINDOW {
            return Err(io::Error::other(
                "the `drigs exec` client ignored flow control and sent too much unacknowledged input",
            ));
        }
        self.input.extend_from_slice(bytes);
        Ok(())
    }

    pub fn end_input(&mut self) {
        if self.terminal.is_some() && !self.input_ended {
            // If the last line has no newline, the first Ctrl-D only completes that line.
            self.input.extend_from_slice(&[END_OF_INPUT; 2]);
        }
        self.input_ended = true;
    }

    /// Discards the stdin data that a disconnected client sent and the command has not read. A client that reconnects assumes an
    /// empty buffer when it decides how much it may send.
    pub fn discard_input(&mut self) {
        self.input.clear();
        self.consumed = 0;
    }

    /// Writes as much buffered input to the command's stdin as is possible without blocking.
    pub fn write_input(&mut self) {
        if let Some(stdin) = self.stdin.as_mut().filter(|_| !self.input.is_empty()) {
            match if_ready(stdin.write(&self.input)) {
                Ok(Some(count)) => {
                    self.input.advance(count);
                    self.consumed += count;
                }
                Ok(None) => {}
                Err(_) => self.stdin = None,
            }
        }
        let is_hung_up = self.terminal.is_some() && self.stdout.is_none();
        if is_hung_up || (self.input_ended && self.input.is_empty()) {
            self.stdin = None;
        }
    }

    /// Returns the messages to send to the client now: an acknowledgement of consumed stdin bytes, and the data from one read each
    /// of stdout and stderr.
    pub fn read_frames(&mut self) -> Vec<Frame> {
        let (consumed, [stdout, stderr]) = (self.take_consumed(), self.read_output());
        let mut frames = [
            (consumed > 0).then_some(Frame::StdinAck(consumed as u32)),
            stdout.map(Frame::Stdout),
            stderr.map(Frame::Stderr),
        ];
        // Stderr was read last, so it has all that was written before the data from stdout.
        if self.stderr_first {
            frames.reverse();
        }
        frames.into_iter().flatten().collect()
    }

    /// Returns the number of bytes that were written to the command's stdin since the last call.
    pub fn take_consumed(&mut self) -> usize {
        std::mem::take(&mut self.consumed)
    }

    pub fn accepts_input(&self) -> bool {
        self.stdin.is_some() && !self.input_ended
    }

    /// Returns how many bytes of the client's input are still waiting to be written to the command's stdin; 0 once stdin is closed.
    pub fn unwritten_input(&self) -> usize {
        self.stdin.as_ref().map_or(0, |_| self.input.len())
    }

    /// Reads once from the command's stdout and once from its stderr.
    pub fn read_output(&mut self) -> [Option<Bytes>; 2] {
        [read(&mut self.stdout), read(&mut self.stderr)]
    }

    pub fn is_output_closed(&self) -> bool {
        self.stdout.is_none() && self.stderr.is_none()
    }

    pub fn poll_fds(&self, wants_output: bool) -> Vec<PollFd<'_>> {
        let stdin = self.stdin.iter().filter(|_| !self.input.is_empty());
        let outputs = self.stdout.iter().chain(&self.stderr).filter(|_| wants_output);
        let outputs = outputs.map(|file| PollFd::new(file, PollFlags::IN));
        stdin.map(|file| PollFd::new(file, PollFlags::OUT)).chain(outputs).collect()
    }
}

/// Creates a pseudo-terminal, and returns its master side and the side for the command.
fn open_terminal() -> io::Result<(File, OwnedFd)> {
    let master =
        File::from(openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?);
    unlockpt(&master)?;
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let peer = open(ptsname(&master, Vec::new())?, flags, Mode::empty())?;
    Ok((master, peer))
}

/// Reads the available bytes from one of the command's output streams, and closes it at end of file. A pseudo-terminal reports end
/// of file as an error.
fn read(stream: &mut Option<File>) -> Option<Bytes> {
    let mut bytes = [0; READ_BYTES];
    match if_ready(stream.as_mut()?.read(&mut bytes)) {
        Ok(Some(0)) | Err(_) => {
            *stream = None;
            None
        }
        Ok(count) => Some(Bytes::copy_from_slice(&bytes[..count?])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_for_a_refusal_is_sent_before_the_refusal() {
        let (mut pipes, [_, stdout, stderr]) = Pipes::new().unwrap();
        pipes.stderr_first = true;
        File::from(stderr).write_all(b"reason").unwrap();
        File::from(stdout).write_all(b"refusal").unwrap();
        assert_eq!(
            pipes.read_frames(),
            [Frame::Stderr("reason".into()), Frame::Stdout("refusal".into())]
        );
    }
}
