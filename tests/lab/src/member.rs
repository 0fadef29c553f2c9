//! Signals, restarts and measures the processes of a cluster.

use std::{
    ffi::OsString,
    fs::{self, File},
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};

use test_support::{
    process::{alive, argv},
    wait::{TIMEOUT, try_wait_until_async},
};

/// The unit of CPU times in `/proc`, which is the same on all common architectures.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// A process of a cluster. Dropping it kills the process.
#[derive(Debug)]
pub struct Member {
    pid: u32,
    /// The command line of the next start.
    pub argv: Vec<String>,
    env: Vec<(String, String)>,
    log: PathBuf,
    /// The command line of a process that another program started, kept to detect pid reuse.
    adopted: Option<Vec<OsString>>,
    child: Option<Child>,
}

/// Memory use of a process, in MiB.
#[derive(Clone, Copy, Debug, Default)]
pub struct Memory {
    pub rss: f64,
    /// Proportional set size: shared pages are divided among their users.
    pub pss: f64,
}

impl Memory {
    pub fn read(pid: u32) -> anyhow::Result<Memory> {
        let path = format!("/proc/{pid}/smaps_rollup");
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
        let mib = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            let kib = line.and_then(|it| it.trim().trim_end_matches(" kB").parse::<f64>().ok());
            kib.map(|kib| kib / 1024.0).with_context(|| format!("{path} has no {name}"))
        };
        Ok(Memory { rss: mib("Rss:")?, pss: mib("Pss:")? })
    }
}

impl Member {
    /// Describes a process without starting it.
    pub fn new(argv: Vec<String>, env: &[(String, String)], log: PathBuf) -> Member {
        Member { pid: 0, argv, env: env.to_vec(), log, adopted: None, child: None }
    }

    /// Takes control of a process that another program started.
    pub fn adopt(pid: u32, env: &[(String, String)], log: PathBuf) -> anyhow::Result<Member> {
        let argv = argv(pid);
        ensure!(!argv.is_empty(), "process {pid} is gone");
        let mut member = Member::new(words(&argv), env, log);
        (member.pid, member.adopted) = (pid, Some(argv));
        Ok(member)
    }

    pub fn start(argv: &[OsString], log: PathBuf) -> anyhow::Result<Member> {
        let mut member = Member::new(words(argv), &[], log);
        member.restart()?;
        Ok(member)
    }

    /// Starts the process, which must not be running.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        ensure!(!self.is_alive(), "process {} still runs", self.pid);
        self.reap();
        let child = self.spawn(&[])?;
        (self.pid, self.child) = (child.id(), Some(child));
        Ok(())
    }

    /// Starts another process with this command line and `more` flags. The caller must stop it.
    pub fn spawn(&self, more: &[&str]) -> anyhow::Result<Child> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .with_context(|| format!("cannot write {}", self.log.display()))?;
        let (program, arguments) = self.argv.split_first().context("the command line is empty")?;
        Command::new(program)
            .args(arguments)
            .args(more)
            .env_remove("DRIGS_TOKEN")
            .envs(self.env.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone().context("cannot share the log file")?)
            .stderr(log)
            // Ctrl-C must reach only a benchmark, which then stops its processes.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {program}"))
    }

    /// Returns the value of a flag on the command line.
    pub fn flag(&self, flag: &str) -> anyhow::Result<&str> {
        let value = self.argv.iter().skip_while(|word| *word != flag).nth(1);
        Ok(value.with_context(|| format!("{:?} has no {flag}", self.argv))?)
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns whether the process is running. A zombie or a reused pid does not count.
    pub fn is_alive(&self) -> bool {
        self.child.is_some() && alive(self.pid)
            || self.adopted.as_ref().is_some_and(|it| *it == argv(self.pid))
    }

    pub fn signal(&self, signal: Signal) {
        if self.is_alive()
            && let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw)
        {
            // The process may have just exited.
            let _ = kill_process(pid, signal);
        }
    }

    pub async fn wait_until_gone(&mut self) -> anyhow::Result<()> {
        let what = format!("process {} exits", self.pid);
        try_wait_until_async(&what, TIMEOUT, async || !alive(self.pid)).await?;
        self.reap();
        Ok(())
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.reap();
    }

    fn reap(&mut self) {
        self.adopted = None;
        if let Some(mut child) = self.child.take() {
            // The process has exited or been killed, so the wait is short.
            let _ = child.wait();
        }
    }

    pub fn is_child(&self) -> bool {
        self.child.is_some()
    }

    pub fn memory(&self) -> anyhow::Result<Memory> {
        Memory::read(self.pid)
    }

    /// Returns the user and system CPU time that the process has used.
    pub fn cpu_time(&self) -> anyhow::Result<Duration> {
        let path = format!("/proc/{}/stat", self.pid);
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
        // The times are fields 14 and 15. Field 2 is the program's name in parentheses, which may contain spaces.
        let (_, rest) = text.rsplit_once(") ").with_context(|| format!("{path} is malformed"))?;
        let ticks: Result<u32, _> = rest.split(' ').skip(11).take(2).map(str::parse::<u32>).sum();
        Ok(CLOCK_TICK * ticks?)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

fn words(argv: &[OsString]) -> Vec<String> {
    argv.iter().map(|word| word.to_string_lossy().into_owned()).collect()
}
