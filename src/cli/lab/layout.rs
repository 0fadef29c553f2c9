//! The files and ports of a lab, the local test cluster that `drigs lab` runs.

use std::{
    fs,
    net::{Ipv4Addr, TcpListener, UdpSocket},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

use crate::lab::LabArgs;
use drigs_core::model::Master;

/// The local test cluster's configuration, saved as `lab.json` for `drigs lab start`, `stop` and `status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Layout {
    pub dir: PathBuf,
    pub temporary: bool,
    pub token: String,
    pub controllers: Vec<Endpoints>,
    pub workers: Vec<String>,
    pub cpus: u32,
    pub gpus: String,
    pub lease: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Endpoints {
    pub id: u64,
    pub grpc: String,
    pub http: String,
}

const FILE: &str = "lab.json";
const FIRST_PORT: u16 = 10_000;
/// Number of random ports to try before letting the kernel choose one.
const MAX_BIND_TRIES: usize = 100;

impl Layout {
    /// Creates the test cluster's directory, or loads the configuration that an earlier `drigs lab` saved there.
    pub fn create(args: &LabArgs) -> anyhow::Result<Layout> {
        let dir = match &args.dir {
            Some(dir) => dir.clone(),
            None => {
                std::env::temp_dir().join(format!("drigs-lab-{}", uuid::Uuid::new_v4().simple()))
            }
        };
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let dir = dir.canonicalize().with_context(|| format!("cannot find {}", dir.display()))?;
        if dir.join(FILE).exists() {
            return Layout::load(&dir);
        }
        let is_empty = fs::read_dir(&dir)?.next().is_none();
        ensure!(
            is_empty,
            "{} is not empty and was not set up by `drigs lab`; choose another --dir",
            dir.display()
        );
        let layout = Layout {
            temporary: args.dir.is_none(),
            token: uuid::Uuid::new_v4().simple().to_string(),
            controllers: pick_ports(args.controllers)?,
            workers: (1..=args.workers).map(|number| format!("worker-{number}")).collect(),
            cpus: args.cpus,
            gpus: args.worker_gpus()?,
            lease: args.lease.clone(),
            dir,
        };
        layout.save()?;
        Ok(layout)
    }

    pub fn load(dir: &Path) -> anyhow::Result<Layout> {
        let path = dir.join(FILE);
        let text = fs::read_to_string(&path).with_context(|| {
            format!(
                "{} is not the directory of a local test cluster; pass the --dir that `drigs lab` was started with",
                dir.display()
            )
        })?;
        serde_json::from_str(&text).with_context(|| format!("{} is corrupt", path.display()))
    }

    fn save(&self) -> anyhow::Result<()> {
        self.write(&self.dir.join(FILE), &serde_json::to_string_pretty(self)?)?;
        self.write(&self.token_file(), &self.token)?;
        let env = format!(
            "export DRIGS_CONTROLLERS={}\nexport DRIGS_URL={}\nexport DRIGS_TOKEN={}\n",
            self.addresses(),
            self.url(),
            self.token
        );
        self.write(&self.env_file(), &env)
    }

    /// Writes a file with mode 0600, because the test cluster's files contain its access token.
    pub fn write(&self, path: &Path, text: &str) -> anyhow::Result<()> {
        drigs_client::durable::replace(path, text.as_bytes(), 0o600)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    pub fn token_file(&self) -> PathBuf {
        self.dir.join("token")
    }

    pub fn env_file(&self) -> PathBuf {
        self.dir.join("lab.env")
    }

    pub fn pids_file(&self) -> PathBuf {
        self.dir.join("pids.json")
    }

    pub fn log_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.log"))
    }

    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns the controller addresses in the format of `--join` and `DRIGS_CONTROLLERS`.
    pub fn addresses(&self) -> String {
        let all: Vec<&str> = self.controllers.iter().map(|it| it.grpc.as_str()).collect();
        all.join(",")
    }

    /// Returns the controllers in the format of `--peers`.
    pub fn peers(&self) -> String {
        let all: Vec<String> =
            self.controllers.iter().map(|it| format!("{}={}", it.id, it.grpc)).collect();
        all.join(",")
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.controllers[0].http)
    }

    pub fn remove_if_temporary(&self) {
        if self.temporary
            && let Err(error) = fs::remove_dir_all(&self.dir)
        {
            eprintln!("drigs: cannot remove {}: {error}", self.dir.display());
        }
    }
}

/// Picks free ports for the controllers. Each port stays bound until all are picked, so that none is picked twice.
fn pick_ports(count: usize) -> anyhow::Result<Vec<Endpoints>> {
    let held: Vec<(TcpListener, TcpListener)> =
        (0..count).map(|_| Ok((bind()?, bind()?))).collect::<anyhow::Result<_>>()?;
    (1..)
        .zip(&held)
        .map(|(id, (grpc, http))| {
            Ok(Endpoints {
                id,
                grpc: grpc.local_addr()?.to_string(),
                http: http.local_addr()?.to_string(),
            })
        })
        .collect()
}

/// Binds a free loopback port for a controller. Prefers ports below the kernel's ephemeral range, so that no outgoing connection
/// takes the port while the controller is restarting, and below the ports that DRIGS gives to distributed jobs and services.
fn bind() -> anyhow::Result<TcpListener> {
    let below = first_ephemeral_port().clamp(FIRST_PORT + 1, Master::PORTS.start);
    (0..MAX_BIND_TRIES)
        .find_map(|_| reserve(rand::random_range(FIRST_PORT..below)))
        .map_or_else(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)), Ok)
        .context("no free port on 127.0.0.1")
}

/// Binds a port, and keeps other labs from choosing it before its controller listens: this process holds the UDP port of the same
/// number until it exits.
fn reserve(port: u16) -> Option<TcpListener> {
    let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
    std::mem::forget(reservation);
    Some(listener)
}

/// Returns the start of `ip_local_port_range` (see `ip(7)`), or the kernel's default if it is unreadable.
fn first_ephemeral_port() -> u16 {
    drigs_client::proc::first_ephemeral_port().unwrap_or(32_768)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_not_chosen_again_before_its_controller_listens() {
        let port = bind().unwrap().local_addr().unwrap().port();
        assert!(reserve(port).is_none());
    }

    #[test]
    fn a_lab_takes_no_port_that_a_job_may_be_given() {
        for _ in 0..100 {
            let port = bind().unwrap().local_addr().unwrap().port();
            assert!(port < 20_000, "{port}");
        }
    }
}
