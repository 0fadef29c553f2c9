//! Detects kills by the kernel's OOM killer.

use std::{
    fs::File,
    io,
    os::fd::{AsRawFd as _, OwnedFd},
    path::{Path, PathBuf},
};

use rustix::event::{EventfdFlags, eventfd};

use crate::data::attempt_dir::Launch;
use crate::system::{
    cgroup::{Group, Kind},
    clock::BootTime,
};
use drigs_core::model::Millis;

/// Tracks the OOM kill counter from the start of a job.
#[derive(Clone, Debug)]
pub struct OomKills {
    source: Option<Source>,
    /// The baseline value of the kernel's OOM kill counter. The job can have been OOM-killed only if the counter now exceeds it.
    before: u64,
    recent: u64,
    next_poll: BootTime,
}

#[derive(Clone, Debug)]
struct Source {
    file: PathBuf,
    /// Whether the kernel's OOM kill counter covers only this job's cgroup, not the whole machine.
    is_own: bool,
}

/// Tells whether a job's own memory limit has invoked the OOM killer. Its peak use cannot, because the page cache fills any limit.
pub enum OwnLimit {
    /// The job has no request, or its limit cannot be watched.
    Unknown,
    /// The worker does not enforce the job's request.
    None,
    Unified(Group),
    /// Cgroup v1 notifies the cgroup that is out of memory, and its descendants. These count that for the job's and for its parent.
    Notified([OwnedFd; 2]),
}

/// How often earlier OOM kills are forgotten when the kernel counts them only for the whole machine. Each kill is remembered for
/// one to two such intervals. A job fails soon after losing a process, so an older kill is unlikely to be the cause of its failure.
const FORGET_AFTER: Millis = Millis::from_secs(60);

impl OomKills {
    /// Starts watching for OOM kills. Uses the kernel's kill counter for the job's `cgroups`, or the machine-wide counter if they
    /// have none.
    pub fn watch<'a>(cgroups: impl IntoIterator<Item = &'a Path>, now: BootTime) -> OomKills {
        let (source, before) = source(cgroups).unzip();
        let before = before.unwrap_or(0);
        OomKills { source, before, recent: before, next_poll: now + FORGET_AFTER }
    }

    /// Forgets old OOM kills, so that they are not blamed if this job fails much later. Does nothing if the job's cgroup has its
    /// own kill counter. Call it periodically.
    pub fn forget_old(&mut self, now: BootTime) {
        if let Some(source) = self.source.as_ref().filter(|it| !it.is_own && now >= self.next_poll)
        {
            self.before = self.recent;
            self.recent = source.count().unwrap_or(self.recent);
            self.next_poll = now + FORGET_AFTER;
        }
    }

    /// Whether the OOM killer killed a process of this job.
    ///
    /// If the job's cgroup has no kill counter, the machine-wide counter is used, which also counts kills of unrelated processes. A
    /// kill is then attributed to the job only if `suggests_oom` says that the job's exit looks like one.
    pub fn any(&self, suggests_oom: bool) -> bool {
        let Some(source) = &self.source else { return false };
        (source.is_own || suggests_oom) && source.count().is_some_and(|now| now > self.before)
    }
}

impl OwnLimit {
    pub fn watch(launch: &Launch) -> OwnLimit {
        match launch.groups.iter().find(|it| it.memory_limit().is_some()) {
            None if launch.held.memory.0 == 0 || launch.container.is_some() => OwnLimit::Unknown,
            None => OwnLimit::None,
            Some(group) if group.kind == Kind::Unified => OwnLimit::Unified(group.clone()),
            Some(group) => match (subscribe(&group.path.join("..")), subscribe(&group.path)) {
                (Ok(parent), Ok(own)) => OwnLimit::Notified([own, parent]),
                _ => OwnLimit::Unknown,
            },
        }
    }

    pub fn was_not_reached(&self) -> bool {
        match self {
            OwnLimit::None => true,
            OwnLimit::Unified(group) => group.counter("memory.events", "oom ") == Some(0),
            OwnLimit::Notified([own, parent]) => notifications(own) <= notifications(parent),
            OwnLimit::Unknown => false,
        }
    }
}

fn subscribe(cgroup: &Path) -> io::Result<OwnedFd> {
    let counter = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
    let source = File::open(cgroup.join("memory.oom_control"))?;
    let request = format!("{} {}", counter.as_raw_fd(), source.as_raw_fd());
    std::fs::write(cgroup.join("cgroup.event_control"), request).map(|()| counter)
}

/// Reading resets the counter, so this puts the value back. It fails if that is zero.
fn notifications(counter: &OwnedFd) -> u64 {
    let mut value = [0; 8];
    let _ = rustix::io::read(counter, &mut value).and_then(|_| rustix::io::write(counter, &value));
    u64::from_ne_bytes(value)
}

/// Finds a file with an `oom_kill N` line: in cgroup v2, in cgroup v1, or else `/proc/vmstat`. Also returns N.
fn source<'a>(cgroups: impl IntoIterator<Item = &'a Path>) -> Option<(Source, u64)> {
    let own = ["memory.events", "memory.oom_control"];
    let own = cgroups.into_iter().flat_map(|dir| own.map(|name| dir.join(name)));
    let sources = own.map(|file| Source { file, is_own: true });
    let machine = Source { file: PathBuf::from("/proc/vmstat"), is_own: false };
    sources.chain([machine]).find_map(|source| source.count().map(|count| (source, count)))
}

impl Source {
    fn count(&self) -> Option<u64> {
        let text = drigs_client::proc::read_text(&self.file).ok()?;
        text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse().ok())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_the_machine_wide_counter_needs_other_evidence() {
        let dir = tempfile::tempdir().unwrap();
        let (events, control) =
            (dir.path().join("memory.events"), dir.path().join("memory.oom_control"));
        let now = BootTime(0);
        fs::write(&control, "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n").unwrap();
        let first = OomKills::watch(Some(dir.path()), now);
        fs::write(&events, "low 0\nhigh 0\nmax 0\noom 0\noom_kill 0\n").unwrap();
        let second = OomKills::watch(Some(dir.path()), now);
        assert!(!first.any(true) && !second.any(true));
        fs::write(&control, "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n").unwrap();
        fs::write(&events, "low 0\nhigh 0\nmax 9\noom 1\noom_kill 1\n").unwrap();
        assert!(first.any(false) && second.any(false));

        let machines = Source { file: control, is_own: false };
        let mut kills = OomKills { source: Some(machines), before: 2, recent: 2, next_poll: now };
        assert!(kills.any(true) && !kills.any(false));
        kills.forget_old(now);
        assert!(kills.any(true), "a recent kill counts");
        kills.forget_old(now + FORGET_AFTER);
        assert!(!kills.any(true), "an old kill has expired");
    }
}
