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
use test_support::{process::argv, wait::try_wait_until_async};

/// Time allowed for a process to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The unit of CPU times in `/proc`, which is the same on all common architectures.
const CLOCK_TICK: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub struct Member {
    pid: u32,
    argv: Vec<OsString>,
    log: PathBuf,
    /// Set if the benchmark started the process and must reap it.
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
    /// Takes control of a process that another program started.
    pub fn adopt(pid: u32, log: PathBuf) -> anyhow::Result<Member> {
        let argv = argv(pid);
        ensure!(!argv.is_empty(), "process {pid} is gone");
        Ok(Member { pid, argv, log, child: None })
    }

    pub fn start(argv: Vec<OsString>, log: PathBuf) -> anyhow::Result<Member> {
        let mut member = Member { pid: 0, argv, log, child: None };
        member.restart()?;
        Ok(member)
    }

    /// Restarts the exited process with the same command line.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        ensure!(!self.is_alive(), "process {} still runs", self.pid);
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .with_context(|| format!("cannot write {}", self.log.display()))?;
        let (program, arguments) = self.argv.split_first().context("the command line is empty")?;
        let child = Command::new(program)
            .args(arguments)
            .env_remove("DRIGS_TOKEN")
            .stdin(Stdio::null())
            .stdout(log.try_clone().context("cannot share the log file")?)
            .stderr(log)
            // Ctrl-C must reach only the benchmark, which then stops its processes.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        self.pid = child.id();
        self.child = Some(child);
        Ok(())
    }

    pub fn argv(&self) -> &[OsString] {
        &self.argv
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns whether the process is running. A zombie or a reused pid does not count.
    pub fn is_alive(&self) -> bool {
        self.pid != 0 && argv(self.pid) == self.argv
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
        try_wait_until_async(&what, EXIT_TIMEOUT, async || !self.is_alive()).await?;
        self.reap();
        Ok(())
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.reap();
    }

    fn reap(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process has exited or been killed, so the wait is short.
            let _ = child.wait();
        }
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
