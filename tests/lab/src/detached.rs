//! The processes of `drigs lab --detach`, for tests and benchmarks.

use std::{
    collections::BTreeMap,
    fs,
    net::UdpSocket,
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use super::member::Member;
use test_support::{
    ports::reserve_address,
    process::text,
    wait::{TIMEOUT, try_wait_until},
};

/// A running lab. Dropping it stops its processes and jobs.
#[derive(Debug)]
pub struct Detached {
    program: PathBuf,
    pub dir: PathBuf,
    pub env: Vec<(String, String)>,
    /// By name, such as `controller-1` and `worker-2`.
    pub members: BTreeMap<String, Member>,
    /// `drigs lab` skips a port whose UDP port is bound. These keep other labs off the addresses of a killed controller.
    reservations: Vec<UdpSocket>,
}

/// What a client needs to reach the lab, from `lab.env`.
#[derive(Debug)]
pub struct Access {
    /// The controllers' gRPC addresses, separated by commas.
    pub controllers: String,
    pub token: String,
}

/// The contents of `pids.json`.
#[derive(Deserialize)]
struct Pids {
    controllers: BTreeMap<u64, u32>,
    workers: BTreeMap<String, u32>,
}

impl Detached {
    /// Starts a lab in the new directory `dir`. All its processes get `env`.
    pub fn start(
        program: PathBuf,
        dir: PathBuf,
        flags: &[&str],
        env: &[(&str, &str)],
    ) -> anyhow::Result<Detached> {
        let output = Command::new(&program)
            .args(["lab", "--detach", "--dir"])
            .arg(&dir)
            .args(flags)
            .env_remove("DRIGS_TOKEN")
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("cannot start {}", program.display()))?;
        ensure!(output.status.success(), "the lab did not start:\n{}", text(&output));
        let env = env.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        let mut lab =
            Detached { program, dir, env, members: BTreeMap::new(), reservations: Vec::new() };
        let pids: Pids = serde_json::from_slice(&fs::read(lab.dir.join("pids.json"))?)?;
        let controllers = pids.controllers.into_iter().map(|(id, pid)| (controller(id), pid));
        for (name, pid) in controllers.chain(pids.workers) {
            let member = Member::adopt(pid, &lab.env, lab.log(&name))?;
            lab.members.insert(name, member);
        }
        let addresses =
            lab.members.values().flat_map(|it| ["--listen", "--http"].map(|flag| it.flag(flag)));
        for address in addresses.flatten() {
            // Another lab holds the UDP port for a moment when it tries this port. It gives up, because the controller listens.
            try_wait_until(&format!("the UDP port {address} is free"), TIMEOUT, || {
                UdpSocket::bind(address).map(|socket| lab.reservations.push(socket)).is_ok()
            })?;
        }
        Ok(lab)
    }

    pub fn access(&self) -> anyhow::Result<Access> {
        let env =
            fs::read_to_string(self.dir.join("lab.env")).context("the lab left no lab.env")?;
        let variable = |name: &str| {
            let prefix = format!("export {name}=");
            let value = env.lines().find_map(|line| line.strip_prefix(&prefix));
            value.map(str::to_owned).with_context(|| format!("lab.env does not set {name}"))
        };
        Ok(Access { controllers: variable("DRIGS_CONTROLLERS")?, token: variable("DRIGS_TOKEN")? })
    }

    pub fn member(&mut self, name: &str) -> anyhow::Result<&mut Member> {
        self.members.get_mut(name).with_context(|| format!("the lab has no {name}"))
    }

    pub fn log(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.log"))
    }

    /// Records the command line of `template`, with `flags` replaced or added, as that of `name`.
    pub fn change_command(&mut self, template: &str, name: &str, flags: &[(&str, &str)]) {
        let mut argv = self.members[template].argv.clone();
        for &(flag, value) in flags {
            match argv.iter().position(|word| word == flag) {
                Some(index) => argv[index + 1] = value.into(),
                None => argv.extend([flag.into(), value.into()]),
            }
        }
        let new = Member::new(Vec::new(), &self.env, self.log(name));
        self.members.entry(name.into()).or_insert(new).argv = argv;
    }

    /// Starts another controller with an empty data directory, and returns its address.
    pub fn start_controller(&mut self, id: u64) -> anyhow::Result<String> {
        let (name, first, listen) = (controller(id), controller(1), reserve_address());
        let peers = format!("{},{id}={listen}", self.member(&first)?.flag("--peers")?);
        let dir = self.dir.join(&name).display().to_string();
        let (id, http) = (id.to_string(), reserve_address());
        let flags = [
            ("--data-dir", dir.as_str()),
            ("--id", &id),
            ("--peers", &peers),
            ("--listen", &listen),
            ("--http", &http),
        ];
        self.change_command(&first, &name, &flags);
        self.member(&name)?.restart()?;
        Ok(listen)
    }
}

impl Drop for Detached {
    fn drop(&mut self) {
        for (name, member) in self.members.iter().filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.log(name)).unwrap_or_default();
            eprintln!("the log of {name} (running: {}) ends with:", member.is_alive());
            log.lines()
                .skip(log.lines().count().saturating_sub(12))
                .for_each(|it| eprintln!("  {it}"));
        }
        // `drigs lab stop` does not know the restarted processes.
        self.members.retain(|_, member| !member.is_child());
        let mut command = Command::new(&self.program);
        match command.args(["lab", "stop", "--dir"]).arg(&self.dir).stdin(Stdio::null()).output() {
            Ok(output) if output.status.success() => {}
            Ok(output) => eprintln!("{} did not stop:\n{}", self.dir.display(), text(&output)),
            Err(error) => eprintln!("cannot run {}: {error}", self.program.display()),
        }
    }
}

/// Returns a controller's name among the [`Detached::members`].
pub fn controller(id: u64) -> String {
    format!("controller-{id}")
}
