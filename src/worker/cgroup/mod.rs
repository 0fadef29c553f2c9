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

mod bpf;
mod devices;
mod group;
mod place;

use std::{
    fs, io,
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

use self::devices::DeviceFilter;
pub use self::{
    bpf::drop_ambient_capabilities,
    devices::NVIDIA_MAJOR,
    group::{Door, Group, Kind},
    place::Place,
};
use crate::{
    model::{AttemptId, Bytes, Isolation, MilliCpus},
    worker::{
        attempt_dir::{DataDir, Held, Launch},
        machine,
    },
};

/// Creates and removes the cgroups of this worker's attempts.
#[derive(Debug, Default)]
pub struct Groups {
    places: Vec<Place>,
    /// The hierarchies that cannot be used, each with the reason.
    troubles: Vec<String>,
    device_filter: Option<DeviceFilter>,
    /// Why the preferred hierarchy supports no device filter.
    device_filter_error: Option<String>,
}

/// The cgroup features available to a worker that is started like the current process.
#[derive(Clone, Debug)]
pub struct Support {
    pub confinement: Isolation,
    /// Whether jobs can be denied the GPUs of other jobs, or why not.
    pub device_filter: Result<(), String>,
    /// The hierarchies that cannot be used, each with the reason.
    pub problems: Vec<String>,
}

/// Tests the machine's cgroups, and removes those that it created. Blocks for some milliseconds.
pub fn probe() -> Support {
    let name = format!("probe-{}", uuid::Uuid::new_v4());
    let support = Groups::among(places(), Path::new(&name)).support();
    clear(Path::new(&name));
    support
}

const PROBE: &str = "probe";
const PROBE_PATIENCE: Duration = Duration::from_secs(2);
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(1);
/// The `statfs(2)` filesystem types of cgroup v2 and v1.
const MAGIC: [u64; 2] = [0x6367_7270, 0x0027_e0eb];
/// Extended attributes with which systemd marks a cgroup as delegated to its service.
const DELEGATED: [&str; 2] = ["user.delegate", "trusted.delegate"];

impl Groups {
    /// Detects the usable cgroups for the worker with this data directory. Without `limits`, they are used only to track and kill
    /// processes. Blocks for some milliseconds.
    pub fn find(data: &Path, limits: bool) -> Groups {
        let places = places().into_iter().map(|place| if limits { place } else { place.bare() });
        let groups = Groups::among(places, data);
        let Isolation { memory, cpus, how } = groups.confinement();
        let device_filter = groups.support().device_filter.err();
        let device_filter = device_filter.as_deref().unwrap_or("available");
        info!(
            memory,
            cpus,
            tracking = how,
            device_filter,
            problems = groups.troubles.join("; "),
            "detected cgroup support"
        );
        groups
    }

    /// Like [`find`](Self::find), but tests only the given parent cgroups, in order of preference.
    pub fn among(places: impl IntoIterator<Item = Place>, data: &Path) -> Groups {
        let mut groups = Groups::default();
        let (v1_devices, places): (Vec<_>, Vec<_>) = places.into_iter().partition(|it| it.devices);
        for place in places {
            if !groups.lacks(&place) {
                continue;
            }
            match settle(&place, &name_of(data)) {
                Ok(place) => groups.places.push(place),
                Err(error) => {
                    let error = error.to_string();
                    // Strip the error number from the message.
                    let error = error.split(" (os error").next().unwrap_or_default();
                    groups.troubles.push(format!("{}: {error}", place.dir.display()));
                }
            }
        }
        let v2 = groups.places.iter().find(|place| place.kind == Kind::Unified).cloned().map(Ok);
        let v1 = v1_devices.iter().map(|place| settle(place, &name_of(data)));
        groups.device_filter = v2.into_iter().chain(v1).find_map(|place| {
            let filter = place.and_then(DeviceFilter::probe);
            filter.map_err(|error| groups.device_filter_error.get_or_insert(error.to_string())).ok()
        });
        groups
    }

    pub fn support(&self) -> Support {
        let error =
            self.device_filter_error.as_deref().unwrap_or("no cgroup is delegated to the worker");
        Support {
            confinement: self.confinement(),
            device_filter: self.device_filter.as_ref().map(|_| ()).ok_or_else(|| error.to_owned()),
            problems: self.troubles.clone(),
        }
    }

    /// Restricts an attempt to the GPUs with these minor device numbers, and returns whether that was possible. Must be called
    /// before [`confine`](Self::confine).
    pub fn restrict_gpus(&self, attempt: AttemptId, minors: &[u8]) -> bool {
        let Some(filter) = &self.device_filter else { return false };
        let installed = filter.install(attempt, minors);
        installed
            .inspect_err(|error| warn!(%attempt, %error, "cannot install the device filter"))
            .is_ok()
    }

    fn filtered_group(&self, attempt: AttemptId) -> Option<Group> {
        self.device_filter.as_ref()?.group_of(attempt)
    }

    /// Every hierarchy in which attempts may have a cgroup.
    fn all_places(&self) -> impl Iterator<Item = &Place> {
        let v1_devices = self.device_filter.iter().map(|it| &it.place).filter(|it| it.devices);
        self.places.iter().chain(v1_devices)
    }

    fn lacks(&self, place: &Place) -> bool {
        let has = |what: fn(&Place) -> bool| self.places.iter().any(what);
        (place.finds() && !has(Place::finds))
            || (place.memory && !has(|it| it.memory))
            || (place.cpus && !has(|it| it.cpus))
    }

    /// Returns the isolation that these cgroups provide, for display to users.
    pub fn confinement(&self) -> Isolation {
        let finder = self.places.iter().find(|place| place.finds());
        let how = match finder.map(|place| place.kind) {
            Some(Kind::Unified) => String::from("control groups"),
            Some(Kind::Freezer | Kind::Limits) => String::from("control groups, version 1"),
            None => {
                let why = self.troubles.first().map(|why| format!(" ({why})")).unwrap_or_default();
                format!("process tree; cgroups are unavailable{why}")
            }
        };
        let has = |what: fn(&Place) -> bool| self.places.iter().any(what);
        Isolation { memory: has(|it| it.memory), cpus: has(|it| it.cpus), how }
    }

    /// Adds cgroups with the attempt's resource limits to `launch`. Containers get their cgroups from Docker instead.
    pub fn confine(&self, launch: Launch) -> Launch {
        if launch.container.is_some() {
            return launch;
        }
        let name = launch.attempt.to_string();
        let Held { cpus, memory, .. } = launch.held;
        let mut groups: Vec<Group> =
            self.places.iter().map(|place| place.group(&name, cpus, memory)).collect();
        if let Some(filtered) = self.filtered_group(launch.attempt) {
            match groups.iter_mut().find(|group| group.path == filtered.path) {
                Some(group) => group.has_device_filter = true,
                None => groups.push(filtered),
            }
        }
        Launch { groups, ..launch }
    }

    /// Removes the cgroups of attempts that are fully cleaned up.
    pub fn remove(&self, attempts: &[AttemptId]) {
        if let Some(filter) = &self.device_filter {
            attempts.iter().for_each(|attempt| filter.forget(*attempt));
        }
        for place in self.all_places() {
            for attempt in attempts {
                // A later sweep retries a cgroup that is still busy.
                let _ = group::remove(&place.dir.join(attempt.to_string()));
            }
        }
    }

    /// Kills the processes in cgroups of finished or unknown attempts, and removes the cgroups of unknown attempts.
    pub fn sweep(&self, data: &DataDir) {
        // While the data directory is unavailable, every attempt would wrongly appear unknown.
        if !data.attempts().is_dir() {
            return;
        }
        for place in self.all_places() {
            for entry in fs::read_dir(&place.dir).into_iter().flatten().flatten() {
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
                let group = place.group(&attempt.to_string(), MilliCpus(0), Bytes(0));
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

/// Removes all empty cgroups that were created by the worker with this data directory.
pub fn clear(data: &Path) {
    for place in places() {
        let _ = group::remove(&place.dir.join(name_of(data)));
    }
}

/// Returns the name of the worker's cgroup. It depends on the data directory, because workers may share a parent cgroup.
fn name_of(data: &Path) -> String {
    let data = data.canonicalize().unwrap_or_else(|_| data.to_owned());
    let hash = blake3::hash(data.as_os_str().as_encoded_bytes()).to_hex();
    format!("drigs-{:.12}", hash.as_str())
}

/// Returns the cgroups below which this process might create its own, in order of preference.
pub fn places() -> Vec<Place> {
    let read = |file: &str| fs::read_to_string(file).unwrap_or_default();
    place::find(&read("/proc/self/mountinfo"), &read("/proc/self/cgroup"), &is_given)
}

/// Whether a cgroup is delegated to this process. Older systemd versions set an attribute that only root can read, so for other
/// users the topmost cgroup that they own also counts.
fn is_given(group: &Path) -> bool {
    let own = geteuid();
    let is_own = |group: &Path| fs::metadata(group).is_ok_and(|it| it.uid() == own.as_raw());
    let begins_here = !own.is_root() && is_own(group) && !group.parent().is_some_and(is_own);
    begins_here || DELEGATED.iter().any(|name| getxattr_query(group, *name).is_ok())
}

/// Creates the worker's cgroup below `parent` and tests it with a real process. Creating a directory proves nothing, because the
/// path may be on an ordinary filesystem.
fn settle(place: &Place, name: &str) -> io::Result<Place> {
    if !place.is_ours {
        return Err(io::Error::other("the cgroup is not delegated to the worker"));
    }
    place.enable(&place.dir)?;
    let own = Place { dir: place.dir.join(name), ..place.clone() };
    // The worker's cgroup also needs a CPU share, which weighs all jobs against the machine's other processes.
    let all = place.group(name, MilliCpus::from_cores(machine::cpus()), Bytes(0));
    all.create()?;
    let tried = own.enable(&own.dir).and_then(|()| try_out(&own));
    tried.inspect_err(|_| {
        let _ = group::remove(&own.dir);
    })?;
    Ok(own)
}

fn try_out(place: &Place) -> io::Result<()> {
    if !MAGIC.contains(&(statfs(&place.dir)?.f_type as u64)) {
        return Err(io::Error::other("not a cgroup filesystem"));
    }
    let group = place.group(PROBE, MilliCpus::from_cores(1), Bytes::from_gib(1));
    group.create()?;
    let mut command = Command::new("cat");
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let tried = confine(&group, &mut child);
    let _ = child.kill();
    child.wait()?;
    group::remove(&group.path)?;
    tried
}

/// Moves an idle child process into the cgroup, and checks that the cgroup can kill it.
fn confine(group: &Group, child: &mut Child) -> io::Result<()> {
    fs::write(group.path.join("cgroup.procs"), child.id().to_string())?;
    if !group.members().contains(&child.id().cast_signed()) {
        return Err(io::Error::other("cannot move a process into the cgroup"));
    }
    if !group.kind.finds() {
        return Ok(());
    }
    group.kill();
    let began = Instant::now();
    while child.try_wait()?.is_none() {
        if began.elapsed() > PROBE_PATIENCE {
            return Err(io::Error::other("cannot kill the processes in the cgroup"));
        }
        std::thread::sleep(LOOK_AGAIN_AFTER);
    }
    Ok(())
}
