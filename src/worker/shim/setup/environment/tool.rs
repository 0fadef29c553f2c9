//! Runs one program of a build. Its progress appears at once, and its other output at its end, so that a failure's cause comes first.

use std::{
    ffi::OsStr,
    fs::File,
    io::{self, Read as _, Seek as _, Write as _},
    os::fd::AsFd as _,
    path::Path,
    process::{Command, ExitStatus, Stdio},
    time::Duration,
};

use rustix::{
    fs::{MemfdFlags, memfd_create},
    process::Signal,
};

use crate::shim::setup::command::{SetupError, cannot, notice};
use crate::system::usage::measure;
use crate::system::{
    process::{Process, Stat, descendants},
    sys,
};
use drigs_core::model::{Millis, submit_context::Variables};

const IDLE_VARIABLE: &str = "BUILD_IDLE_TIMEOUT";
const IDLE_TIMEOUT: Millis = Millis::from_secs(600);
/// Time without activity after which the job's output says so.
const IDLE_NOTICE: Millis = Millis::from_secs(30);
/// The CPU time that counts as activity. A loop that only sleeps uses less.
const MIN_CPU_TIME: Millis = Millis(100);
/// More output than this is shown without waiting for the end.
const MAX_HELD: usize = 1 << 20;
const PROGRESS: [&str; 7] = [
    "Resolved ",
    "Downloading ",
    "Downloaded ",
    "Building ",
    "Built ",
    "- Installing ",
    "Collecting ",
];

/// What the tools write if a server does not answer, or answers that it is unavailable.
const UNREACHABLE: &str = "error sending request|attempts to connect|ConnectError|Max retries exceeded|after connection broken|\
    operation timed out|Read timed out|Could not resolve host|Download error|HTTP status server error|429 Too Many Requests|\
    Failed to connect to|returned error: 50|Empty reply from server|status: 50|Network connectivity is disabled|\
    because the network was disabled|Failed to download distribution due to network timeout";
const UNTRUSTED: &str = "invalid peer certificate|SSL certificate|CERTIFICATE_VERIFY_FAILED";
/// What they write after another error of the machine, which other errors often follow.
const WORKER_FAULTS: &str = "No space left on device|Disk quota exceeded|missing on the system";
/// What the tools write about a fault that every worker would find.
const PROJECT_FAULTS: &str = "error: Failed to parse|error: Couldn't parse|error: Error parsing|error: Unexpected '|error: Unsupported |\
    error: Expected |needs to be updated|is not defined in|Failed to build|not supporting PEP 517|Build backend raised error|\
    subprocess-exited-with-error|No matching distribution|Unable to find installation candidates|CandidateNotFound|\
    DO NOT MATCH THE HASHES|not found in known hashes|Could not solve for environment specs|Error parsing MatchSpec|status: 404|\
    status: 401|Bad conversion|ResolutionImpossible|Command errored out|Invalid requirement|Could not open requirements file|\
    not a valid editable requirement|does not appear to be a Python project|is not installable. Neither|\
    requires a different Python|Cannot uninstall|No such file or directory: '";

/// A call of a program.
pub struct Tool {
    pub command: Command,
    pub name: String,
    /// Time without output or CPU use after which the program is killed.
    pub idle_timeout: Millis,
    /// uv exits with 1 if the project cannot be installed, and with 2 after other errors.
    pub is_uv: bool,
}

/// The output that is not shown yet.
#[derive(Default)]
struct Output {
    held: Vec<u8>,
    line: Vec<u8>,
    has_error: bool,
}

pub fn idle_timeout(env: &Variables) -> Result<Millis, SetupError> {
    duration(env, IDLE_VARIABLE, IDLE_TIMEOUT)
}

/// Returns the time in the variable `name`.
pub fn duration(env: &Variables, name: &str, default: Millis) -> Result<Millis, SetupError> {
    let parsed = env.get(name).map_or(Ok(default), |it| drigs_client::spec::nonzero_seconds(it));
    parsed.map_err(|cause| SetupError::of_project(format!("{name}: {cause}")))
}

/// Whether a failed program's output reports an error of the network or the machine.
pub fn is_workers_fault(output: &str) -> bool {
    mentions(output, WORKER_FAULTS) || mentions(output, UNREACHABLE)
}

/// Whether it reports an outage, which may end by itself.
pub fn is_unreachable(output: &str) -> bool {
    mentions(output, UNREACHABLE) && !mentions(output, UNTRUSTED)
}

/// Whether `output`, whose lines may be wrapped, has one of the `phrases`, which `|` separates.
pub fn mentions(output: &str, phrases: &str) -> bool {
    let text = Vec::from_iter(output.split_whitespace()).join(" ");
    phrases.split('|').any(|it| text.contains(it))
}

impl Tool {
    pub fn copy(&self) -> Tool {
        let mut command = Command::new(self.command.get_program());
        let variables = self.command.get_envs().filter_map(|(name, it)| Some((name, it?)));
        command.env_clear().envs(variables).args(self.command.get_args());
        self.command.get_current_dir().into_iter().for_each(|it| _ = command.current_dir(it));
        Tool { command, name: self.name.clone(), ..*self }
    }

    pub fn has_variable(&self, name: &str) -> bool {
        self.command.get_envs().any(|it| it.0 == name && it.1.is_some())
    }

    pub fn arg(self, arg: impl AsRef<OsStr>) -> Tool {
        self.args([arg])
    }

    pub fn args(mut self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Tool {
        self.command.args(args);
        self
    }

    /// Runs the program. After a failure, the error has its output.
    pub fn run(self) -> Result<(), SetupError> {
        self.finish(None).map(|output| show(output.as_bytes()))
    }

    /// Like [`Self::run`], but shows nothing after a success.
    pub fn check(self) -> Result<(), SetupError> {
        self.finish(None).map(drop)
    }

    /// Like [`Self::run`], but returns the output instead of showing it.
    pub fn output(self) -> Result<String, SetupError> {
        self.finish(None)
    }

    /// Like [`Self::run`], but returns the standard output.
    pub fn read(self) -> Result<String, SetupError> {
        let failed = |error: io::Error| format!("cannot read a program's output: {error}");
        let mut file = File::from(
            memfd_create("stdout", MemfdFlags::CLOEXEC).map_err(|it| failed(it.into()))?,
        );
        show(self.finish(Some(file.try_clone().map_err(failed)?))?.as_bytes());
        Ok(file.rewind().and_then(|()| io::read_to_string(file)).map_err(failed)?)
    }

    fn finish(mut self, stdout: Option<File>) -> Result<String, SetupError> {
        let mut output = Output::default();
        let status = self.supervise(stdout, &mut output);
        let status =
            status.map_err(|error| cannot("run", Path::new(self.command.get_program()), &error))?;
        let output = String::from_utf8_lossy(&[output.held, output.line].concat()).into_owned();
        let Tool { name, idle_timeout, is_uv, .. } = self;
        match status.map(|it| (it, it.code())) {
            Some((_, Some(0))) => Ok(output),
            Some((_, Some(code))) => Err(SetupError {
                message: format!("{name} failed"),
                is_final: (is_uv && code == 1 || mentions(&output, PROJECT_FAULTS))
                    && !is_workers_fault(&output),
                cuda_code: None,
                output,
            }),
            Some((status, None)) => {
                Err(format!("{name} was killed ({status}); if it ran out of memory, raise --mem")
                    .into())
            }
            None => Err(SetupError::of_project(format!(
                "{name} hangs: it had no output and used no CPU for {idle_timeout}, as when setup.py waits for something; fix that, or allow more with -e {IDLE_VARIABLE}=1h"
            ))),
        }
    }

    /// Returns `None` if the program was killed for being idle.
    fn supervise(
        &mut self,
        stdout: Option<File>,
        output: &mut Output,
    ) -> io::Result<Option<ExitStatus>> {
        let (mut reader, writer) = io::pipe()?;
        let stdout = stdout.map_or(Stdio::from(writer.try_clone()?), Stdio::from);
        let mut child = self.command.stdin(Stdio::null()).stdout(stdout).stderr(writer).spawn()?;
        // Closes this process's ends of the pipe.
        self.command.stdout(Stdio::null()).stderr(Stdio::null());
        let this = Process::current()?;
        // Counting the waits leaves out the time for which the job is paused.
        let (mut idle, mut cpu_time, mut buffer) = (Millis(0), Millis(0), [0; 8192]);
        while idle < self.idle_timeout {
            if sys::wait_readable(reader.as_fd(), Duration::from_secs(1))? {
                match reader.read(&mut buffer)? {
                    0 => return child.wait().map(Some),
                    length => output.add(&buffer[..length]),
                }
                idle = Millis(0);
            } else if let Some(status) = child.try_wait()? {
                // A daemon that the build started, such as a compiler's cache, keeps the pipe open.
                return Ok(Some(status));
            } else {
                match measure(&Stat::read_all(), this, false) {
                    Some(used) if used.cpu_time >= cpu_time + MIN_CPU_TIME => {
                        (idle, cpu_time) = (Millis(0), used.cpu_time)
                    }
                    Some(_) | None => idle += Millis::from_secs(1),
                }
                if idle == IDLE_NOTICE {
                    notice(&format!(
                        "{} has been idle for {idle}, and is stopped after {}",
                        self.name, self.idle_timeout
                    ));
                }
            }
        }
        let root = Vec::from_iter(Process::with_pid(child.id() as i32));
        descendants(&Stat::read_all(), &root, Process::is_there)
            .iter()
            .for_each(|it| _ = it.signal(Signal::KILL));
        child.kill().and_then(|()| child.wait()).map(|_| None)
    }
}

impl Output {
    fn add(&mut self, bytes: &[u8]) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend(piece);
            if piece.ends_with(b"\n") || self.line.len() > MAX_HELD {
                let line = std::mem::take(&mut self.line);
                let starts = |word: &&str| line.trim_ascii_start().starts_with(word.as_bytes());
                self.has_error |= ["error", "×"].iter().any(starts);
                if !self.has_error && PROGRESS.iter().any(starts) {
                    show(&line)
                } else {
                    self.held.extend(line)
                }
            }
        }
        if self.held.len() > MAX_HELD {
            show(&std::mem::take(&mut self.held));
        }
    }
}

pub fn show(bytes: &[u8]) {
    let _ = io::stderr().write_all(bytes);
}
