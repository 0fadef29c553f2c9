//! Detects Docker's capabilities, and builds the `docker run` command for a job.

use std::{
    env, fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use nix::unistd::{Uid, User};
use rustix::process::{getegid, geteuid};
use tracing::{info, warn};

use crate::agent::driver::{Work, native};
use crate::data::settings::checkpoints::RESTORE;
use crate::data::settings::port_guard::{Network, PortGuard};
use crate::system::docker::container::{COMMAND_TIMEOUT, Contained, daemon_version, run};
use crate::system::env::{CONTAINER_CACHE as CACHE, CONTAINER_HOME as HOME, affects_client};
use crate::{data::attempt_dir::Launch, system::tool::on_path};
use drigs_core::model::{Bytes, Collect as _, Container, Pull};

/// A usable Docker installation on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Docker {
    /// The path of the Docker client, followed by its global options.
    client: Vec<String>,
    gpus: GpuAccess,
    /// The name of the Unix user that the worker runs as.
    agent_user: String,
    /// The uid and gid of that user.
    agent_ids: (u32, u32),
    /// Whether the Docker daemon is rootless, and so cannot give a container higher ulimits than it has itself.
    is_rootless: bool,
    /// Whether Podman runs the containers: as the program `docker`, or behind Docker's client.
    is_podman: bool,
    /// Whether the client is too new to pass a MAC address to the daemon.
    rejects_mac: bool,
    /// The limit on a container's processes and threads.
    process_limit: Option<u64>,
    /// The container's MAC address, unless Docker may choose it.
    mac: Option<[u8; 6]>,
}

/// The mechanism that passes GPUs to containers.
#[derive(Clone, Debug, PartialEq, Eq)]
enum GpuAccess {
    /// The worker has no real GPUs to pass.
    None,
    /// GPUs are passed with `docker run --gpus`, which uses the NVIDIA Container Toolkit's runtime hook.
    Hook,
    /// GPUs are passed with `docker run --device`, using Container Device Interface (CDI) specs
    /// (<https://github.com/cncf-tags/container-device-interface>).
    Cdi,
}

const INFINIBAND_DEVICES: &str = "/dev/infiniband";
const CPU_SHARES_PER_CORE: u64 = 1024;
const LABEL: &str = "drigs.attempt";
/// Timeout for checking whether the Docker daemon works. Checks run in the background, so they can wait long on a busy machine.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Default size of `/dev/shm`. Docker's 64 MiB is too small for PyTorch data loaders, and only used pages take memory.
const SHARED_MEMORY: Bytes = Bytes::from_gib(8);
/// The NVIDIA runtime hook. Docker supports `--gpus` only if it finds this program at startup.
const HOOK: &str = "nvidia-container-runtime-hook";
const CDI_KIND: &str = "nvidia.com/gpu";

impl Docker {
    /// Connects to the Docker daemon, and removes stopped job containers that are more than an hour old. Returns `None` if Docker
    /// is not installed.
    pub(super) fn connect(has_gpus: bool, data_dir: &Path) -> Option<io::Result<Docker>> {
        let (docker, version) = match Docker::probe(has_gpus)? {
            Ok(found) => found,
            Err(error) => return Some(Err(error)),
        };
        if let Some(error) = docker.mount_obstacle(data_dir) {
            return Some(Err(error));
        }
        // The age filter protects newly created containers, which count as stopped until they start.
        let (ours, old) = (format!("label={LABEL}"), "until=1h");
        let prune = ["container", "prune", "--force", "--filter", &ours, "--filter", old];
        if let Err(error) = run(&docker.client, &prune, COMMAND_TIMEOUT) {
            warn!(%error, "cannot remove old containers");
        }
        info!(program = docker.client[0], version, gpus = ?docker.gpus, "Docker is available");
        Some(Ok(docker))
    }

    /// Queries the Docker daemon for its capabilities and version, without changing anything. Returns `None` if there is no
    /// `docker` in `PATH`.
    pub(crate) fn probe(has_gpus: bool) -> Option<io::Result<(Docker, String)>> {
        let mut client = vec![on_path("docker")?.to_str()?.to_owned()];
        // The client runs with the job's environment, so pass the agent's daemon address as a flag.
        client.extend(env::var("DOCKER_HOST").map(|host| format!("--host={host}")));
        let version = daemon_version(&client, PROBE_TIMEOUT);
        Some(version.map(|version| (Docker::inspect(client, has_gpus, &version), version)))
    }

    fn inspect(client: Vec<String>, has_gpus: bool, version: &str) -> Docker {
        let (is_podman, is_rootless) = identify(&client);
        let gpus = match (has_gpus, is_podman) {
            (false, _) => GpuAccess::None,
            // Podman ignores `--gpus`, or takes its value for a CDI name.
            (true, true) => GpuAccess::Cdi,
            (true, false) => GpuAccess::find(&client),
        };
        let agent_ids = (geteuid().as_raw(), getegid().as_raw());
        let user = User::from_uid(Uid::effective()).ok().flatten();
        let agent_user = user.map_or_else(|| String::from("drigs"), |user| user.name);
        Docker {
            rejects_mac: !is_podman && rejects_mac(&client, version),
            client,
            gpus,
            agent_user,
            agent_ids,
            is_rootless,
            is_podman,
            process_limit: None,
            mac: None,
        }
    }

    /// Whether the machine has GPUs that Docker cannot pass to containers.
    pub(crate) fn lacks_gpu_toolkit(&self) -> bool {
        self.gpus == GpuAccess::Hook && on_path(HOOK).is_none()
    }

    pub(crate) fn with_process_limit(&self, process_limit: Option<u64>) -> Docker {
        Docker { process_limit, ..self.clone() }
    }

    /// Gives the container the address by which `guard` recognizes it.
    pub(crate) fn with_guard(self, guard: Option<&PortGuard>) -> Docker {
        match guard.map(|it| it.network) {
            Some(Network::Bridge { mac }) => Docker { mac: Some(mac), ..self },
            Some(Network::Host { .. }) | None => self,
        }
    }

    /// Returns why the port of a container for `work` cannot be guarded.
    pub(crate) fn guard_obstacle(&self, work: &Work) -> Option<&'static str> {
        // Only root can enter a container's network, and so pass the guard.
        if self.is_rootless || self.agent_ids.0 != 0 {
            return Some("it uses Docker without root");
        }
        (self.rejects_mac && !work.needs_host_network())
            .then_some("its Docker client needs a daemon of version 25 or later for that")
    }

    /// Builds the `docker run` command and the other launch settings that run a job in its container.
    pub fn launch(&self, work: &Work, container: &Container) -> Launch {
        self.wrap(native::launch_in_container(work), work, container)
    }

    fn wrap(&self, launch: Launch, work: &Work, container: &Container) -> Launch {
        let name = format!("drigs-{}-{:.8}", launch.attempt, launch.nonce);
        let mut args = self.client.clone();
        args.extend(["run", "--init"].map(String::from));
        let mut flag = |name: &str, value: String| args.push(format!("--{name}={value}"));
        flag("name", name.clone());
        flag("label", format!("{LABEL}={}", launch.attempt));
        // A weight and no quota, as for native jobs: idle cores are free to use. The bounds are the kernel's.
        flag(
            "cpu-shares",
            (work.cpus.0 * CPU_SHARES_PER_CORE / 1000).clamp(2, 262_144).to_string(),
        );
        if work.memory > Bytes(0) {
            flag("memory", work.memory.0.to_string());
            // The sum of memory and swap: no swap, as for native jobs.
            flag("memory-swap", work.memory.0.to_string());
        }
        flag("oom-score-adj", crate::system::memory::first_score(work.memory).to_string());
        if let Some(limit) = self.process_limit.filter(|_| !self.is_rootless) {
            flag("pids-limit", limit.to_string());
        }
        // Older Docker versions lack `--pull`, so omit the flag for the default policy.
        if container.pull != Pull::Missing {
            flag("pull", container.pull.as_str().to_owned());
        }
        flag("shm-size", container.shm_size.unwrap_or(SHARED_MEMORY).0.to_string());
        for (name, limit) in &container.ulimits {
            flag("ulimit", format!("{name}={limit}"));
        }
        let ids = self.ids_inside(work);
        if let Some((user, group)) = ids {
            flag("user", format!("{user}:{group}"));
            // An image may contain a passwordless `su`, and a volume may expose host files.
            flag("security-opt", String::from("no-new-privileges"));
        }
        // A rootless daemon would map the host's groups to unrelated ones.
        for group in work.account.iter().filter(|_| !self.is_rootless).flat_map(|it| &it.groups) {
            flag("group-add", group.to_string());
        }
        if let Some(dir) = &work.working_dir {
            flag("workdir", dir.clone());
        }
        for (outside, inside) in &work.own_volumes {
            flag("volume", format!("{outside}:{inside}"));
        }
        if work.needs_host_network() {
            flag("network", String::from("host"));
        }
        if let Some(mac) = self.mac {
            flag("mac-address", mac.map(|it| format!("{it:02x}")).join(":"));
        }
        if work.attempt.is_preparation() {
            flag("entrypoint", String::new());
        }
        if let Some(steps) = &work.steps {
            // The image's entry point would take the wrapper command as its own arguments.
            flag("entrypoint", String::new());
            for (outside, inside) in &steps.volumes {
                flag("volume", format!("{outside}:{inside}"));
            }
        }
        match self.gpus {
            GpuAccess::Hook if !work.gpus.is_empty() => {
                flag("gpus", format!("\"device={}\"", work.gpus.join(",")));
            }
            GpuAccess::Cdi => {
                work.gpus.iter().for_each(|gpu| flag("device", format!("{CDI_KIND}={gpu}")));
            }
            GpuAccess::None | GpuAccess::Hook => {}
        }
        if self.gpus != GpuAccess::None && !work.gpus.is_empty() {
            self.gpu_flags(Path::new("/dev"), work)
                .into_iter()
                .for_each(|(name, it)| flag(name, it));
        }
        for (outside, inside) in container.volumes.iter().chain(&work.volumes) {
            flag("volume", format!("{outside}:{inside}"));
        }
        let passed = launch.env.iter().filter(|(name, _)| native::reaches_container(work, name));
        for (name, value) in passed {
            match affects_client(name) {
                true => flag("env", format!("{name}={value}")),
                // Pass only the name, because all users can read command lines.
                false => flag("env", name.clone()),
            }
        }
        let checkpoints = launch.checkpoints.map(|it| it.within(&container.volumes));
        if checkpoints.is_some() {
            RESTORE.iter().for_each(|name| flag("env", (*name).to_owned()));
        }
        args.extend(self.login_flags(work, container, ids));
        args.extend(self.infiniband_flags(Path::new(INFINIBAND_DEVICES), container));
        args.push(container.image.clone());
        args.extend(launch.argv);
        let others = launch.env.into_iter().filter(|(name, _)| !affects_client(name));
        let own = ["HOME", "PATH"].map(|name| Some((name.to_owned(), env::var(name).ok()?)));
        Launch {
            argv: args,
            env: others.chain(own.into_iter().flatten()).into_map(),
            working_dir: String::from("/"),
            // The Docker client needs the agent's privileges.
            account: None,
            container: Some(Contained { client: self.client.clone(), name }),
            checkpoints,
            ..launch
        }
    }

    /// Returns the uid and gid of a job inside its container, or `None` for root's jobs, which run as the image's own user.
    fn ids_inside(&self, work: &Work) -> Option<(u32, u32)> {
        match work.account.as_ref().map_or(self.agent_ids, |it| (it.uid, it.gid)) {
            (0, _) => None,
            // A rootless daemon maps 0 to its own user, and all other ids to subordinate ones that own no files
            // (https://docs.docker.com/engine/security/rootless/uid-gid-mapping).
            (uid, _) if self.is_rootless && uid == self.agent_ids.0 => Some((0, 0)),
            ids => Some(ids),
        }
    }

    /// Returns the `docker run` flags that give a job a user name and a writable home directory. The job's own environment
    /// variables take precedence.
    fn login_flags(
        &self,
        work: &Work,
        container: &Container,
        ids: Option<(u32, u32)>,
    ) -> Vec<String> {
        let name = work.account.as_ref().map_or(&self.agent_user, |account| &account.name);
        let mut variables = vec![("USER", name.as_str()), ("LOGNAME", name.as_str())];
        let mut flags = Vec::new();
        // Root's containers run as the image's own user, who has a home directory.
        if let Some((uid, gid)) = ids.filter(|_| !work.env.contains_key("HOME")) {
            variables.push(("HOME", HOME));
            let mut targets = container.volumes.values().filter_map(|it| it.split(':').next());
            if !targets.clone().any(|target| Path::new(target) == Path::new(HOME)) {
                let access = match self.is_podman {
                    // Podman rejects the options `uid` and `gid`.
                    true => String::from("mode=1777"),
                    false => format!("uid={uid},gid={gid}"),
                };
                // `exec`, because Triton and `pip install --user` put libraries there.
                flags.push(format!("--tmpfs={HOME}:exec,{access}"));
                variables.push(("XDG_CACHE_HOME", CACHE));
                let is_free = !targets.any(|it| Path::new(CACHE).starts_with(it));
                let cache = work.cache.iter().filter(|_| is_free);
                flags.extend(cache.map(|dir| format!("--volume={dir}:{CACHE}")));
            }
        }
        variables.retain(|(name, _)| !work.env.contains_key(*name));
        flags.extend(variables.iter().map(|(name, value)| format!("--env={name}={value}")));
        flags
    }

    /// Returns the flags that a container with GPUs needs beside the runtime's own. `dir` has the device nodes.
    ///
    /// systemd knows only of the devices in these flags, and takes the others away when it reloads (NVIDIA/nvidia-container-toolkit#48).
    fn gpu_flags(&self, dir: &Path, work: &Work) -> Vec<(&'static str, String)> {
        let cards = work.gpu_minors.iter().into_set().into_iter().map(ToString::to_string);
        let shared = ["ctl", "-uvm", "-uvm-tools", "-modeset"].map(String::from);
        let nodes =
            cards.chain(shared).map(|it| dir.join(format!("nvidia{it}"))).filter(|it| it.exists());
        let mut flags = Vec::from_iter(nodes.map(|it| ("device", it.display().to_string())));
        // The hook creates only the nodes of the job's own MIG slices, so this rule opens no other.
        let has_slices = work.gpus.iter().any(|it| it.starts_with("MIG-"));
        if self.gpus == GpuAccess::Hook && has_slices && !self.is_rootless {
            let mut caps = fs::read_dir(dir.join("nvidia-caps")).into_iter().flatten().flatten();
            let major = caps.find_map(|it| Some(rustix::fs::major(it.metadata().ok()?.rdev())));
            flags.extend(major.map(|it| ("device-cgroup-rule", format!("c {it}:* r"))));
        }
        // Docker's seccomp profile otherwise refuses the NUMA calls of NCCL. A user other than root gets only these calls, and not the
        // capability. Podman allows them anyway.
        flags.extend((!self.is_podman).then(|| ("cap-add", String::from("SYS_NICE"))));
        flags
    }

    /// Returns why the daemon cannot mount the directories in `data_dir`. It would give a container empty ones instead.
    pub(crate) fn mount_obstacle(&self, data_dir: &Path) -> Option<io::Error> {
        let is_visible =
            ["/home", "/root", "/var/snap/docker"].iter().any(|it| data_dir.starts_with(it));
        let is_snap = || {
            let root = run(&self.client, &["info", "--format={{.DockerRootDir}}"], PROBE_TIMEOUT);
            root.is_ok_and(|it| it.starts_with("/var/snap/"))
        };
        (!is_visible && is_snap()).then(|| {
            io::Error::other(format!(
                "Docker is a snap, which cannot see jobs' files in {}",
                data_dir.display()
            ))
        })
    }

    /// Returns the `docker run` flags that give a container the RDMA devices in `dir`. Without them, NCCL silently falls back to
    /// TCP.
    fn infiniband_flags(&self, dir: &Path, container: &Container) -> Vec<String> {
        let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let devices = paths.filter(|path| !path.is_dir());
        let mut flags: Vec<_> =
            devices.map(|path| format!("--device={}", path.display())).collect();
        flags.sort();
        // RDMA buffers are locked memory.
        if !flags.is_empty() && !self.is_rootless && !container.ulimits.contains_key("memlock") {
            flags.push(String::from("--ulimit=memlock=-1"));
        }
        flags
    }
}

/// From version 25 on, the client sends `--mac-address` in a form that older daemons lack, and then refuses to run.
fn rejects_mac(client: &[String], daemon_version: &str) -> bool {
    let is_recent =
        |version: &str| Some(version.trim().split('.').next()?.parse::<u32>().ok()? >= 25);
    let own = || run(client, &["version", "--format", "{{.Client.Version}}"], PROBE_TIMEOUT).ok();
    is_recent(daemon_version) == Some(false) && own().is_some_and(|it| is_recent(&it) == Some(true))
}

/// Returns whether Podman runs the containers of `client`, and whether they are rootless.
fn identify(client: &[String]) -> (bool, bool) {
    let ask = |command: &str, template: &str| {
        run(client, &[command, &format!("--format={template}")], PROBE_TIMEOUT)
    };
    // Each client rejects the other's template for `info`.
    if let Ok(options) = ask("info", "{{.SecurityOptions}}") {
        let components = ask("version", "{{range .Server.Components}}{{.Name}},{{end}}");
        return (components.is_ok_and(|it| it.contains("Podman")), options.contains("rootless"));
    }
    let is_rootless = ask("info", "{{.Host.Security.Rootless}}").ok();
    let is_rootless: Option<bool> = is_rootless.and_then(|text| text.trim().parse().ok());
    (is_rootless.is_some(), is_rootless == Some(true))
}

impl GpuAccess {
    /// Chooses how to pass GPUs to containers. Prefers the NVIDIA runtime hook to CDI, because CDI specs may be older than the
    /// driver. If neither is installed, Docker reports an error for each GPU job.
    fn find(client: &[String]) -> GpuAccess {
        let args = ["info", "--format={{range .CDISpecDirs}}{{.}}\n{{end}}"];
        let is_cdi_spec = |path: &PathBuf| {
            fs::read_to_string(path)
                .is_ok_and(|text| text.contains(CDI_KIND) && text.contains("GPU-"))
        };
        let has_cdi_spec = || {
            // This query fails on Docker versions without CDI.
            let dirs = run(client, &args, PROBE_TIMEOUT).unwrap_or_default();
            let files = dirs.lines().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
            files.map(|file| file.path()).any(|path| is_cdi_spec(&path))
        };
        match on_path(HOOK).is_none() && has_cdi_spec() {
            true => GpuAccess::Cdi,
            false => GpuAccess::Hook,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use expect_test::expect;

    use super::*;
    use crate::agent::driver::gang::{Start, tests::gang};
    use crate::agent::driver::native::testing::{account, work};
    use drigs_core::model::Files;

    fn docker() -> Docker {
        let (client, agent_user) = (vec!["docker".to_owned()], "drigs".to_owned());
        Docker {
            client,
            gpus: GpuAccess::None,
            agent_user,
            agent_ids: (0, 0),
            is_rootless: false,
            is_podman: false,
            rejects_mac: false,
            process_limit: None,
            mac: None,
        }
    }

    #[test]
    fn a_container_with_gpus_gets_their_nodes_and_the_numa_calls() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["nvidia0", "nvidia1", "nvidiactl", "nvidia-uvm"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let work = Work { gpu_minors: vec![1, 1], ..work() };
        let shown = |docker: Docker| {
            let flags = docker.gpu_flags(dir.path(), &work).into_iter();
            Vec::from_iter(flags.map(|it| it.1.rsplit('/').next().unwrap().to_owned())).join(" ")
        };
        assert_eq!(shown(docker()), "nvidia1 nvidiactl nvidia-uvm SYS_NICE");
        assert_eq!(shown(Docker { is_podman: true, ..docker() }), "nvidia1 nvidiactl nvidia-uvm");
    }

    /// canonical/docker-snap#188, #189
    #[test]
    fn only_a_snap_that_cannot_see_the_data_directory_is_refused() {
        let is_refused = |root: &str, data_dir: &str| {
            let client = ["/bin/sh", "-c", &format!("echo {root}")].map(String::from).to_vec();
            Docker { client, ..docker() }.mount_obstacle(Path::new(data_dir)).is_some()
        };
        let snap = "/var/snap/docker/common/var-lib-docker";
        assert!(is_refused(snap, "/var/lib/drigs/worker"));
        assert!(
            !is_refused(snap, "/home/ann/drigs")
                && !is_refused("/var/lib/docker", "/var/lib/drigs")
        );
    }

    #[test]
    fn podman_and_rootless_daemons_are_recognized() {
        let found = |cases: &str| {
            let script = format!("case $1 in {cases};; *) exit 125;; esac");
            identify(&["/bin/sh".to_owned(), "-c".to_owned(), script])
        };
        assert_eq!(found("*Options*) echo name=seccomp;; *Comp*) echo Engine"), (false, false));
        assert_eq!(found("*Options*) echo name=rootless;; *Comp*) echo Engine"), (false, true));
        assert_eq!(
            found("*Options*) echo name=rootless;; *Comp*) echo Podman Engine"),
            (true, true)
        );
        assert_eq!(found("*Host*) echo false"), (true, false));
        assert_eq!(found("*Host*) echo true"), (true, true));
        assert_eq!(found("nothing) true"), (false, false));
    }

    #[test]
    fn only_a_recent_client_of_an_old_daemon_rejects_a_mac_address() {
        let rejects = |client: &str, daemon| {
            rejects_mac(&["/bin/sh".to_owned(), "-c".to_owned(), format!("echo {client}")], daemon)
        };
        assert!(rejects("28.2.2", "20.10.24+dfsg1"));
        assert!(!rejects("24.0.9", "20.10.24") && !rejects("28.2.2", "25.0.0"));
    }

    #[test]
    fn a_rootless_container_runs_as_the_owner_of_its_files() {
        let flags = |docker: &Docker, account| {
            let work = Work { account, ..work() };
            let mut args = docker.wrap(native::launch(&work), &work, &Container::default()).argv;
            let names = ["--user", "--group-add", "--tmpfs"];
            args.retain(|arg| names.iter().any(|name| arg.starts_with(name)));
            args.join(" ")
        };
        let rootless = Docker { agent_ids: (999, 999), is_rootless: true, ..docker() };
        assert_eq!(flags(&rootless, None), "--user=0:0 --tmpfs=/home/drigs-job:exec,uid=0,gid=0");
        assert!(flags(&rootless, Some(account())).starts_with("--user=1001:1001 "));
        let podman = Docker { is_podman: true, ..rootless };
        assert_eq!(flags(&podman, None), "--user=0:0 --tmpfs=/home/drigs-job:exec,mode=1777");
    }

    #[test]
    fn a_container_runs_as_the_jobs_account() {
        let files = Some(Files::new(bytes::Bytes::new()));
        let work = Work { account: Some(account()), files, ..work() };
        let container = Container { image: "busybox".to_owned(), ..Container::default() };
        let docker = docker();
        let launch = docker.wrap(native::launch(&work), &work, &container);
        let is_user_flag = |arg: &&String| arg.contains("-user=") || arg.contains("-group-add=");
        let args: Vec<&String> = launch.argv.iter().filter(is_user_flag).collect();
        assert_eq!(args, ["--user=1001:1001", "--group-add=1001", "--group-add=44"]);
        assert!(launch.argv.contains(&"--security-opt=no-new-privileges".to_owned()));
        assert_eq!(launch.account, None, "the Docker client keeps the agent's privileges");
        assert_eq!(launch.files.unwrap().owner, work.account);
    }

    #[test]
    fn a_container_gets_what_the_job_asked_for_and_no_secret_on_its_command_line() {
        let work = Work {
            env: [("API_KEY", "secret"), ("LD_PRELOAD", "/tmp/eve.so"), ("PATH", "/opt/bin")]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            gpus: vec!["GPU-a".to_owned(), "GPU-b".to_owned()],
            working_dir: Some("/workspace".to_owned()),
            ..work()
        };
        let container = Container {
            image: "pytorch/pytorch:2.4".to_owned(),
            volumes: BTreeMap::from([("/data".to_owned(), "/mnt".to_owned())]),
            pull: Pull::Always,
            shm_size: Some(Bytes::from_gib(1)),
            ulimits: BTreeMap::from([("memlock".to_owned(), -1)]),
            ..Container::default()
        };
        let docker = Docker {
            client: vec!["/usr/bin/docker".to_owned()],
            gpus: GpuAccess::Hook,
            ..docker()
        };
        let launch = docker.wrap(
            Launch { nonce: "0123456789abcdef".to_owned(), ..native::launch_in_container(&work) },
            &work,
            &container,
        );
        let args: Vec<&str> = launch
            .argv
            .iter()
            .map(String::as_str)
            .filter(|arg| {
                let host_specific = [
                    "--user",
                    "--security-opt",
                    "--env=LC_",
                    "--tmpfs",
                    "--env=HOME",
                    "--env=XDG_",
                    "--device",
                ];
                !host_specific.iter().any(|it| arg.starts_with(it))
            })
            .collect();
        expect![[r#"
            /usr/bin/docker
            run
            --init
            --name=drigs-12.3.1-01234567
            --label=drigs.attempt=12.3.1
            --cpu-shares=2560
            --memory=1073741824
            --memory-swap=1073741824
            --oom-score-adj=900
            --pull=always
            --shm-size=1073741824
            --ulimit=memlock=-1
            --workdir=/workspace
            --gpus="device=GPU-a,GPU-b"
            --cap-add=SYS_NICE
            --volume=/data:/mnt
            --env=API_KEY
            --env=CUDA_DEVICE_ORDER
            --env=CUDA_VISIBLE_DEVICES
            --env=DRIGS_ALLOCATION_ID
            --env=DRIGS_ATTEMPT
            --env=DRIGS_ATTEMPT_ID
            --env=DRIGS_ATTEMPT_NONCE
            --env=DRIGS_JOB_ID
            --env=DRIGS_TASK_ID
            --env=DRIGS_WORKER_ID
            --env=LD_PRELOAD=/tmp/eve.so
            --env=NVIDIA_VISIBLE_DEVICES
            --env=OMP_NUM_THREADS
            --env=PATH=/opt/bin
            --env=PYTHONUNBUFFERED
            --env=USER=drigs
            --env=LOGNAME=drigs
            pytorch/pytorch:2.4
            python
            train.py"#]]
        .assert_eq(&args.join("\n"));
        assert_eq!(launch.env["API_KEY"], "secret");
        // The Docker client runs with the agent's privileges.
        assert_eq!(launch.env.get("PATH"), env::var("PATH").ok().as_ref());
        assert!(!launch.env.contains_key("LD_PRELOAD"));

        let docker = Docker { gpus: GpuAccess::Cdi, ..docker };
        let launch = docker.wrap(native::launch(&work), &work, &container);
        let devices: Vec<&String> =
            launch.argv.iter().filter(|arg| arg.starts_with("--device=nvidia")).collect();
        assert_eq!(devices, ["--device=nvidia.com/gpu=GPU-a", "--device=nvidia.com/gpu=GPU-b"]);
    }

    /// NVIDIA/nccl#331: peers were told an address that only containers of one machine can reach.
    #[test]
    fn report_50_ranks_in_containers_have_their_machines_network() {
        let gang = gang(Start::Once);
        let container = Container { image: "busybox".to_owned(), ..Container::default() };
        let docker = docker();
        let has_network = |work: &Work| {
            let launch = docker.wrap(native::launch(work), work, &container);
            launch.argv.contains(&"--network=host".to_owned())
        };
        assert!(!has_network(&work()) && has_network(&Work { gang: Some(gang), ..work() }));
    }

    #[test]
    fn a_container_gets_a_user_name_and_a_home_unless_the_job_has_its_own() {
        let flags = |env: &[&str], target: &str| {
            let env = env.iter().map(|name| ((*name).to_owned(), "own".to_owned())).collect();
            let work = Work { account: Some(account()), env, ..work() };
            let volumes = [("/data".to_owned(), target.to_owned())].into();
            let container = Container { volumes, ..Container::default() };
            docker().login_flags(&work, &container, Some((1001, 44))).join(" ")
        };
        expect!["--tmpfs=/home/drigs-job:exec,uid=1001,gid=44 --env=USER=ann --env=LOGNAME=ann --env=HOME=/home/drigs-job --env=XDG_CACHE_HOME=/tmp/.cache"]
            .assert_eq(&flags(&[], "/data"));
        assert_eq!(flags(&["HOME", "USER"], "/data"), "--env=LOGNAME=ann");
        assert_eq!(flags(&["LOGNAME", "USER"], HOME), "--env=HOME=/home/drigs-job");
    }

    #[test]
    fn infiniband_devices_come_with_unlimited_locked_memory() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, plain) = (dir.path(), Container::default());
        fs::create_dir(dir.join("by-path")).unwrap();
        assert!(docker().infiniband_flags(dir, &plain).is_empty());
        fs::write(dir.join("uverbs0"), "").unwrap();
        let device = format!("--device={}/uverbs0", dir.display());
        assert_eq!(docker().infiniband_flags(dir, &plain), [&*device, "--ulimit=memlock=-1"]);
        let rootless = Docker { is_rootless: true, ..docker() };
        assert_eq!(rootless.infiniband_flags(dir, &plain), [&*device]);
        let limited = Container { ulimits: [("memlock".to_owned(), 4096)].into(), ..plain };
        assert_eq!(docker().infiniband_flags(dir, &limited), [&*device]);
    }
}
