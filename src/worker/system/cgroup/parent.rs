//! Finds the cgroups below which a worker may create its own.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{
    Group, Kind,
    group::{MEMORY_AND_SWAP_LIMIT, PROBE, SWAP_MAX},
};
use drigs_client::proc::{MountInfo, ProcessCGroup};
use drigs_core::model::{Bytes, Collect as _, MilliCpus, Sort as _};

/// A cgroup below which child cgroups can be created, and the controllers that it offers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParentCgroup {
    pub dir: PathBuf,
    pub kind: Kind,
    pub memory: bool,
    pub cpus: bool,
    pub pids: bool,
    /// Whether this cgroup is in the `devices` hierarchy of cgroup v1.
    pub devices: bool,
    /// Whether the cgroup is delegated to the worker, so that systemd or a similar manager creates no cgroups in it.
    pub is_ours: bool,
}

/// A mounted cgroup hierarchy, and this process's cgroup in it.
#[derive(Debug)]
struct Hierarchy {
    /// The controllers of a v1 hierarchy. Empty for v2.
    controllers: Vec<String>,
    mount_point: PathBuf,
    own: PathBuf,
}

/// Minimum margin between a job's memory request and its enforced limit. The limit is the request plus 64 MiB or plus one
/// sixteenth, whichever is more.
const MIN_HEADROOM: Bytes = Bytes::from_mib(64);
const HEADROOM_DIVISOR: u64 = 16;
/// The `cpu.weight` that a job gets per requested core. 100 is the kernel's default, so a one-core job competes equally with an
/// ordinary cgroup.
const WEIGHT_PER_CORE: u64 = 100;
const SHARES_PER_CORE: u64 = 1024;

impl ParentCgroup {
    /// Whether cgroups in this hierarchy can list and kill all their processes.
    pub fn can_kill(&self) -> bool {
        self.kind.can_kill()
    }

    pub fn bare(self) -> ParentCgroup {
        ParentCgroup { memory: false, cpus: false, pids: false, ..self }
    }

    /// Enables the memory and CPU controllers for the children of `dir`. Does nothing on cgroup v1, which does not need it.
    pub fn enable(&self, dir: &Path) -> io::Result<()> {
        let wanted = [(self.memory, "+memory"), (self.cpus, "+cpu")];
        let wanted = wanted.iter().filter(|(wanted, _)| *wanted && self.kind == Kind::Unified);
        let wanted: Vec<&str> = wanted.map(|(_, controller)| *controller).collect();
        match wanted.is_empty() {
            true => Ok(()),
            false => fs::write(dir.join("cgroup.subtree_control"), wanted.join(" ")),
        }
    }

    /// Returns a [`PROBE`] cgroup. It is a sibling, because the kernel creates no child while running jobs are at the memory limit.
    pub(crate) fn probe(&self) -> Group {
        let group = self.group(PROBE, MilliCpus::from_cores(1), Bytes::from_gib(1));
        Group { path: self.dir.with_extension(PROBE), ..group }
    }

    /// Computes the settings of a child cgroup called `name` for a job that requests `cpus` and `memory`. Does not create it.
    pub fn group(&self, name: &str, cpus: MilliCpus, memory: Bytes) -> Group {
        let (cpus_file, cpus) = match self.kind {
            Kind::Unified => {
                let weight = (cpus.0 * WEIGHT_PER_CORE / 1000).clamp(1, 10_000);
                ("cpu.weight", weight)
            }
            Kind::Freezer | Kind::Limits => {
                let shares = (cpus.0 * SHARES_PER_CORE / 1000).clamp(2, 262_144);
                ("cpu.shares", shares)
            }
        };
        let limit = memory + Bytes(memory.0 / HEADROOM_DIVISOR).max(MIN_HEADROOM);
        let (swap_file, swap_limit) = match self.kind {
            Kind::Unified => (SWAP_MAX, 0),
            Kind::Freezer | Kind::Limits => (MEMORY_AND_SWAP_LIMIT, limit.0),
        };
        let limits_memory = self.memory && memory > Bytes(0);
        let settings = [
            (limits_memory, self.kind.memory_file(), limit.0),
            (limits_memory, swap_file, swap_limit),
            (self.cpus, cpus_file, cpus),
        ];
        let settings = settings.iter().filter(|(is_set, ..)| *is_set);
        let settings = settings.map(|(_, file, value)| ((*file).to_owned(), value.to_string()));
        Group {
            path: self.dir.join(name),
            kind: self.kind,
            settings: settings.into_map(),
            has_device_filter: false,
        }
    }
}

/// Returns all candidate parent cgroups, best first. `own` are the cgroups of this process.
pub fn find(
    mounts: &[MountInfo],
    own: &[ProcessCGroup],
    is_delegated: &dyn Fn(&Path) -> bool,
) -> Vec<ParentCgroup> {
    let hierarchies = Vec::from_iter(mounts.iter().filter_map(|mount| Hierarchy::read(mount, own)));
    let (unified, v1): (Vec<_>, Vec<_>) =
        hierarchies.iter().partition(|it| it.controllers.is_empty());
    let unified = unified.into_iter().flat_map(|it| it.unified(is_delegated));
    // With cgroup v1, systemd marks delegation only in the hierarchy that it uses to track processes.
    let is_marked = |group: &Hierarchy| {
        let mut tracking = hierarchies.iter().filter(|it| it.tracks_processes());
        tracking
            .any(|it| it.relative_path() == group.relative_path() && it.is_delegated(is_delegated))
    };
    let v1 = ["freezer", "memory", "cpu", "pids", "devices"].into_iter().filter_map(|controller| {
        let it = v1.iter().find(|it| it.controllers.iter().any(|it| it == controller))?;
        Some(ParentCgroup {
            dir: it.own.clone(),
            kind: if controller == "freezer" { Kind::Freezer } else { Kind::Limits },
            memory: controller == "memory",
            cpus: controller == "cpu",
            pids: controller == "pids",
            devices: controller == "devices",
            is_ours: it.is_delegated(is_delegated) || is_marked(it),
        })
    });
    unified.chain(v1).collect()
}

impl Hierarchy {
    /// Returns the hierarchy of a cgroup mount, in which one of `own` locates this process. See `cgroups(7)`.
    fn read(mount: &MountInfo, own: &[ProcessCGroup]) -> Option<Hierarchy> {
        let is_option = |controller: &String| {
            let (name, value) = controller.split_once('=').unzip();
            let option = mount.super_options.get(name.unwrap_or(controller));
            option.is_some_and(|it| it.as_deref() == value)
        };
        let group = own.iter().find(|it| match &*mount.fs_type {
            "cgroup2" => it.controllers.is_empty(),
            "cgroup" => it.controllers.iter().any(is_option),
            _ => false,
        })?;
        let (controllers, mount_point) = (group.controllers.clone(), mount.mount_point.clone());
        let below = Path::new(&group.pathname).strip_prefix(&mount.root).ok()?;
        let own =
            if below == Path::new("") { mount_point.clone() } else { mount_point.join(below) };
        Some(Hierarchy { controllers, mount_point, own })
    }

    fn tracks_processes(&self) -> bool {
        self.controllers.iter().all(|controller| controller == "name=systemd")
    }

    fn relative_path(&self) -> Option<&Path> {
        self.own.strip_prefix(&self.mount_point).ok()
    }

    /// Whether the worker may create cgroups in this hierarchy without conflicting with systemd or a similar manager. That is so if
    /// the worker runs in the root cgroup, or if the manager has delegated the worker's cgroup or its parent.
    fn is_delegated(&self, is_delegated: &dyn Fn(&Path) -> bool) -> bool {
        self.own == self.mount_point
            || is_delegated(&self.own)
            || self.service(is_delegated).is_some()
    }

    fn service(&self, is_delegated: &dyn Fn(&Path) -> bool) -> Option<&Path> {
        self.own.parent().filter(|parent| *parent != self.mount_point && is_delegated(parent))
    }

    /// Returns the v2 cgroups that could be the parent of the jobs' cgroups, starting with those that allow CPU or memory limits.
    ///
    /// The kernel allows such limits only below the root cgroup, or below a cgroup that has no processes of its own. Limits
    /// therefore usually require the worker itself to run in a sibling of the jobs' cgroups.
    fn unified(&self, is_delegated: &dyn Fn(&Path) -> bool) -> Vec<ParentCgroup> {
        let own = (self.own.as_path(), self.is_delegated(is_delegated));
        let dirs = self.service(is_delegated).map(|dir| (dir, true)).into_iter().chain([own]);
        let mut parents = Vec::from_iter(dirs.flat_map(|(dir, is_ours)| unified_at(dir, is_ours)));
        parents.order_by_key(|parent| !(parent.memory || parent.cpus));
        parents
    }
}

/// Returns the v2 cgroup `dir` as a parent with limits, if it allows those, and as one without.
pub fn unified_at(dir: &Path, is_ours: bool) -> Vec<ParentCgroup> {
    let read = |file: &str| fs::read_to_string(dir.join(file));
    let controllers = read("cgroup.controllers").unwrap_or_default();
    let [memory, cpus, pids] =
        ["memory", "cpu", "pids"].map(|name| controllers.split_whitespace().any(|it| it == name));
    let is_free = read("cgroup.type").is_err()
        || read("cgroup.procs").is_ok_and(|processes| processes.is_empty());
    let parent = ParentCgroup {
        dir: dir.to_owned(),
        kind: Kind::Unified,
        memory,
        cpus,
        pids,
        devices: false,
        is_ours,
    };
    (is_free && (memory || cpus))
        .then(|| parent.clone())
        .into_iter()
        .chain([parent.bare()])
        .collect()
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};
    use tempfile::TempDir;

    use super::*;

    /// Checks the candidates found in a mock cgroup tree. `files` has lines `PATH: CONTENT`, and `delegated` lists cgroups.
    fn check(mounts: &str, own: &str, files: &str, delegated: &[&str], expected: Expect) {
        let root = TempDir::new().unwrap();
        for line in files.lines() {
            let (path, content) = line.trim().split_once(':').unwrap();
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content.trim()).unwrap();
        }
        let mounts =
            mounts.replace('@', root.path().to_str().unwrap()).replace("\n             ", "\n");
        let is_delegated = |group: &Path| delegated.iter().any(|it| group == root.path().join(it));
        let mut text = String::new();
        let own = own.lines().map(|line| {
            let [_, names, path] = Vec::from_iter(line.split(':'))[..] else { panic!("{line}") };
            let controllers = names.split_terminator(',').map(String::from).collect();
            ProcessCGroup { hierarchy: 0, controllers, pathname: path.to_owned() }
        });
        let mounts = drigs_client::proc::parse_mounts(&mounts);
        for parent in find(&mounts, &Vec::from_iter(own), &is_delegated) {
            let dir = parent.dir.strip_prefix(root.path()).unwrap().display();
            let features =
                [(parent.can_kill(), "finds"), (parent.memory, "memory"), (parent.cpus, "cpus")];
            let features: Vec<&str> = features.iter().filter(|it| it.0).map(|it| it.1).collect();
            let whose = if parent.is_ours { "" } else { ", not ours" };
            text.push_str(&format!("{dir}: {}{whose}\n", features.join(" ")));
        }
        expected.assert_eq(&text);
    }

    const UNIFIED: &str = "30 24 0:26 / @/cg rw,nosuid - cgroup2 cgroup2 rw,nsdelegate";

    #[test]
    fn a_delegated_service_with_a_subgroup_has_limits() {
        check(
            UNIFIED,
            "0::/system.slice/drigs-worker.service/agent",
            "cg/system.slice/drigs-worker.service/cgroup.controllers: cpuset cpu io memory pids
             cg/system.slice/drigs-worker.service/cgroup.type: domain
             cg/system.slice/drigs-worker.service/cgroup.procs:
             cg/system.slice/drigs-worker.service/agent/cgroup.controllers: cpu memory
             cg/system.slice/drigs-worker.service/agent/cgroup.type: domain
             cg/system.slice/drigs-worker.service/agent/cgroup.procs: 17",
            &["cg/system.slice/drigs-worker.service"],
            expect![[r#"
                cg/system.slice/drigs-worker.service: finds memory cpus
                cg/system.slice/drigs-worker.service: finds
                cg/system.slice/drigs-worker.service/agent: finds
            "#]],
        );
    }

    #[test]
    fn without_a_group_for_its_own_processes_a_service_has_no_limits() {
        check(
            UNIFIED,
            "0::/system.slice/drigs-worker.service",
            "cg/system.slice/drigs-worker.service/cgroup.controllers: cpu memory
             cg/system.slice/drigs-worker.service/cgroup.type: domain
             cg/system.slice/drigs-worker.service/cgroup.procs: 17",
            &["cg/system.slice/drigs-worker.service"],
            expect![[r#"
                cg/system.slice/drigs-worker.service: finds
            "#]],
        );
    }

    #[test]
    fn a_login_session_is_not_delegated() {
        check(
            UNIFIED,
            "0::/user.slice/user-0.slice/session-3.scope",
            "cg/user.slice/user-0.slice/session-3.scope/cgroup.controllers: memory
             cg/user.slice/user-0.slice/session-3.scope/cgroup.type: domain
             cg/user.slice/user-0.slice/session-3.scope/cgroup.procs: 17",
            &[],
            expect![[r#"
                cg/user.slice/user-0.slice/session-3.scope: finds, not ours
            "#]],
        );
    }

    #[test]
    fn a_hybrid_host_tracks_with_v2_and_limits_with_v1() {
        check(
            "31 23 0:27 / @/cg/unified rw - cgroup2 cgroup2 rw
             32 23 0:28 / @/cg/systemd rw - cgroup cgroup rw,xattr,name=systemd
             33 23 0:29 / @/cg/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct
             34 23 0:30 / @/cg/memory rw - cgroup cgroup rw,memory
             35 23 0:31 / @/cg/freezer rw - cgroup cgroup rw,freezer",
            "12:freezer:/\n11:memory:/system.slice/w.service\n9:cpu,cpuacct:/else\n\
             1:name=systemd:/system.slice/w.service\n0::/system.slice/w.service",
            "cg/unified/system.slice/w.service/cgroup.controllers:",
            &["cg/systemd/system.slice/w.service", "cg/unified/system.slice/w.service"],
            expect![[r#"
                cg/unified/system.slice/w.service: finds
                cg/freezer: finds
                cg/memory/system.slice/w.service: memory
                cg/cpu,cpuacct/else: cpus, not ours
            "#]],
        );
    }

    #[test]
    fn a_containers_cgroup_is_the_mount_root() {
        check(
            "34 23 0:30 /docker/ab12 @/cg/memory ro - cgroup cgroup rw,memory
             35 23 0:31 / @/cg/cpu ro - cgroup cgroup rw,cpu",
            "11:memory:/docker/ab12\n9:cpu:/",
            "cg/memory/tasks: 1",
            &[],
            expect![[r#"
                cg/memory: memory
                cg/cpu: cpus
            "#]],
        );
    }

    #[test]
    fn memory_limits_include_headroom() {
        let parent = |kind| ParentCgroup {
            dir: PathBuf::from("/cg/w"),
            kind,
            memory: true,
            cpus: true,
            pids: false,
            devices: false,
            is_ours: true,
        };
        let shown = |kind, cpus, memory| {
            let group = parent(kind).group("7.0.1", MilliCpus(cpus), memory);
            format!("{} {:?}", group.path.display(), group.settings)
        };
        expect![[r#"/cg/w/7.0.1 {"cpu.weight": "250", "memory.max": "9126805504", "memory.swap.max": "0"}"#]]
            .assert_eq(&shown(Kind::Unified, 2500, Bytes::from_gib(8)));
        expect![[r#"/cg/w/7.0.1 {"cpu.shares": "1024", "memory.limit_in_bytes": "335544320", "memory.memsw.limit_in_bytes": "335544320"}"#]]
            .assert_eq(&shown(Kind::Limits, 1000, Bytes::from_mib(256)));
        expect![[r#"/cg/w/7.0.1 {"cpu.weight": "50"}"#]].assert_eq(&shown(
            Kind::Unified,
            500,
            Bytes(0),
        ));
    }
}
