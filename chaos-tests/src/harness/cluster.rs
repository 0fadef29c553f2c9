//! The cluster under test: its processes, data directories and addresses.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitStatus,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, ensure};
use drigs_client::rpc::{
    client::{Client, ClientConfig},
    connector::Connector,
};
use rustix::process::Signal;

use super::{
    hosts::{Host, Hosts},
    inject::Injector,
    machine::Machine,
    process::{Process, Program, describe, log_since},
};

/// Size and settings of the cluster.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    pub controllers: u8,
    pub workers: u8,
    pub lease: String,
    pub gpus: String,
    pub cpus: u32,
    /// Whether each worker but the last is a [`Machine`]. The last is then the *spare*: no fault hits it, and jobs move to it.
    pub has_machines: bool,
}

/// The directory and executables of a run.
#[derive(Clone, Debug)]
pub struct Paths {
    pub dir: PathBuf,
    /// The `drigs` executable.
    pub drigs: PathBuf,
    /// A second `drigs` executable, for upgrades.
    pub other: PathBuf,
    /// The `chaos` executable, which the jobs run.
    pub chaos: PathBuf,
}

pub struct Cluster {
    pub paths: Paths,
    pub config: ClusterConfig,
    pub hosts: Arc<Hosts>,
    token: String,
    members: Mutex<BTreeMap<Host, Member>>,
    /// Disk and clock fault controls for each host. Empty without the preload library.
    injectors: BTreeMap<Host, Injector>,
    machines: BTreeMap<Host, Machine>,
    /// Descriptions of process exits that no fault explains.
    unexpected: Mutex<Vec<String>>,
    /// Set once all processes and jobs have been stopped.
    pub stopped: AtomicBool,
}

struct Member {
    /// The controller id; 0 for a worker.
    id: u64,
    data_dir: PathBuf,
    process: Option<Process>,
    /// Environment variables added to the inherited ones.
    env: Vec<(String, String)>,
    /// Set while a fault targets the process, so its exit is expected.
    exit_expected: bool,
    /// Whether the next start uses the second executable.
    is_other: bool,
}

pub const PORT: u16 = 7070;
/// Enough for the jobs of all other workers.
const SPARE_CPUS: u32 = 512;
const HTTP_PORT: u16 = 8000;
/// Makes garbage collection run many times in a short run. Unlike flags, variables do not stop an older `--other-binary`.
const STORAGE_SETTINGS: [(&str, &str); 2] =
    [("DRIGS_STORAGE_GC_INTERVAL", "2s"), ("DRIGS_STORAGE_UPLOAD_GRACE", "4s")];
/// Time allowed for a process to exit.
pub const EXIT_TIMEOUT: Duration = Duration::from_secs(45);

impl Cluster {
    /// # Errors
    /// Fails if the directories cannot be created, or a process does not start.
    pub fn start(
        paths: Paths,
        config: ClusterConfig,
        hosts: Arc<Hosts>,
        preload: Option<&Path>,
    ) -> anyhow::Result<Cluster> {
        for name in ["logs", "gpus", "controllers", "workers", "inject"] {
            fs::create_dir_all(paths.dir.join(name))
                .context("cannot create the run's directories")?;
        }
        let mut injectors = BTreeMap::new();
        for host in config.members().filter(|_| preload.is_some()) {
            let path = paths.dir.join("inject").join(format!("{host:?}"));
            injectors.insert(host, Injector::create(path)?);
        }
        let member = |host: Host| {
            let (id, data_dir) = match host {
                Host::Controller(number) => {
                    (u64::from(number), paths.dir.join("controllers").join(number.to_string()))
                }
                Host::Worker(number) => (0, paths.dir.join("workers").join(format!("w{number}"))),
                Host::Clients => unreachable!("the client host runs no cluster process"),
            };
            let mut env = match (injectors.get(&host), preload) {
                (Some(injector), Some(library)) => injector.env(library, &data_dir),
                (Some(_) | None, _) => Vec::new(),
            };
            env.extend(STORAGE_SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())));
            let no_docker = format!("unix://{}/no-docker.sock", paths.dir.display());
            env.push((String::from("DOCKER_HOST"), no_docker));
            // The labs cover TLS. Here, members of the previous release can take part.
            env.push((String::from("DRIGS_TLS"), String::from("off")));
            (
                host,
                Member { id, data_dir, process: None, env, exit_expected: false, is_other: false },
            )
        };
        let token = uuid::Uuid::new_v4().simple().to_string();
        fs::write(paths.dir.join("token"), &token).context("cannot write the token")?;
        let members: BTreeMap<Host, Member> = config.members().map(member).collect();
        let mut machines = BTreeMap::new();
        for number in (1..config.workers).filter(|_| config.has_machines) {
            let host = Host::Worker(number);
            let machine =
                Machine::create(&paths.dir, &members[&host].data_dir, hosts.prefix(), number)?;
            machines.insert(host, machine);
        }
        let cluster = Cluster {
            paths,
            config,
            hosts,
            token,
            members: Mutex::new(members),
            injectors,
            machines,
            unexpected: Mutex::default(),
            stopped: AtomicBool::new(false),
        };
        // The lane of a machine starts its worker.
        for host in cluster.config.members().filter(|host| cluster.machine(*host).is_none()) {
            cluster.ensure_running(host)?;
        }
        Ok(cluster)
    }

    pub fn controllers(&self) -> impl Iterator<Item = Host> + use<> {
        (1..=self.config.controllers).map(Host::Controller)
    }

    pub fn workers(&self) -> impl Iterator<Item = Host> + use<> {
        (1..=self.config.workers).map(Host::Worker)
    }

    pub fn machine(&self, host: Host) -> Option<&Machine> {
        self.machines.get(&host)
    }

    /// Returns the last worker. See [`ClusterConfig::has_machines`].
    pub fn spare(&self) -> Host {
        Host::Worker(self.config.workers)
    }

    /// Starts the process of `host` if it does not run.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub fn ensure_running(&self, host: Host) -> anyhow::Result<()> {
        let program = match self.machine(host) {
            Some(machine) => machine.wrap(self.program(host)),
            None => self.program(host),
        };
        let mut members = self.members();
        let member = members.get_mut(&host).expect("the host belongs to this cluster");
        if member.process.as_mut().is_some_and(|process| process.exit_status().is_none()) {
            return Ok(());
        }
        member.process = Some(self.hosts.on(host, || program.start())?);
        Ok(())
    }

    pub fn program(&self, host: Host) -> Program {
        let (id, data_dir, env, is_other) = {
            let members = self.members();
            let member = &members[&host];
            (member.id, member.data_dir.clone(), member.env.clone(), member.is_other)
        };
        let (name, mut arguments) = match host {
            Host::Controller(_) => (format!("controller-{id}"), self.controller_args(host, id)),
            Host::Worker(number) => (format!("w{number}"), self.worker_args(number)),
            Host::Clients => unreachable!("the client host runs no cluster process"),
        };
        let token = self.paths.dir.join("token");
        arguments.extend(["--data-dir".into(), data_dir.display().to_string()]);
        arguments.extend(["--token-file".into(), token.display().to_string()]);
        let log = self.paths.dir.join("logs").join(format!("{name}.log"));
        let path = if is_other { &self.paths.other } else { &self.paths.drigs }.clone();
        Program { name, path, arguments, env, log }
    }

    fn controller_args(&self, host: Host, id: u64) -> Vec<String> {
        let address = self.hosts.address(host);
        let flags = [
            ("--id", id.to_string()),
            ("--peers", self.peers()),
            ("--listen", SocketAddr::from((address, PORT)).to_string()),
            ("--http", SocketAddr::from((address, HTTP_PORT)).to_string()),
            ("--lease", self.config.lease.clone()),
            ("--snapshot-every", String::from("20s")),
        ];
        let flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
        let mut args = vec![String::from("controller"), String::from("--keep-log")];
        args.extend(flags);
        args
    }

    fn worker_args(&self, number: u8) -> Vec<String> {
        let is_spare = self.config.has_machines && Host::Worker(number) == self.spare();
        let flags = [
            ("--join", self.addresses()),
            ("--name", format!("w{number}")),
            ("--cpus", if is_spare { SPARE_CPUS } else { self.config.cpus }.to_string()),
            ("--memory", String::from("64G")),
            ("--gpus", self.config.gpus.clone()),
            ("--run-as", String::from("agent")),
            ("--limits", String::from("false")),
        ];
        let flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
        let mut args = vec![String::from("worker")];
        args.extend(flags);
        for host in self.machines.keys().filter(|it| is_spare || **it == Host::Worker(number)) {
            let (key, value) = pool_label(*host);
            args.extend([String::from("--label"), format!("{key}={value}")]);
        }
        args
    }

    fn peers(&self) -> String {
        let peer = |host| format!("{}={}", self.id(host), self.address(host));
        self.controllers().map(peer).collect::<Vec<_>>().join(",")
    }

    /// Returns all controller addresses in the format of `--join`.
    pub fn addresses(&self) -> String {
        self.controllers().map(|host| self.address(host)).collect::<Vec<_>>().join(",")
    }

    pub fn address(&self, host: Host) -> String {
        SocketAddr::from((self.hosts.address(host), PORT)).to_string()
    }

    /// Returns the id of the controller currently on `host`.
    pub fn id(&self, host: Host) -> u64 {
        self.members()[&host].id
    }

    /// Wipes the data directory on `host`, and assigns a new controller id for its next start.
    ///
    /// # Errors
    /// Fails if the data cannot be deleted.
    pub fn replace(&self, host: Host, id: u64) -> anyhow::Result<()> {
        let dir = self.data_dir(host);
        for entry in fs::read_dir(&dir).context("cannot list the data directory")? {
            let path = entry?.path();
            let is_dir = path.symlink_metadata()?.is_dir();
            if is_dir { fs::remove_dir_all(&path)? } else { fs::remove_file(&path)? }
        }
        self.members().get_mut(&host).expect("the host belongs to this cluster").id = id;
        Ok(())
    }

    /// Switches `host` to the other executable for its next start. Returns whether that is the second one.
    pub fn swap_build(&self, host: Host) -> bool {
        let mut members = self.members();
        let member = members.get_mut(&host).expect("the host belongs to this cluster");
        member.is_other = !member.is_other;
        member.is_other
    }

    /// # Errors
    /// Fails if the host runs without the preload library.
    pub fn injector(&self, host: Host) -> anyhow::Result<&Injector> {
        self.injectors
            .get(&host)
            .with_context(|| format!("{host:?} runs without the preload library"))
    }

    pub fn data_dir(&self, host: Host) -> PathBuf {
        self.members()[&host].data_dir.clone()
    }

    pub fn log(&self, host: Host) -> PathBuf {
        self.program(host).log
    }

    pub fn pid(&self, host: Host) -> Option<u32> {
        Some(self.members()[&host].process.as_ref()?.pid())
    }

    /// # Errors
    /// Fails if there is no process.
    pub fn signal(&self, host: Host, signal: Signal) -> anyhow::Result<()> {
        let members = self.members();
        let process = members[&host].process.as_ref();
        process.with_context(|| format!("{host:?} has no process"))?.signal(signal)
    }

    /// Treats an exit of the host's process as expected, until [`Cluster::recover`].
    pub fn expect_exit(&self, host: Host) {
        self.members().get_mut(&host).expect("the host belongs to this cluster").exit_expected =
            true;
    }

    /// Restarts the host's process if needed, and treats an exit as unexpected again.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub fn recover(&self, host: Host) -> anyhow::Result<()> {
        self.ensure_running(host)?;
        self.members().get_mut(&host).expect("the host belongs to this cluster").exit_expected =
            false;
        Ok(())
    }

    /// Waits until the process of `host` has ended.
    ///
    /// # Errors
    /// Fails if the process is still running after `timeout`.
    pub async fn wait_for_exit(
        &self,
        host: Host,
        timeout: Duration,
    ) -> anyhow::Result<Option<ExitStatus>> {
        let taken = self.members().get_mut(&host).and_then(|member| member.process.take());
        let Some(mut process) = taken else { return Ok(None) };
        match process.wait(timeout).await {
            Ok(status) => Ok(Some(status)),
            Err(error) => {
                self.members().get_mut(&host).expect("the host belongs to this cluster").process =
                    Some(process);
                Err(error)
            }
        }
    }

    /// Kills the host's process with SIGKILL, and returns evidence for the history.
    ///
    /// # Errors
    /// Fails if there is no process or it does not exit.
    pub async fn kill(&self, host: Host) -> anyhow::Result<String> {
        let pid = self.pid(host).with_context(|| format!("{host:?} has no process"))?;
        self.signal(host, Signal::KILL)?;
        self.wait_for_exit(host, EXIT_TIMEOUT).await?;
        Ok(format!("pid {pid} is gone"))
    }

    /// Records unexpected process exits and restarts those processes.
    ///
    /// # Errors
    /// Fails if a process cannot be started.
    pub fn restart_crashed(&self) -> anyhow::Result<()> {
        let mut ended = Vec::new();
        for (host, member) in self.members().iter_mut() {
            let status = member.process.as_mut().and_then(Process::exit_status);
            if let (Some(status), false) = (status, member.exit_expected) {
                ended.push((*host, status));
            }
        }
        for (host, status) in ended {
            let program = self.program(host);
            let log = log_since(&program.log, 0);
            let last: Vec<&str> = log.lines().rev().take(3).collect();
            let description =
                format!("{} {} unexpectedly: {}", program.name, describe(status), last.join(" | "));
            eprintln!("chaos: {description}");
            self.unexpected().push(description);
            self.ensure_running(host)?;
        }
        Ok(())
    }

    pub fn unexpected(&self) -> MutexGuard<'_, Vec<String>> {
        self.unexpected.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a client that calls only the controllers on `hosts`.
    ///
    /// # Errors
    /// Fails if an address is invalid.
    pub fn client(&self, hosts: &[Host], deadline: Duration) -> anyhow::Result<Client> {
        let addresses = hosts.iter().map(|host| self.address(*host)).collect();
        Ok(Client::new(self.client_config(addresses, deadline))?)
    }

    /// Returns a client whose calls the controller on `host` answers itself, without forwarding.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn direct(&self, host: Host, deadline: Duration) -> anyhow::Result<Client> {
        Ok(Client::forwarding(
            Connector::Tcp,
            self.client_config(vec![self.address(host)], deadline),
        )?)
    }

    pub fn client_config(&self, controllers: Vec<String>, deadline: Duration) -> ClientConfig {
        ClientConfig { controllers, token: Some(self.token.clone()), deadline }
    }

    /// Runs `drigs` on the client host and returns its stdout.
    ///
    /// # Errors
    /// Returns the command's stderr if it fails.
    pub fn run_drigs(&self, args: &[&str]) -> anyhow::Result<String> {
        let output = self.hosts.on(Host::Clients, || {
            let mut command = std::process::Command::new(&self.paths.drigs);
            command.current_dir(self.paths.dir.join("logs"));
            command.args(args).env("DRIGS_CONTROLLERS", self.addresses()).env("DRIGS_TLS", "off");
            command.env("DRIGS_TOKEN", &self.token).output().context("cannot run drigs")
        })?;
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "drigs {}: {}", args.join(" "), stderr.trim());
        Ok(printed)
    }

    /// Stops the job processes, which by design outlive their worker agents.
    ///
    /// # Errors
    /// Fails if `drigs worker stop-all` fails.
    pub fn stop_jobs(&self) -> anyhow::Result<()> {
        // A machine kills its processes when it is dropped.
        for host in self.workers().filter(|host| self.machine(*host).is_none()) {
            let dir = self.data_dir(host).display().to_string();
            self.run_drigs(&["worker", "stop-all", "--data-dir", &dir])?;
        }
        Ok(())
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<Host, Member>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Stops all processes and jobs if the run is aborted.
impl Drop for Cluster {
    fn drop(&mut self) {
        // An agent that waits for a hung disk cannot be killed.
        self.machines.values().for_each(|machine| machine.disk.heal());
        self.members().values_mut().for_each(|member| drop(member.process.take()));
        if !self.stopped.load(Ordering::Relaxed)
            && let Err(error) = self.stop_jobs()
        {
            eprintln!("chaos: cannot stop all jobs: {error:#}");
        }
    }
}

impl ClusterConfig {
    pub fn members(&self) -> impl Iterator<Item = Host> + use<> {
        let controllers = (1..=self.controllers).map(Host::Controller);
        controllers.chain((1..=self.workers).map(Host::Worker))
    }
}

/// Returns the label that only `worker` and the spare have.
pub fn pool_label(worker: Host) -> (String, String) {
    (format!("pool-{}", worker.number()), String::from("yes"))
}

/// Returns the command-line arguments that identify a worker's launcher and shims.
pub fn launcher_args(data_dir: &Path) -> [String; 2] {
    [String::from("__launcher"), data_dir.display().to_string()]
}
