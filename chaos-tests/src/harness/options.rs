//! Command-line options of `chaos run`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use clap::{Args, builder::ArgPredicate};

use super::{
    catalog::{Lane, Nemesis},
    clients::Workload,
    hosts::NetworkMode,
};

/// Inject faults into a cluster of real processes and record the history
#[derive(Args, Clone, Debug)]
pub struct RunArgs {
    /// Directory for the record and the cluster's data; must be empty or not exist
    #[arg(long)]
    pub dir: PathBuf,
    /// Seed for the fault schedule, packet faults and client requests
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Inject each kind of fault at least once (see --length)
    #[arg(long, conflicts_with_all = ["faults", "submissions"])]
    pub short: bool,
    /// Minimum duration of a short run, in seconds
    #[arg(long, default_value_t = 170, requires = "short", value_name = "SECONDS")]
    pub length: u64,
    /// Run until this many faults have had an observed effect
    #[arg(long, required_unless_present = "short", value_name = "N")]
    pub faults: Option<u64>,
    /// Also run until this many submissions are acknowledged
    #[arg(long, requires = "faults", value_name = "N")]
    pub submissions: Option<u64>,
    /// Kinds of fault to inject [default: all that this machine supports]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "LIST")]
    pub nemeses: Vec<Nemesis>,
    /// Test fast failover: inject disk, suspend, signal and shim faults into N workers at once, half of them without cgroups
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(2..=78), conflicts_with_all = ["loopback", "submissions"])]
    pub failover: Option<u8>,
    /// Use loopback even if network namespaces are available
    #[arg(long)]
    pub loopback: bool,
    /// Do not upload files and artifacts, for a `drigs` that has no blob store
    #[arg(long)]
    pub no_blobs: bool,
    /// Path of the drigs executable [default: next to this program]
    #[arg(long)]
    pub drigs: Option<PathBuf>,
    /// Second drigs executable for upgrade faults, such as an older version [default: a copy of the first]
    #[arg(long, value_name = "PATH")]
    pub other_binary: Option<PathBuf>,
    /// Library that injects disk and clock faults [default: `libchaos_preload.so` next to this program]
    #[arg(long)]
    pub preload: Option<PathBuf>,
    /// Prefix of the network namespace names
    #[arg(long, default_value = "dc")]
    pub prefix: String,
    /// Number of clients [default: 8; 24 with --submissions; 1 with --failover]
    #[arg(long, value_name = "N")]
    pub clients: Option<u32>,
    /// Mean pause between two calls of one client, in milliseconds [default with --failover: 500]
    #[arg(
        long,
        default_value_t = 100,
        default_value_if("failover", ArgPredicate::IsPresent, "500"),
        value_name = "MILLISECONDS"
    )]
    pub pause: u64,
}

/// The condition that ends fault injection.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    Time(Duration),
    Done { faults: u64, submissions: u64 },
}

impl RunArgs {
    pub fn until(&self) -> Until {
        match self.faults {
            Some(faults) => Until::Done { faults, submissions: self.submissions.unwrap_or(0) },
            None => Until::Time(Duration::from_secs(self.length)),
        }
    }

    pub fn workload(&self) -> Workload {
        // With a submission target, keep most jobs small, because this machine must run them all.
        let (heavy, submits) = if self.submissions.is_some() { (0.02, 80) } else { (0.5, 55) };
        let pause = Duration::from_millis(self.pause);
        Workload {
            pause,
            submissions: self.submissions,
            heavy_fraction: heavy,
            long_fraction: 0.0,
            submit_percent: submits,
        }
    }

    pub fn clients(&self) -> u32 {
        let default = match (self.submissions, self.failover) {
            (Some(_), _) => 24,
            (None, Some(_)) => 1,
            (None, None) => 8,
        };
        self.clients.unwrap_or(default)
    }

    pub fn network_mode(&self) -> NetworkMode {
        if self.loopback { NetworkMode::Loopback } else { NetworkMode::detect() }
    }

    /// Returns the nemeses to run. Without `--nemeses`, unsupported ones are reported as skipped.
    ///
    /// # Errors
    /// Fails if a requested nemesis is not supported here.
    pub fn nemeses(&self, mode: NetworkMode) -> anyhow::Result<Vec<Nemesis>> {
        let has_preload = self.preload().is_some();
        let is_supported = |nemesis: &Nemesis| nemesis.is_supported(mode, has_preload);
        let needs_failover = |nemesis: &Nemesis| nemesis.lane() == Lane::Machines;
        let wanted: Vec<Nemesis> = if self.nemeses.is_empty() && self.failover.is_some() {
            Nemesis::ALL.into_iter().filter(needs_failover).collect()
        } else if self.nemeses.is_empty() {
            if !has_preload {
                test_support::skip("needs the preload library: disk and clock faults");
            }
            if mode == NetworkMode::Loopback && !self.loopback {
                let is_root = rustix::process::geteuid().is_root();
                let missing = if is_root { "`ip` and /dev/net/tun" } else { "root" };
                test_support::skip(&format!("needs {missing}: network and full-disk faults"));
            }
            Nemesis::ALL.into_iter().filter(|it| is_supported(it) && !needs_failover(it)).collect()
        } else {
            self.nemeses.clone()
        };
        let (excluded, remedy) = match self.failover {
            Some(_) => (Lane::Workers, "does not work with --failover; leave one of them out"),
            None => (Lane::Machines, "needs --failover"),
        };
        if let Some(nemesis) = wanted.iter().find(|nemesis| nemesis.lane() == excluded) {
            anyhow::bail!("{} {remedy}", nemesis.name());
        }
        if let Some(unsupported) = wanted.iter().find(|nemesis| !is_supported(nemesis)) {
            anyhow::bail!(
                "{} needs network namespaces or the preload library (hosts: {})",
                unsupported.name(),
                mode.describe()
            );
        }
        Ok(wanted)
    }

    /// Finds the preload library. `cargo build` puts it next to this program and `cargo test` in `deps/`; the newer one wins.
    pub fn preload(&self) -> Option<PathBuf> {
        const NAME: &str = "libchaos_preload.so";
        let found = match &self.preload {
            Some(path) => path.clone(),
            None => {
                let own = std::env::current_exe().ok()?;
                let paths = [own.with_file_name(NAME), own.with_file_name("deps").join(NAME)];
                let written = |path: &PathBuf| path.metadata().and_then(|it| it.modified()).ok();
                paths.into_iter().filter(|path| path.exists()).max_by_key(written)?
            }
        };
        found.canonicalize().ok()
    }

    /// Returns whether the run has time for faults that last minutes.
    pub fn is_long(&self) -> bool {
        self.faults.is_some()
    }

    /// Returns the second executable. By default it is a copy in `dir`, which DRIGS treats as a different program.
    ///
    /// # Errors
    /// Fails if the executable does not exist or cannot be copied.
    pub fn other_program(&self, first: &Path, dir: &Path) -> anyhow::Result<PathBuf> {
        match &self.other_binary {
            Some(path) => {
                path.canonicalize().with_context(|| format!("{} does not exist", path.display()))
            }
            None => {
                let path = dir.join("drigs-copy");
                std::fs::copy(first, &path).context("cannot copy the drigs executable")?;
                Ok(path)
            }
        }
    }
}

/// # Errors
/// Fails if the `drigs` executable does not exist.
pub fn program(given: Option<&Path>) -> anyhow::Result<PathBuf> {
    let path = match given {
        Some(path) => path.to_owned(),
        None => {
            let own = std::env::current_exe().context("cannot find this program")?;
            own.with_file_name("drigs")
        }
    };
    let found = path.canonicalize();
    found.with_context(|| {
        format!("{} does not exist: build drigs, or name it with --drigs", path.display())
    })
}

/// # Errors
/// Fails if the directory is not empty or cannot be created.
pub fn empty_dir(dir: &Path) -> anyhow::Result<PathBuf> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let dir = dir.canonicalize().context("cannot find the directory")?;
    let is_empty = std::fs::read_dir(&dir).context("cannot list --dir")?.next().is_none();
    ensure!(is_empty, "{} is not empty", dir.display());
    Ok(dir)
}
