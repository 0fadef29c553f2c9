//! Control groups: by which all that an attempt has started is found and ended, whatever it does to hide, and held to the
//! memory and the CPUs that it asked for. How much of this a machine allows differs, so a worker tries for real when it
//! starts, and takes for each purpose the best that works:
//!
//! | | finds and ends | memory | CPUs |
//! |---|---|---|---|
//! | version 2, delegated | yes | a limit | a share |
//! | version 2 beside version 1, which has the controllers | yes | | |
//! | version 1 | by its freezer | a limit | a share |
//!
//! Where nothing works, the shim's own means are left: it is the parent of all, and knows them by a mark in their
//! environment.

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
    model::{AttemptId, Bytes, Confinement, MilliCpus},
    worker::{
        attempt_dir::{DataDir, Held, Launch},
        machine,
    },
};

/// Where this worker's attempts have their groups.
#[derive(Debug, Default)]
pub struct Groups {
    places: Vec<Place>,
    /// Why there are not more.
    troubles: Vec<String>,
    device_filter: Option<DeviceFilter>,
    /// Why the preferred hierarchy supports no device filter.
    device_filter_error: Option<String>,
}

/// What cgroups can do for a worker that is started like the current process.
#[derive(Clone, Debug)]
pub struct Support {
    pub confinement: Confinement,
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
/// `statfs(2)`: of either version.
const MAGIC: [u64; 2] = [0x6367_7270, 0x0027_e0eb];
/// By these systemd says that a group is its service's own.
const DELEGATED: [&str; 2] = ["user.delegate", "trusted.delegate"];

impl Groups {
    /// Tries what this machine allows to the worker of this data directory; without `limits` only what finds and ends.
    /// Takes some milliseconds.
    pub fn find(data: &Path, limits: bool) -> Groups {
        let places = places().into_iter().map(|place| if limits { place } else { place.bare() });
        let groups = Groups::among(places, data);
        let Confinement { memory, cpus, how } = groups.confinement();
        let device_filter = groups.support().device_filter.err();
        let device_filter = device_filter.as_deref().unwrap_or("available");
        info!(
            memory,
            cpus,
            how,
            device_filter,
            troubles = groups.troubles.join("; "),
            "how jobs are held"
        );
        groups
    }

    /// The same for some places only, better ones first.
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
                    // Without Rust's number for it.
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

    /// The same for people.
    pub fn confinement(&self) -> Confinement {
        let finder = self.places.iter().find(|place| place.finds());
        let how = match finder.map(|place| place.kind) {
            Some(Kind::Unified) => String::from("control groups"),
            Some(Kind::Freezer | Kind::Limits) => String::from("control groups, version 1"),
            None => {
                let why = self.troubles.first().map(|why| format!(" ({why})")).unwrap_or_default();
                format!("their parents: there are no control groups for it{why}")
            }
        };
        let has = |what: fn(&Place) -> bool| self.places.iter().any(what);
        Confinement { memory: has(|it| it.memory), cpus: has(|it| it.cpus), how }
    }

    /// Has it run in groups of its own, by what it holds. A container has its own from Docker.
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

    /// Removes the groups of attempts of which nothing is needed any more.
    pub fn remove(&self, attempts: &[AttemptId]) {
        if let Some(filter) = &self.device_filter {
            attempts.iter().for_each(|attempt| filter.forget(*attempt));
        }
        for place in self.all_places() {
            for attempt in attempts {
                // What is still in use is met again by the sweeper.
                let _ = group::remove(&place.dir.join(attempt.to_string()));
            }
        }
    }

    /// Ends what lives in groups of attempts that are over, or that nobody knows, and removes these groups.
    pub fn sweep(&self, data: &DataDir) {
        // A disk that is away for a while says nothing of what lives.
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
                    warn!(%attempt, processes = left, "it is over, but its control group is not empty");
                    group.kill();
                }
                // Its record may still be read.
                if !is_known {
                    let _ = group::remove(&group.path);
                }
            }
        }
    }
}

/// Removes all groups that a worker of this data directory ever made, as far as nothing lives in them.
pub fn clear(data: &Path) {
    for place in places() {
        let _ = group::remove(&place.dir.join(name_of(data)));
    }
}

/// Workers of one machine may share the group that theirs are below.
fn name_of(data: &Path) -> String {
    let data = data.canonicalize().unwrap_or_else(|_| data.to_owned());
    let hash = blake3::hash(data.as_os_str().as_encoded_bytes()).to_hex();
    format!("drigs-{:.12}", hash.as_str())
}

/// Where this process might make groups of its own, better places first.
pub fn places() -> Vec<Place> {
    let read = |file: &str| fs::read_to_string(file).unwrap_or_default();
    place::find(&read("/proc/self/mountinfo"), &read("/proc/self/cgroup"), &is_given)
}

/// Whether whoever manages the machine's groups has left this one to us. Older systemds mark it for root's eyes only; what
/// they give to others begins where it is theirs.
fn is_given(group: &Path) -> bool {
    let own = geteuid();
    let is_own = |group: &Path| fs::metadata(group).is_ok_and(|it| it.uid() == own.as_raw());
    let begins_here = !own.is_root() && is_own(group) && !group.parent().is_some_and(is_own);
    begins_here || DELEGATED.iter().any(|name| getxattr_query(group, *name).is_ok())
}

/// Makes the worker's own group there, and puts a process into one below it. That a directory could be made proves
/// nothing: around the groups there is a filesystem like any other.
fn settle(place: &Place, name: &str) -> io::Result<Place> {
    if !place.is_ours {
        return Err(io::Error::other("this group is not the worker's own"));
    }
    place.enable(&place.dir)?;
    let own = Place { dir: place.dir.join(name), ..place.clone() };
    // All jobs together have a share of the CPUs, too, beside whatever else the machine does.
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
        return Err(io::Error::other("is no control group"));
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

/// Puts a child that waits into the group, and ends it by that.
fn confine(group: &Group, child: &mut Child) -> io::Result<()> {
    fs::write(group.path.join("cgroup.procs"), child.id().to_string())?;
    if !group.members().contains(&child.id().cast_signed()) {
        return Err(io::Error::other("takes no processes"));
    }
    if !group.kind.finds() {
        return Ok(());
    }
    group.kill();
    let began = Instant::now();
    while child.try_wait()?.is_none() {
        if began.elapsed() > PROBE_PATIENCE {
            return Err(io::Error::other("ends no processes"));
        }
        std::thread::sleep(LOOK_AGAIN_AFTER);
    }
    Ok(())
}
