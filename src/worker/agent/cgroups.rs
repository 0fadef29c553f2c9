//! Uses cgroups to track and kill all processes of an attempt, and to enforce its memory and CPU request. Support differs between
//! machines, so a starting worker tests each hierarchy and uses the best that works for each purpose:
//!
//! | hierarchy | process tracking | memory | CPUs |
//! |---|---|---|---|
//! | v2, delegated | yes | limit | share |
//! | v2 on a hybrid host, where v1 has the controllers | yes | | |
//! | v1 | with the freezer | limit | share |
//!
//! Without cgroups, the shim finds an attempt's processes as its descendants, and by a marker in their environment.

use std::{
    fs, io,
    io::ErrorKind::{NotFound, PermissionDenied, ReadOnlyFilesystem, ResourceBusy},
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use rustix::{
    fs::{getxattr_query, statfs},
    process::geteuid,
};
use tracing::{info, warn};

use crate::data::attempt_dir::{DataDir, Found, FoundState, Held, Launch};
use crate::system::cgroup::budget::{self, Budget};
use crate::system::cgroup::{Group, Kind, ParentCgroup, group, parent, unit};
use crate::system::cgroup::{devices::DeviceFilter, group::PROBE};
use crate::system::machine;
use drigs_client::proc;
use drigs_core::model::{AttemptId, Bytes, Isolation, MilliCpus};

/// Creates and removes the cgroups of this worker's attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Groups {
    parents: Vec<ParentCgroup>,
    /// A message for each cgroup hierarchy that the worker cannot use, with the reason.
    problems: Vec<String>,
    device_filter: Option<DeviceFilter>,
    /// Set under [protection](drigs_core::model::Settings::protection).
    budget: Option<Budget>,
    /// Whether the running jobs used too much memory for the budget to be applied.
    pub(crate) is_over_budget: bool,
    /// The error that kept the worker from setting up a cgroup device filter, which restricts jobs to their own GPUs. If several
    /// cgroup hierarchies were tried, this is the error from the first.
    device_filter_error: Option<String>,
}

/// The result of testing which cgroup features a worker could use if it ran with the current process's user and cgroup.
#[derive(Clone, Debug)]
pub struct Support {
    pub confinement: Isolation,
    /// Whether jobs can be denied the GPUs of other jobs, or why not.
    pub device_filter: Result<(), String>,
    /// A message for each cgroup hierarchy that a worker could not use, with the reason.
    pub problems: Vec<String>,
}

/// Tests which cgroup features work on this machine, and removes the test cgroups afterwards. Blocks for some milliseconds.
pub fn probe() -> Support {
    let name = format!("probe-{}", uuid::Uuid::new_v4());
    let support = Groups::among(candidate_parents(), Path::new(&name)).support();
    clear(Path::new(&name));
    support
}

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The `statfs(2)` filesystem types of cgroup v2 and v1.
const MAGIC: [u64; 2] = [0x6367_7270, 0x0027_e0eb];
/// Extended attributes with which systemd marks a cgroup as delegated to its service.
const DELEGATED: [&str; 2] = ["user.delegate", "trusted.delegate"];

impl Groups {
    /// Detects the cgroup hierarchies that this worker can use. `data` is its data directory. If `limits` is false, cgroups only
    /// track and kill processes, and do not limit CPU or memory. Blocks for some milliseconds.
    pub fn find(data: &Path, limits: bool) -> Groups {
        let parents = candidate_parents()
            .into_iter()
            .map(|parent| if limits { parent } else { parent.bare() });
        let groups = Groups::among(parents, data);
        let Isolation { memory, cpus, how } = groups.confinement();
        let device_filter = groups.support().device_filter.err();
        let device_filter = device_filter.as_deref().unwrap_or("available");
        info!(
            memory,
            cpus,
            tracking = how,
            device_filter,
            problems = groups.problems.join("; "),
            "detected cgroup support"
        );
        groups
    }

    /// Like [`find`](Self::find), but tests only the given parent cgroups, in order of preference.
    pub fn among(parents: impl IntoIterator<Item = ParentCgroup>, data: &Path) -> Groups {
        let mut groups = Groups::default();
        let (v1_devices, parents): (Vec<_>, Vec<_>) =
            parents.into_iter().partition(|it| it.devices);
        for parent in parents {
            if !groups.needs(&parent) {
                continue;
            }
            match set_up(&parent, &cgroup_name(data)) {
                Ok(parent) => groups.parents.push(parent),
                Err(error) => {
                    let error = error.to_string();
                    // Strip the error number from the message.
                    let error = error.split(" (os error").next().unwrap_or_default();
                    groups.problems.push(format!("{}: {error}", parent.dir.display()));
                }
            }
        }
        let v2 = groups.parents.iter().find(|parent| parent.kind == Kind::Unified).cloned().map(Ok);
        let v1 = v1_devices.iter().map(|parent| set_up(parent, &cgroup_name(data)));
        groups.device_filter = v2.into_iter().chain(v1).find_map(|parent| {
            let filter = parent.and_then(DeviceFilter::probe);
            filter.map_err(|error| groups.device_filter_error.get_or_insert(error.to_string())).ok()
        });
        groups
    }

    /// Limits all jobs together to the given memory, and shares the processes among the given CPUs. `None` removes those limits.
    /// Blocks.
    pub(crate) fn limit_all(mut self, data: &Path, limits: Option<(Bytes, MilliCpus)>) -> Groups {
        if limits.is_some() && unit::is_available() && !self.parents.is_empty() {
            match unit::start(&cgroup_name(data))
                .map(|dir| Groups::among(parent::unified_at(&dir, true), data))
            {
                Ok(groups) if groups.confinement().memory => self = groups,
                failed => {
                    let cause =
                        failed.map_or_else(|it| it.to_string(), |it| it.problems.join("; "));
                    warn!(
                        cause,
                        "cannot give the jobs a systemd service with limits; they stay in the worker's"
                    );
                }
            }
        }
        self.budget = limits.map(|(memory, cpus)| Budget::new(memory, cpus, &self.parents));
        self.is_over_budget = false;
        for parent in &mut self.parents {
            if let Err(error) = budget::apply(self.budget, parent) {
                warn!(cgroup = %parent.dir.display(), %error, "cannot limit the jobs together; they can use up the machine");
                self.is_over_budget |= error.kind() == ResourceBusy && parent.memory;
                parent.pids = false;
            }
        }
        self
    }

    /// Whether a cgroup has been deleted or made read-only. A shortage of memory or open files does not count. Blocks.
    pub(crate) fn is_broken(&self) -> bool {
        self.all_parents().any(|parent| {
            let group = Group { path: parent.dir.join(PROBE), ..parent.probe() };
            let error = group.create().and_then(|()| group.open()).err().map(|it| it.kind());
            let _ = group::remove(&group.path);
            matches!(error, Some(NotFound | PermissionDenied | ReadOnlyFilesystem))
        })
    }

    /// Returns the limit on the processes and threads of a job with `cpus`.
    pub(crate) fn process_limit(&self, cpus: MilliCpus) -> Option<u64> {
        self.budget.map(|it| it.processes_of(cpus))
    }

    pub fn support(&self) -> Support {
        let error =
            self.device_filter_error.as_deref().unwrap_or("no cgroup is delegated to the worker");
        Support {
            confinement: self.confinement(),
            device_filter: self.device_filter.as_ref().map(|_| ()).ok_or_else(|| error.to_owned()),
            problems: self.problems.clone(),
        }
    }

    /// Creates a cgroup in which the attempt can open only its own GPUs, and returns whether that worked. `minors` holds the N of
    /// each allowed `/dev/nvidiaN`. Call it before [`confine`](Self::confine), which makes the job start in that cgroup.
    pub fn restrict_gpus(&self, attempt: AttemptId, minors: &[u8]) -> bool {
        let Some(filter) = &self.device_filter else { return false };
        let installed = filter.install(attempt, minors);
        installed
            .inspect_err(|error| warn!(%attempt, %error, "cannot install the cgroup device filter; the job can open GPUs that it was not given"))
            .is_ok()
    }

    pub fn can_restrict_gpus(&self) -> bool {
        self.device_filter.is_some()
    }

    fn filtered_group(&self, attempt: AttemptId) -> Option<Group> {
        self.device_filter.as_ref()?.group_of(attempt)
    }

    /// Returns the worker's parent cgroup in every hierarchy in which attempts may have a cgroup.
    fn all_parents(&self) -> impl Iterator<Item = &ParentCgroup> {
        let v1_devices = self.device_filter.iter().map(|it| &it.parent).filter(|it| it.devices);
        self.parents.iter().chain(v1_devices)
    }

    fn needs(&self, parent: &ParentCgroup) -> bool {
        let has = |feature: fn(&ParentCgroup) -> bool| self.parents.iter().any(feature);
        (parent.can_kill() && !has(ParentCgroup::can_kill))
            || (parent.memory && !has(|it| it.memory))
            || (parent.cpus && !has(|it| it.cpus))
            || (parent.pids && !has(|it| it.pids))
    }

    /// Describes, for display to users, how this worker tracks jobs' processes and which resource limits it enforces.
    pub fn confinement(&self) -> Isolation {
        let tracker = self.parents.iter().find(|parent| parent.can_kill());
        let how = match tracker.map(|parent| parent.kind) {
            Some(Kind::Unified) => String::from("control groups"),
            Some(Kind::Freezer | Kind::Limits) => String::from("control groups, version 1"),
            None => {
                let reason =
                    self.problems.first().map(|reason| format!(" ({reason})")).unwrap_or_default();
                format!("process tree tracking only, because cgroups are unavailable{reason}")
            }
        };
        let has = |feature: fn(&ParentCgroup) -> bool| self.parents.iter().any(feature);
        Isolation { memory: has(|it| it.memory), cpus: has(|it| it.cpus), how }
    }

    /// Adds to a job's start settings the cgroups that will enforce its resource limits. Leaves Docker jobs unchanged, because
    /// Docker creates their cgroups.
    pub fn confine(&self, launch: Launch) -> Launch {
        if launch.container.is_some() {
            return launch;
        }
        let name = launch.attempt.to_string();
        let Held { cpus, memory, .. } = launch.held;
        let group = |parent: &ParentCgroup| {
            let mut group = parent.group(&name, cpus, memory);
            let limit = self.process_limit(cpus).filter(|_| parent.pids);
            group.settings.extend(limit.map(|it| (group::PIDS_MAX.to_owned(), it.to_string())));
            (parent.can_kill() || parent.memory || !group.settings.is_empty()).then_some(group)
        };
        let mut groups: Vec<Group> = self.parents.iter().filter_map(group).collect();
        if let Some(filtered) = self.filtered_group(launch.attempt) {
            match groups.iter_mut().find(|group| group.path == filtered.path) {
                Some(group) => group.has_device_filter = true,
                None => groups.push(filtered),
            }
        }
        Launch { groups, ..launch }
    }

    /// Removes the cgroups of these finished attempts. A cgroup that is still in use is left to the periodic cleanup.
    pub fn remove(&self, attempts: &[AttemptId]) {
        if let Some(filter) = &self.device_filter {
            attempts.iter().for_each(|attempt| filter.forget(*attempt));
        }
        for parent in self.all_parents() {
            for attempt in attempts {
                // A later sweep retries a cgroup that is still busy.
                let _ = group::remove(&parent.dir.join(attempt.to_string()));
            }
        }
    }

    /// Cleans up leftover cgroups. Kills the processes in those whose attempt has finished or is unknown to this worker, and also
    /// removes the cgroups of unknown attempts.
    pub fn sweep(&self, data: &DataDir) {
        // While the data directory is unavailable, every attempt would wrongly appear unknown.
        if !data.attempts().is_dir() {
            return;
        }
        for parent in self.all_parents() {
            for entry in fs::read_dir(&parent.dir).into_iter().flatten().flatten() {
                let name = entry.file_name();
                let Some(attempt) = name.to_str().and_then(|name| name.parse().ok()) else {
                    continue;
                };
                let dir = data.attempt(attempt);
                let Ok(is_known) = dir.path().try_exists() else { continue };
                let is_starting = !is_known && self.filtered_group(attempt).is_some();
                if is_starting || is_known && !dir.exit().is_some_and(|exit| exit.is_final()) {
                    continue;
                }
                let group = parent.group(&attempt.to_string(), MilliCpus(0), Bytes(0));
                let left = group.members().len();
                if left > 0 {
                    warn!(%attempt, processes = left, "killing processes left in the cgroup of a finished attempt");
                    group.kill();
                }
                // Keep a known attempt's cgroup, because its counters may still be read.
                if !is_known {
                    let _ = group::remove(&group.path);
                }
            }
        }
    }
}

/// Reapplies the CPU and memory limits of running attempts after a worker restart. With recent systemd versions, the service's
/// cgroup controllers must be disabled for the restart, which makes the kernel discard those limits.
pub(super) fn restore_limits(found: &[Found]) {
    let running = found.iter().filter(|found| matches!(found.state, FoundState::Running { .. }));
    for launch in running.filter_map(|found| found.launch.as_ref()) {
        if let Err(error) = launch.groups.iter().try_for_each(Group::apply_settings) {
            warn!(attempt = %launch.attempt, %error, "cannot restore the cgroup limits of a running attempt; it may exceed its CPU and memory request");
        }
    }
}

/// Removes all empty cgroups of the worker whose data directory is `data`.
pub fn clear(data: &Path) {
    unit::stop(&cgroup_name(data));
    for parent in candidate_parents() {
        let _ = group::remove(&parent.dir.join(cgroup_name(data)));
    }
}

/// Returns the name of the worker's cgroup. It depends on the data directory, because workers may share a parent cgroup.
fn cgroup_name(data: &Path) -> String {
    let data = data.canonicalize().unwrap_or_else(|_| data.to_owned());
    let hash = blake3::hash(data.as_os_str().as_encoded_bytes()).to_hex();
    format!("drigs-{:.12}", hash.as_str())
}

/// Returns the cgroups below which this process might create its own, in order of preference.
pub fn candidate_parents() -> Vec<ParentCgroup> {
    parent::find(&proc::mounts(), &proc::cgroups("self"), &is_delegated)
}

/// Whether systemd has delegated a cgroup to this process, so that the process may manage the cgroups below it.
///
/// systemd marks a delegated cgroup with an extended attribute, but with older versions only root can read that. So a non-root user
/// also treats a cgroup as delegated if the user owns the cgroup but not its parent.
fn is_delegated(group: &Path) -> bool {
    let own = geteuid();
    let is_own = |group: &Path| fs::metadata(group).is_ok_and(|it| it.uid() == own.as_raw());
    let is_topmost = !own.is_root() && is_own(group) && !group.parent().is_some_and(is_own);
    is_topmost || DELEGATED.iter().any(|name| getxattr_query(group, *name).is_ok())
}

/// Creates the worker's cgroup below `parent` and tests it with a real process. Creating a directory proves nothing, because the
/// path may be on an ordinary filesystem.
fn set_up(parent: &ParentCgroup, name: &str) -> io::Result<ParentCgroup> {
    if !parent.is_ours {
        return Err(io::Error::other(
            "the cgroup is not delegated to the worker (under systemd, set Delegate=yes)",
        ));
    }
    parent.enable(&parent.dir)?;
    let own = ParentCgroup { dir: parent.dir.join(name), ..parent.clone() };
    // The worker's cgroup also needs a CPU share, which weighs all jobs against the machine's other processes.
    let all = parent.group(name, MilliCpus::from_cores(machine::cpus()), Bytes(0));
    all.create()?;
    let result = own.enable(&own.dir).and_then(|()| verify(&own));
    result.inspect_err(|_| {
        let _ = group::remove(&own.dir);
    })?;
    Ok(own)
}

fn verify(parent: &ParentCgroup) -> io::Result<()> {
    if !MAGIC.contains(&(statfs(&parent.dir)?.f_type as u64)) {
        return Err(io::Error::other("not a cgroup filesystem"));
    }
    let group = parent.probe();
    group.create()?;
    let mut command = Command::new("cat");
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let result = verify_kill(&group, &mut child);
    let _ = child.kill();
    child.wait()?;
    group::remove(&group.path)?;
    result
}

/// Moves an idle child process into the cgroup, and checks that the cgroup can kill it.
fn verify_kill(group: &Group, child: &mut Child) -> io::Result<()> {
    fs::write(group.path.join("cgroup.procs"), child.id().to_string())?;
    if !group.members().contains(&child.id().cast_signed()) {
        return Err(io::Error::other("cannot move a process into the cgroup"));
    }
    if !group.kind.can_kill() {
        return Ok(());
    }
    group.kill();
    let began = Instant::now();
    while child.try_wait()?.is_none() {
        if began.elapsed() > PROBE_TIMEOUT {
            return Err(io::Error::other("cannot kill the processes in the cgroup"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
