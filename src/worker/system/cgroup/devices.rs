//! Uses a cgroup device filter to keep a job from opening GPUs that it was not given.
//!
//! The worker's main process (the agent) installs the filter, rather than the job's supervisor process (the shim). Only the agent
//! has the Linux capabilities for it. The agent also needs the result, because a filter changes the job's GPU indices.

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io::{self, ErrorKind, Write},
    process::{Command, Stdio},
    sync::Arc,
};

use parking_lot::Mutex;

use super::{Group, Kind, ParentCgroup, bpf, group};
use drigs_core::model::{AttemptId, Bytes, MilliCpus};

/// Major device number of `/dev/nvidia*`.
pub const NVIDIA_MAJOR: u8 = 195;
/// Highest minor device number of a GPU. Higher numbers are `nvidia-modeset` and `nvidiactl`, which every job may open.
const MAX_GPU_MINOR: u8 = 253;
/// Major and minor number of `/dev/full`.
const DEV_FULL: (u8, u8) = (1, 7);

/// Keeps jobs from opening each other's GPUs, using a cgroup hierarchy in which blocking devices was tested to work.
#[derive(Clone, Debug)]
pub struct DeviceFilter {
    pub parent: ParentCgroup,
    /// The attempts for which a cgroup with a GPU device filter has been created. The periodic cleanup must skip these cgroups:
    /// each exists before its attempt's directory does, and so would look like a leftover.
    installed: Arc<Mutex<BTreeSet<AttemptId>>>,
}

impl PartialEq for DeviceFilter {
    fn eq(&self, other: &Self) -> bool {
        self.parent == other.parent
    }
}

impl Eq for DeviceFilter {}

impl DeviceFilter {
    /// Returns a device filter for cgroups below `parent`, after testing that it can deny `/dev/full` to a child process.
    pub fn probe(parent: ParentCgroup) -> io::Result<DeviceFilter> {
        let filter = DeviceFilter { parent, installed: Arc::default() };
        let group = filter.parent.probe();
        let denied = deny(&group, DEV_FULL.0, &[DEV_FULL.1]).and_then(|()| denies_dev_full(&group));
        group::remove(&group.path)?;
        match denied? {
            true => Ok(filter),
            false => Err(io::Error::other(
                "cannot restrict jobs' access to GPUs: the cgroup device filter has no effect (a test process could open a denied device)",
            )),
        }
    }

    /// Creates the attempt's cgroup, and denies it all GPUs except those with the `allowed` minor numbers.
    pub fn install(&self, attempt: AttemptId, allowed: &[u8]) -> io::Result<()> {
        self.installed.lock().insert(attempt);
        let group = self.group(&attempt.to_string());
        let denied: Vec<u8> = (0..=MAX_GPU_MINOR).filter(|it| !allowed.contains(it)).collect();
        deny(&group, NVIDIA_MAJOR, &denied).inspect_err(|_| self.forget(attempt))
    }

    /// Returns the cgroup that restricts the attempt to its own GPUs, or `None` if no such restriction was installed.
    pub fn group_of(&self, attempt: AttemptId) -> Option<Group> {
        self.installed.lock().contains(&attempt).then(|| self.group(&attempt.to_string()))
    }

    pub fn forget(&self, attempt: AttemptId) {
        self.installed.lock().remove(&attempt);
    }

    fn group(&self, name: &str) -> Group {
        let group = self.parent.clone().bare().group(name, MilliCpus(0), Bytes(0));
        Group { has_device_filter: true, ..group }
    }
}

/// Creates `group` with a filter that denies the character devices `major:minors`.
fn deny(group: &Group, major: u8, minors: &[u8]) -> io::Result<()> {
    // Filters add up, so a cgroup that an earlier agent left behind must not be reused.
    group::remove(&group.path)?;
    fs::create_dir(&group.path)?;
    match group.kind {
        Kind::Unified => {
            bpf::deny_devices(&group.path, major, minors).map_err(|error| match error.kind() {
                ErrorKind::PermissionDenied => {
                    io::Error::other("a device filter needs root, or CAP_BPF and CAP_NET_ADMIN")
                }
                _ => error,
            })
        }
        Kind::Freezer | Kind::Limits => {
            // Below an allow list, cgroup v1 silently ignores a denial that a wildcard entry covers.
            if fs::read_to_string(group.path.join("devices.list"))?.trim() != "a *:* rwm" {
                return Err(io::Error::other(
                    "the worker itself runs under a cgroup device allow list, so it cannot filter the devices of its jobs",
                ));
            }
            let mut file = OpenOptions::new().write(true).open(group.path.join("devices.deny"))?;
            let mut rules = minors.iter().map(|minor| format!("c {major}:{minor} rwm"));
            rules.try_for_each(|rule| file.write_all(rule.as_bytes()))
        }
    }
}

fn denies_dev_full(group: &Group) -> io::Result<bool> {
    let script = r#"echo $$ >"$0" && (: </dev/null) && ! (: </dev/full)"#;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", script]).arg(group.path.join("cgroup.procs"));
    Ok(shell.stdin(Stdio::null()).stderr(Stdio::null()).status()?.success())
}
