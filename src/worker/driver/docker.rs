//! Runs a job in a container. `docker run` is its main process, below the shim like any other: it passes on output, signals and the
//! exit code, and lives on while the agent is restarted. What can outlive it is the container, so that is removed before the
//! attempt counts as over.

use std::{
    env, fs, io,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{getegid, geteuid};
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::{Work, checkpoints::RESTORE, native};
use crate::{
    model::{Bytes, Container, Pull},
    worker::attempt_dir::Launch,
};

/// How this machine's Docker is asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Docker {
    /// The program and what goes before each of its commands.
    client: Vec<String>,
    gpus: Access,
}

/// How containers get GPUs.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Access {
    /// Simulated ones are none that a container could have.
    None,
    /// By the NVIDIA Container Toolkit's hook.
    Hook,
    /// By the descriptions that were made of them (<https://github.com/cncf-tags/container-device-interface>).
    Described,
}

/// The container of an attempt, by which whoever ends the attempt finds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contained {
    client: Vec<String>,
    name: String,
}

/// What `docker run` exits with when it is not the job that failed.
pub const REFUSED: i32 = 125;
const LABEL: &str = "drigs.attempt";
const ANSWERS_WITHIN: Duration = Duration::from_secs(5);
/// Docker's own 64M are too little for the workers of PyTorch's data loaders. Only what is used is taken.
const SHARED_MEMORY: Bytes = Bytes::from_gib(8);
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(20);
/// With which the names of variables begin that Docker's client obeys, or whatever loads it. It has the agent's rights, so none of
/// them may be the job's.
const OBEYED: [&str; 28] = [
    "BUILDKIT_",
    "BUILDX_",
    "DOCKER_",
    "GCONV_PATH",
    "GETCONF_DIR",
    "GLIBC_",
    "GOCOVERDIR",
    "GODEBUG",
    "GOGC",
    "GOMAXPROCS",
    "GOMEMLIMIT",
    "GOTRACEBACK",
    "HOME",
    "HOSTALIASES",
    "LD_",
    "LOCALDOMAIN",
    "LOCPATH",
    "MALLOC_",
    "NIS_PATH",
    "NLSPATH",
    "OTEL_",
    "PATH",
    "RESOLV_",
    "RES_OPTIONS",
    "SSH_",
    "SSL_CERT_",
    "TMPDIR",
    "XDG_",
];
/// Docker finds it when it starts, and knows no `--gpus` without it.
const HOOK: &str = "nvidia-container-runtime-hook";
const KIND: &str = "nvidia.com/gpu";
/// What Docker says of `--gpus` then.
const NO_HOOK: &str = "could not select device driver";

impl Docker {
    /// `None` where there is none, or its daemon does not answer. What was left behind for an hour is cleared away.
    pub fn find(has_gpus: bool) -> Option<Docker> {
        let program = on_path("docker")?;
        let mut client = vec![program.to_str()?.to_owned()];
        // Jobs have an environment of their own, but the daemon is the agent's.
        client.extend(env::var("DOCKER_HOST").map(|host| format!("--host={host}")));
        // One that was only just created is about to start, and counts as stopped.
        let (ours, old) = (format!("label={LABEL}"), "until=1h");
        let prune = ["container", "prune", "--force", "--filter", &ours, "--filter", old];
        match ask(&client, &prune, ANSWERS_WITHIN) {
            Ok(()) => {
                let gpus = if has_gpus { Access::find(&client) } else { Access::None };
                info!(program = client[0], ?gpus, "docker jobs can run here");
                Some(Docker { client, gpus })
            }
            Err(error) => {
                warn!(program = client[0], %error, "no docker jobs: its daemon is asked again when this agent starts anew");
                None
            }
        }
    }

    /// What the shim is to do for `work`.
    pub fn launch(&self, work: &Work, container: &Container) -> Launch {
        self.contain(native::launch_in_container(work), work, container)
    }

    fn contain(&self, launch: Launch, work: &Work, container: &Container) -> Launch {
        let name = format!("drigs-{}-{:.8}", launch.attempt, launch.nonce);
        let mut words = self.client.clone();
        words.extend(["run", "--init"].map(String::from));
        let mut flag = |name: &str, value: String| words.push(format!("--{name}={value}"));
        flag("name", name.clone());
        flag("label", format!("{LABEL}={}", launch.attempt));
        flag("cpus", format!("{}.{:03}", work.cpus.0 / 1000, work.cpus.0 % 1000));
        if work.memory > Bytes(0) {
            flag("memory", work.memory.0.to_string());
        }
        // Older versions know no other way than this one.
        if container.pull != Pull::Missing {
            flag("pull", container.pull.as_str().to_owned());
        }
        flag("shm-size", container.shm_size.unwrap_or(SHARED_MEMORY).0.to_string());
        for (name, limit) in &container.ulimits {
            flag("ulimit", format!("{name}={limit}"));
        }
        let own = (geteuid().as_raw(), getegid().as_raw());
        let (user, group) = work.account.as_ref().map_or(own, |it| (it.uid, it.gid));
        if user != 0 {
            flag("user", format!("{user}:{group}"));
            // An image may hold a `su` that asks nobody, and a volume the machine's own files.
            flag("security-opt", String::from("no-new-privileges"));
        }
        for group in work.account.iter().flat_map(|account| &account.groups) {
            flag("group-add", group.to_string());
        }
        if let Some(dir) = &work.working_dir {
            flag("workdir", dir.clone());
            if work.files.is_some() {
                flag("volume", format!("{dir}:{dir}"));
            }
        }
        // Ranks meet under the machine's own address.
        if work.gang.is_some() {
            flag("network", String::from("host"));
        }
        match self.gpus {
            Access::Hook if !work.gpus.is_empty() => {
                flag("gpus", format!("\"device={}\"", work.gpus.join(",")));
            }
            Access::Described => {
                work.gpus.iter().for_each(|gpu| flag("device", format!("{KIND}={gpu}")));
            }
            Access::None | Access::Hook => {}
        }
        for (outside, inside) in &container.volumes {
            flag("volume", format!("{outside}:{inside}"));
        }
        let told = launch
            .env
            .iter()
            .filter(|(name, _)| work.env.contains_key(*name) || !native::is_inherited(name));
        for (name, value) in told {
            match is_obeyed(name) {
                true => flag("env", format!("{name}={value}")),
                // Only the name: what `ps` shows is for everyone to see.
                false => flag("env", name.clone()),
            }
        }
        let checkpoints = launch.checkpoints.map(|it| it.within(&container.volumes));
        if checkpoints.is_some() {
            RESTORE.iter().for_each(|name| flag("env", (*name).to_owned()));
        }
        words.push(container.image.clone());
        words.extend(launch.argv);
        let others = launch.env.into_iter().filter(|(name, _)| !is_obeyed(name));
        let own = ["HOME", "PATH"].map(|name| Some((name.to_owned(), env::var(name).ok()?)));
        Launch {
            argv: words,
            env: others.chain(own.into_iter().flatten()).collect(),
            working_dir: String::from("/"),
            preferred_dir: None,
            // Docker's client needs the agent's rights.
            account: None,
            container: Some(Contained { client: self.client.clone(), name }),
            checkpoints,
            ..launch
        }
    }
}

pub(super) fn is_obeyed(name: &str) -> bool {
    OBEYED.iter().any(|begins| name.starts_with(begins))
        || name.to_ascii_uppercase().ends_with("_PROXY")
}

impl Access {
    /// The hook goes first: descriptions may be older than the driver. Where there is neither, Docker says so for each job.
    fn find(client: &[String]) -> Access {
        let words = ["info", "--format={{range .CDISpecDirs}}{{.}}\n{{end}}"];
        let is_description = |path: &PathBuf| {
            fs::read_to_string(path).is_ok_and(|text| text.contains(KIND) && text.contains("GPU-"))
        };
        let described = || {
            // Older ones know nothing of them.
            let dirs = answer(client, &words, ANSWERS_WITHIN).unwrap_or_default();
            let files = dirs.lines().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
            files.map(|file| file.path()).any(|path| is_description(&path))
        };
        match on_path(HOOK).is_none() && described() {
            true => Access::Described,
            false => Access::Hook,
        }
    }
}

fn on_path(program: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|dir| dir.join(program)).find(|path| path.is_file())
}

impl Contained {
    /// Ends it, if it still runs. There is nothing to do where there is none.
    ///
    /// # Errors
    /// Docker did not do it, or not within `patience`.
    pub fn remove(&self, patience: Duration) -> io::Result<()> {
        ask(&self.client, &["rm", "--force", "--volumes", &self.name], patience)
    }

    /// Whether the kernel killed something in it for want of memory. What Docker does not say is taken for no.
    pub fn was_oom_killed(&self, patience: Duration) -> bool {
        let words = ["inspect", "--format={{.State.OOMKilled}}", &self.name];
        answer(&self.client, &words, patience).is_some_and(|answer| answer.trim() == "true")
    }
}

fn answer(client: &[String], words: &[&str], patience: Duration) -> Option<String> {
    let child = run(client, words, Stdio::piped(), patience).ok()?;
    io::read_to_string(child.stdout?).ok()
}

fn ask(client: &[String], words: &[&str], patience: Duration) -> io::Result<()> {
    run(client, words, Stdio::null(), patience).map(drop)
}

/// Returns once it has succeeded; what it printed may still be read.
fn run(client: &[String], words: &[&str], output: Stdio, patience: Duration) -> io::Result<Child> {
    let mut command = Command::new(&client[0]);
    command.args(&client[1..]).args(words);
    command.stdin(Stdio::null()).stdout(output).stderr(Stdio::null());
    let mut child = command.spawn()?;
    let began = Instant::now();
    loop {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(child),
            Some(status) => {
                return Err(io::Error::other(format!("`docker {}` failed: {status}", words[0])));
            }
            None if began.elapsed() > patience => {
                child.kill()?;
                child.wait()?;
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("`docker {}` took more than {} s", words[0], patience.as_secs()),
                ));
            }
            None => std::thread::sleep(LOOK_AGAIN_AFTER),
        }
    }
}

/// Why `docker run` started nothing, or lost what it had started, from what it printed last.
pub fn complaint(output: &str) -> Option<Complaint> {
    let lines = output.lines().rev();
    lines.filter_map(Complaint::read).next()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Complaint {
    pub message: String,
    /// The daemon has gone: another worker's may do it.
    pub is_daemons: bool,
}

impl Complaint {
    fn read(line: &str) -> Option<Complaint> {
        const GONE: [&str; 3] =
            ["Cannot connect to the Docker daemon", "unexpected EOF", "connection refused"];
        let is_daemons = GONE.iter().any(|text| line.contains(text));
        let message = line.strip_prefix("docker: ").or(is_daemons.then_some(line))?;
        let message = message.strip_prefix("Error response from daemon: ").unwrap_or(message);
        let message = message.trim_end_matches('.');
        let hint = match message.starts_with(NO_HOOK) {
            true => {
                "containers get no GPUs here before the NVIDIA Container Toolkit is installed: "
            }
            false => "",
        };
        Some(Complaint { message: format!("docker: {hint}{message}"), is_daemons })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use expect_test::expect;

    use super::*;
    use crate::{
        model::{Files, Master},
        worker::driver::{
            gang::{Gang, Start},
            native::testing::{account, work},
        },
    };

    #[test]
    fn a_container_has_the_user_whom_other_jobs_run_as() {
        let files = Some(Files::new(bytes::Bytes::new()));
        let work = Work { account: Some(account()), files, ..work() };
        let container = Container { image: "busybox".to_owned(), ..Container::default() };
        let docker = Docker { client: vec!["docker".to_owned()], gpus: Access::None };
        let launch = docker.contain(native::launch(&work), &work, &container);
        let is_of_users = |word: &&String| word.contains("-user=") || word.contains("-group-add=");
        let words: Vec<&String> = launch.argv.iter().filter(is_of_users).collect();
        assert_eq!(words, ["--user=1001:1001", "--group-add=1001", "--group-add=44"]);
        assert!(launch.argv.contains(&"--security-opt=no-new-privileges".to_owned()));
        assert_eq!(launch.account, None, "Docker's client keeps the agent's rights");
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
        };
        let docker = Docker { client: vec!["/usr/bin/docker".to_owned()], gpus: Access::Hook };
        let launch = docker.contain(
            Launch { nonce: "0123456789abcdef".to_owned(), ..native::launch(&work) },
            &work,
            &container,
        );
        let words: Vec<&str> = launch
            .argv
            .iter()
            .map(String::as_str)
            .filter(|word| {
                !["--user", "--security-opt", "--env=LC_"].iter().any(|it| word.starts_with(it))
            })
            .collect();
        expect![[r#"
            /usr/bin/docker
            run
            --init
            --name=drigs-12.3.1-01234567
            --label=drigs.attempt=12.3.1
            --cpus=2.500
            --memory=1073741824
            --pull=always
            --shm-size=1073741824
            --ulimit=memlock=-1
            --workdir=/workspace
            --gpus="device=GPU-a,GPU-b"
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
            pytorch/pytorch:2.4
            python
            train.py"#]]
        .assert_eq(&words.join("\n"));
        assert_eq!(launch.env["API_KEY"], "secret");
        // Docker's client runs with the agent's rights.
        assert_eq!(launch.env.get("PATH"), env::var("PATH").ok().as_ref());
        assert!(!launch.env.contains_key("LD_PRELOAD"));

        let docker = Docker { gpus: Access::Described, ..docker };
        let launch = docker.contain(native::launch(&work), &work, &container);
        let devices: Vec<&String> =
            launch.argv.iter().filter(|word| word.starts_with("--device")).collect();
        assert_eq!(devices, ["--device=nvidia.com/gpu=GPU-a", "--device=nvidia.com/gpu=GPU-b"]);
    }

    /// NVIDIA/nccl#331: peers were told an address that only containers of one machine can reach.
    #[test]
    fn report_50_ranks_in_containers_have_their_machines_network() {
        let gang = Gang {
            attempt: work().attempt,
            start: Start::Once,
            node: 0,
            nodes: 2,
            first_rank: 0,
            ranks: 1,
            world_size: 2,
            master: Master { address: "10.0.0.7".to_owned(), port: 20_001 },
            retries: 0,
            own_address: None,
            interface: None,
        };
        let container = Container { image: "busybox".to_owned(), ..Container::default() };
        let docker = Docker { client: vec!["docker".to_owned()], gpus: Access::None };
        let has_network = |work: &Work| {
            let launch = docker.contain(native::launch(work), work, &container);
            launch.argv.contains(&"--network=host".to_owned())
        };
        assert!(!has_network(&work()) && has_network(&Work { gang: Some(gang), ..work() }));
    }

    #[test]
    fn report_42_44_a_docker_that_hangs_is_not_waited_for() {
        let client = ["/bin/sh", "-c", "exec sleep 600"].map(str::to_owned).to_vec();
        let container = Contained { client, name: String::from("drigs-1.0.1") };
        let error = container.remove(Duration::from_millis(50)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(!container.was_oom_killed(Duration::from_millis(50)));
    }

    #[test]
    fn what_docker_says_is_told() {
        let told = |output: &str| complaint(output).map(|it| (it.message, it.is_daemons));
        let gpus = "docker: Error response from daemon: could not select device driver \"\" with capabilities: [[gpu]].\ntime=\"2026\" level=error msg=\"error waiting for container: context canceled\"\n";
        expect![[r#"
            [
                Some(
                    (
                        "docker: containers get no GPUs here before the NVIDIA Container Toolkit is installed: could not select device driver \"\" with capabilities: [[gpu]]",
                        false,
                    ),
                ),
                Some(
                    (
                        "docker: time=\"2026\" level=error msg=\"error waiting for container: unexpected EOF\"",
                        true,
                    ),
                ),
                None,
            ]
        "#]].assert_debug_eq(&[
            told(gpus),
            told("epoch 1\nepoch 2\ntime=\"2026\" level=error msg=\"error waiting for container: unexpected EOF\""),
            told("the job itself exits with 125"),
        ]);
    }
}
