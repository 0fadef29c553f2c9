//! A test cluster of real processes (`drigs lab --detach`), with functions to kill and restart them.

pub mod detached;
pub mod member;

use std::{
    env, fmt, fs,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use drigs_client::{
    api::{
        Api, ApiError, Consistency, ErrorKind, JobDetail, SubmitRequest, TaskFilter, TaskView,
        WorkerView,
    },
    rpc::{
        client::{Client, ClientConfig},
        tls::Tls,
    },
};
use drigs_core::{
    level::FEATURE_LEVEL,
    model::{IdempotencyKey, JobId, JobSpec, TaskState, UserName},
};
use tempfile::TempDir;

use self::detached::{Access, Detached};
use test_support::{
    process::{alive, text},
    wait::{TIMEOUT, try_wait_until, wait_until},
};

/// The longest election timeouts that a lease of 4 s allows. With the defaults, a busy machine causes elections that no test expects.
/// Fewer heartbeats leave more CPU time for the other tests.
const ELECTION: [(&str, &str); 3] =
    [("DRIGS_HEARTBEAT", "150ms"), ("DRIGS_ELECTION_MIN", "700ms"), ("DRIGS_ELECTION_MAX", "1s")];

/// A running cluster in a temporary directory. Dropping it stops its processes and jobs.
pub struct Lab {
    /// Declared before `dir`, so that the processes stop before their directory is deleted.
    processes: Detached,
    pub dir: TempDir,
    pub client: Client,
    pub controllers: String,
    pub token: String,
    runtime: tokio::runtime::Runtime,
}

impl Lab {
    /// Starts `drigs lab` with `flags`. It has one controller unless they include `--controllers`.
    pub fn start(flags: &[&str]) -> Lab {
        Lab::start_with(flags, &[])
    }

    /// Like [`Lab::start`], with environment variables for all processes.
    pub fn start_with(flags: &[&str], env: &[(&str, &str)]) -> Lab {
        let is_unset = |(name, _): &(&str, &str)| env.iter().all(|(other, _)| other != name);
        let env: Vec<_> = ELECTION.into_iter().filter(is_unset).chain(env.to_vec()).collect();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let size: &[&str] =
            if flags.contains(&"--controllers") { &[] } else { &["--controllers", "1"] };
        let flags = [size, flags].concat();
        let processes =
            Detached::start(program(), dir.path().join("lab"), &flags, &env).expect("a lab");
        let Access { controllers, token } = processes.access().expect("the lab has started");
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let client = {
            let _guard = runtime.enter();
            let ca = processes.env.iter().find(|(name, _)| name == "DRIGS_TLS_CA");
            let tls = ca.map(|(_, file)| Tls::for_client(file.into()).expect("a certificate"));
            let config = ClientConfig {
                controllers: controllers.split(',').map(str::to_owned).collect(),
                token: Some(token.clone()),
                deadline: Duration::from_secs(20),
            };
            Client::over(tls.into(), config).expect("valid controller addresses")
        };
        let lab = Lab { processes, dir, client, controllers, token, runtime };
        if flags.contains(&"--fake-nvml") {
            lab.wait_for_gpu_readings();
        }
        lab
    }

    /// Waits until the leader has a driver reading from every worker. A worker joins without one if its driver is slow.
    fn wait_for_gpu_readings(&self) {
        wait_until("every worker has reported its GPUs", || {
            let workers = self.wait(self.client.workers(Consistency::Linearizable));
            let gpus = self.wait(self.client.gpus(Consistency::Linearizable));
            let (Ok(workers), Ok(gpus)) = (workers, gpus) else { return false };
            let mut names = workers.iter().map(|worker| &worker.name);
            names.all(|name| gpus.iter().any(|it| it.worker == *name && it.vram_guard.is_some()))
        });
    }

    pub fn lab_dir(&self) -> PathBuf {
        self.dir.path().join("lab")
    }

    /// Returns the current pid of the process `name`, whether the lab or the test started it.
    pub fn pid(&self, name: &str) -> u32 {
        self.processes.members[name].pid()
    }

    pub fn kill(&mut self, name: &str) {
        self.processes.member(name).expect("a known name").kill();
        wait_until("the process has exited", || !alive(self.pid(name)));
    }

    /// Restarts a killed process with its recorded command line.
    pub fn restart(&mut self, name: &str) {
        self.processes.member(name).and_then(|it| it.restart()).expect("the program starts");
    }

    /// Spawns the command line of `name` with additional flags.
    pub fn spawn(&self, name: &str, more: &[&str]) -> Child {
        self.processes.members[name].spawn(more).expect("the program starts")
    }

    /// Starts another controller with an empty data directory, and returns its address once it listens.
    pub fn start_controller(&mut self, id: u64) -> String {
        let listen = self.processes.start_controller(id).expect("the program starts");
        let name = detached::controller(id);
        wait_until("the new controller listens", || self.log(&name).contains("controller started"));
        listen
    }

    /// See [`Detached::change_command`].
    pub fn change_command(&mut self, template: &str, name: &str, flags: &[(&str, &str)]) {
        self.processes.change_command(template, name, flags);
    }

    /// Returns the `--listen` address of the process `name`.
    pub fn address(&self, name: &str) -> String {
        self.flag(name, "--listen")
    }

    /// Returns the value of `flag` in the command line of the process `name`.
    pub fn flag(&self, name: &str, flag: &str) -> String {
        self.processes.members[name].flag(flag).expect("a known flag").to_owned()
    }

    /// Returns the log of the process `name`.
    pub fn log(&self, name: &str) -> String {
        fs::read_to_string(self.processes.log(name)).unwrap_or_default()
    }

    /// Runs `drigs`, which must succeed, and returns what it prints.
    #[track_caller]
    pub fn run_ok(&self, arguments: &[&str]) -> String {
        let output = self.drigs(arguments);
        assert!(output.status.success(), "drigs {}: {}", arguments.join(" "), text(&output));
        text(&output)
    }

    /// Spawns `drigs` as a client of this lab.
    pub fn spawn_cli(&self, arguments: &[&str]) -> Child {
        self.cli(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("drigs starts")
    }

    /// Returns the command line of the process `name`.
    pub fn command(&self, name: &str) -> Vec<String> {
        self.processes.members[name].argv.clone()
    }

    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub fn submit(&self, spec: JobSpec) -> JobId {
        self.try_submit(spec).expect("the job is accepted")
    }

    pub fn try_submit(&self, spec: JobSpec) -> Result<JobId, ApiError> {
        self.try_submit_as("test", spec)
    }

    pub fn submit_as(&self, user: &str, spec: JobSpec) -> JobId {
        self.try_submit_as(user, spec).expect("the job is accepted")
    }

    fn try_submit_as(&self, user: &str, spec: JobSpec) -> Result<JobId, ApiError> {
        let key = format!("{:x}", rand::random::<u128>());
        let request = SubmitRequest {
            spec,
            user: UserName::from(user),
            key: IdempotencyKey::new(key),
            strict: false,
            dry_run: false,
            user_is_meant: false,
        };
        let submitted = self.wait(self.client.submit(request))?;
        Ok(submitted.job_id.expect("no dry run"))
    }

    pub fn job(&self, id: JobId) -> JobDetail {
        self.wait(self.client.job(id, Consistency::Linearizable)).expect("the job is known")
    }

    pub fn task(&self, job: JobId, index: u32) -> TaskView {
        let filter =
            TaskFilter { job, index: Some(index), states: Vec::new(), limit: 1, after: None };
        let page = self.wait(self.client.tasks(filter, Consistency::Linearizable));
        page.expect("the tasks are listed").tasks.remove(0)
    }

    pub fn worker(&self, name: &str) -> WorkerView {
        let all = self.wait(self.client.workers(Consistency::Linearizable));
        let all = all.expect("the workers are listed");
        all.into_iter().find(|worker| worker.name == name).expect("the worker is listed")
    }

    #[track_caller]
    pub fn wait_for_state(&self, job: JobId, state: TaskState) {
        let what = format!("job {job} is {state}");
        let has_state = || match self.wait(self.client.job(job, Consistency::Linearizable)) {
            // On a busy machine, an election can outlast one call's deadline.
            Err(error) if error.kind == ErrorKind::Unavailable => false,
            found => found.expect("the job is known").job.status == state,
        };
        if let Err(error) = try_wait_until(&what, TIMEOUT, has_state) {
            let run = |words: &[&str]| String::from_utf8(self.drigs(words).stdout);
            let why = (run(&["explain", &job.to_string()]), run(&["workers"]));
            panic!("{error}\n{why:?}");
        }
    }

    /// Waits until the cluster has reached the current feature level.
    pub fn wait_for_feature_level(&self) {
        wait_until("the feature level has risen", || {
            self.wait(self.client.cluster()).is_ok_and(|it| it.feature_level == FEATURE_LEVEL)
        });
    }

    pub fn leader(&self) -> u64 {
        let mut leader = None;
        wait_until("there is a leader", || {
            leader = self.wait(self.client.cluster()).ok().and_then(|view| view.leader);
            leader.is_some()
        });
        leader.expect("waited for")
    }

    /// Runs `drigs` as a client of this lab.
    pub fn drigs(&self, arguments: &[&str]) -> Output {
        self.cli(arguments).output().expect("drigs starts")
    }

    fn cli(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(program());
        command
            .args(arguments)
            .envs(self.processes.env.iter().cloned())
            .env("DRIGS_CONTROLLERS", &self.controllers)
            .env("DRIGS_TOKEN", &self.token)
            .stdin(Stdio::null());
        command
    }
}

impl fmt::Debug for Lab {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Lab").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// A job that runs `script` in a shell.
pub fn shell(name: &str, script: &str) -> JobSpec {
    JobSpec {
        name: name.to_owned(),
        command: vec![String::from("/bin/sh"), String::from("-c"), script.to_owned()],
        ..JobSpec::default()
    }
}

/// Returns the lines of a file, or none if it does not exist yet.
pub fn lines(path: &Path) -> Vec<String> {
    fs::read_to_string(path).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Returns the `drigs` program that Cargo built with the running test. Older versions of Cargo name it only at compile time, and
/// only to the `drigs` package; they put it above the test's `deps` directory.
pub fn program() -> PathBuf {
    if let Some(path) = env::var_os("CARGO_BIN_EXE_drigs") {
        return path.into();
    }
    let test = env::current_exe().expect("/proc is mounted");
    test.parent().expect("a file has a directory").with_file_name("drigs")
}
