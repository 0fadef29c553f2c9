//! Finds the systems that DRIGS is compared with, and isolates the benchmark before any of them runs.

use std::process::{Command, Stdio};

use anyhow::Context as _;

use super::namespace::Namespace;

/// The systems to measure beside DRIGS. Each field is the namespace to start that system in, or `None` to leave the system out.
#[derive(Clone, Copy, Debug, Default)]
pub struct Peers {
    pub etcd: Option<Namespace>,
    pub nomad: Option<Namespace>,
}

impl Peers {
    /// Looks for etcd and Nomad in `PATH`, and prints what it finds. If either is installed, moves this process into a private
    /// network namespace, so call this before starting a thread.
    pub fn find() -> anyhow::Result<Peers> {
        let (has_etcd, has_nomad) = (is_installed("etcd"), is_installed("nomad"));
        let namespace = (has_etcd || has_nomad).then(Namespace::enter).transpose().context(
            "etcd and Nomad run only in a private network namespace; run the benchmark as root, allow user namespaces, or \
             pass --alone to measure only DRIGS",
        )?;
        let peers =
            Peers { etcd: namespace.filter(|_| has_etcd), nomad: namespace.filter(|_| has_nomad) };
        for (program, namespace) in [("etcd", peers.etcd), ("nomad", peers.nomad)] {
            match namespace {
                Some(namespace) => println!("peer: {}", version(program, namespace)?),
                None => println!("peer: `{program}` is not in PATH, so it is not measured"),
            }
        }
        Ok(peers)
    }
}

/// Returns whether `PATH` has the program, without running it.
fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

fn version(program: &str, _: Namespace) -> anyhow::Result<String> {
    let output = Command::new(program).arg("--version").stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run {program}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().next().map(str::to_owned).with_context(|| format!("{program} printed no version"))
}
