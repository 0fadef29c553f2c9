//! Simulated hosts: one network namespace each, or loopback addresses where namespaces are not permitted.

use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    net::Ipv4Addr,
    os::fd::AsFd as _,
    path::PathBuf,
    process::Command,
    sync::Arc,
    thread,
};

use anyhow::{Context as _, bail, ensure};
use rustix::{
    process::{Pid, Signal, kill_process},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use tun_rs::{DeviceBuilder, Layer};

use super::network::{self, Rules};

/// One machine, as the cluster sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// A controller host, numbered from 1. Its controller id changes when the member is replaced.
    Controller(u8),
    Worker(u8),
    Clients,
}

/// The way in which hosts are separated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkMode {
    /// Network namespaces, connected by the switch.
    Namespaces,
    /// Loopback addresses. Network faults are not possible.
    Loopback,
}

pub struct Hosts {
    pub mode: NetworkMode,
    /// The active packet faults. They have no effect on loopback.
    pub rules: Rules,
    addresses: BTreeMap<Host, Ipv4Addr>,
    prefix: String,
    /// Keeps other runs from using the same namespace prefix.
    _lock: Option<File>,
}

const INTERFACE: &str = "tun0";

impl Hosts {
    /// # Errors
    /// Fails if another run uses the prefix, or the namespaces cannot be created.
    pub fn create(
        mode: NetworkMode,
        prefix: &str,
        all: &[Host],
        seed: u64,
    ) -> anyhow::Result<Hosts> {
        let lock = match mode {
            NetworkMode::Namespaces => Some(lock(prefix)?),
            NetworkMode::Loopback => None,
        };
        // A random subnet of 127/8 makes a collision with another run unlikely.
        let subnet =
            u32::from(u16::from_ne_bytes(uuid::Uuid::new_v4().as_bytes()[..2].try_into()?));
        let address = |host: Host| match mode {
            NetworkMode::Namespaces => Ipv4Addr::new(10, 77, 0, host.number()),
            NetworkMode::Loopback => {
                Ipv4Addr::from_bits(127 << 24 | (subnet | 1) << 8 | u32::from(host.number()))
            }
        };
        let addresses = all.iter().map(|host| (*host, address(*host))).collect();
        let hosts = Hosts {
            mode,
            rules: Rules::default(),
            addresses,
            prefix: prefix.to_owned(),
            _lock: lock,
        };
        if mode == NetworkMode::Namespaces {
            hosts.remove_all()?;
            hosts.connect(seed)?;
        }
        Ok(hosts)
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    pub fn address(&self, host: Host) -> Ipv4Addr {
        self.addresses[&host]
    }

    pub fn all(&self) -> impl Iterator<Item = Host> {
        self.addresses.keys().copied()
    }

    /// Moves the calling thread, and what it starts from now on, to `host`.
    ///
    /// # Errors
    /// Fails if the host is gone.
    pub fn enter(&self, host: Host) -> anyhow::Result<()> {
        match self.mode {
            NetworkMode::Loopback => Ok(()),
            NetworkMode::Namespaces => enter(&self.namespace(host)),
        }
    }

    /// Runs `work` on a thread in the network namespace of `host`.
    ///
    /// # Errors
    /// Fails if the host is gone, or the work fails.
    pub fn on<T: Send>(
        &self,
        host: Host,
        work: impl FnOnce() -> anyhow::Result<T> + Send,
    ) -> anyhow::Result<T> {
        let in_namespace = || {
            self.enter(host)?;
            work()
        };
        thread::scope(|scope| scope.spawn(in_namespace).join().expect("the work does not panic"))
    }

    fn namespace(&self, host: Host) -> String {
        match host {
            Host::Controller(number) => format!("{}-c{number}", self.prefix),
            Host::Worker(number) => format!("{}-w{number}", self.prefix),
            Host::Clients => format!("{}-clients", self.prefix),
        }
    }

    fn connect(&self, seed: u64) -> anyhow::Result<()> {
        let mut devices = HashMap::new();
        for (host, address) in &self.addresses {
            let name = self.namespace(*host);
            ip(&["netns", "add", &name])?;
            let device = self.on(*host, || {
                let device = DeviceBuilder::new().name(INTERFACE).layer(Layer::L3).build_sync();
                device.context("cannot open /dev/net/tun")
            })?;
            ip(&["-n", &name, "link", "set", "lo", "up"])?;
            ip(&["-n", &name, "addr", "add", &format!("{address}/24"), "dev", INTERFACE])?;
            ip(&["-n", &name, "link", "set", INTERFACE, "up"])?;
            devices.insert(*address, Arc::new(device));
        }
        network::start(devices, &self.rules, seed)
    }

    /// Kills the processes in all namespaces with this prefix, including those of earlier runs, and deletes the namespaces.
    fn remove_all(&self) -> anyhow::Result<()> {
        let prefix = format!("{}-", self.prefix);
        let listed = ip(&["netns", "list"])?;
        let names = listed.lines().filter_map(|line| line.split_whitespace().next());
        for name in names.filter(|name| name.starts_with(&prefix)) {
            for pid in ip(&["netns", "pids", name])?.split_whitespace() {
                let pid = pid.parse().ok().and_then(Pid::from_raw);
                // The process may have exited already.
                let _ = pid.map(|pid| kill_process(pid, Signal::KILL));
            }
            ip(&["netns", "delete", name])?;
        }
        Ok(())
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        if self.mode == NetworkMode::Namespaces
            && let Err(error) = self.remove_all()
        {
            eprintln!("chaos: cannot remove all namespaces: {error:#}");
        }
    }
}

impl Host {
    /// Returns the last byte of the host's address.
    pub fn number(self) -> u8 {
        match self {
            Host::Controller(number) => number,
            Host::Worker(number) => 20 + number,
            Host::Clients => 100,
        }
    }
}

impl NetworkMode {
    /// Chooses namespaces if they are permitted, and loopback otherwise.
    pub fn detect() -> NetworkMode {
        let is_root = rustix::process::geteuid().is_root();
        let has_tun = PathBuf::from("/dev/net/tun").exists();
        if is_root && has_tun && ip(&["netns", "list"]).is_ok() {
            NetworkMode::Namespaces
        } else {
            NetworkMode::Loopback
        }
    }

    pub fn describe(self) -> &'static str {
        match self {
            NetworkMode::Namespaces => "one network namespace per host",
            NetworkMode::Loopback => "loopback only, without network faults",
        }
    }
}

fn lock(prefix: &str) -> anyhow::Result<File> {
    let path = std::env::temp_dir().join(format!("{prefix}-chaos.lock"));
    let file = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
    ensure!(
        file.try_lock().is_ok(),
        "another run uses the namespace prefix {prefix}; wait for it or set --prefix"
    );
    Ok(file)
}

fn enter(namespace: &str) -> anyhow::Result<()> {
    let path = format!("/run/netns/{namespace}");
    let file = File::open(&path).with_context(|| format!("cannot open {path}"))?;
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
        .with_context(|| format!("cannot enter {namespace}"))
}

fn ip(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("ip").args(arguments).output().context("cannot run `ip`")?;
    if !output.status.success() {
        let printed = String::from_utf8_lossy(&output.stderr);
        bail!("`ip {}` failed: {}", arguments.join(" "), printed.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
