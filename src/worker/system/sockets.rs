//! Finds the sockets that could receive a connection, and those that a set of processes has open.

use std::{collections::BTreeSet, fs, io, net::IpAddr, path::Path, thread};

use rustix::thread::{Gid, Uid, set_thread_res_gid, set_thread_res_uid};

use crate::system::{account::Account, process::Process};
use drigs_client::rpc::peer::socket::Socket;

/// The sockets that a set of processes has open.
#[derive(Default)]
pub struct OpenSockets {
    pub inodes: BTreeSet<u64>,
    /// Whether some open sockets may be missing from the set, because the kernel denied access to a process's file descriptors. It
    /// does so for setuid programs.
    pub is_incomplete: bool,
}

/// Returns each of `listeners` that could receive a connection to `address`. A listener on `::` may also accept IPv4.
pub fn listeners_for(listeners: &[Socket], address: IpAddr) -> Vec<Socket> {
    let covers = |bound: IpAddr| {
        bound == address || (bound.is_unspecified() && (bound.is_ipv6() || address.is_ipv4()))
    };
    listeners.iter().filter(|socket| covers(socket.local.ip())).copied().collect()
}

impl OpenSockets {
    /// Lists the sockets that the given processes have open. If some processes cannot be inspected, tries again as the job's Unix
    /// user, `account`.
    pub fn of(processes: &[Process], account: Option<&Account>) -> OpenSockets {
        let found = OpenSockets::read(processes);
        let Some(account) = account.filter(|_| found.is_incomplete) else { return found };
        // In a container, root usually lacks CAP_SYS_PTRACE and cannot inspect other users' processes. A temporary thread takes the
        // job's effective ids instead.
        let as_job_user = || {
            set_thread_res_gid(None, Gid::from_raw(account.gid), None).ok()?;
            set_thread_res_uid(None, Uid::from_raw(account.uid), None).ok()?;
            Some(OpenSockets::read(processes))
        };
        thread::scope(|scope| {
            thread::Builder::new().spawn_scoped(scope, as_job_user).ok()?.join().ok()?
        })
        .unwrap_or(found)
    }

    fn read(processes: &[Process]) -> OpenSockets {
        let mut found = OpenSockets::default();
        for process in processes {
            match socket_inodes(*process) {
                // The pid may have been reused while its descriptors were read.
                _ if !process.is_alive() => {}
                Ok(inodes) => found.inodes.extend(inodes),
                Err(_) => found.is_incomplete = true,
            }
        }
        found
    }
}

fn socket_inodes(process: Process) -> io::Result<Vec<u64>> {
    let inode = |target: &Path| -> Option<u64> {
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    let mut inodes = Vec::new();
    for entry in fs::read_dir(process.proc_dir().join("fd"))? {
        match fs::read_link(entry?.path()) {
            Ok(target) => inodes.extend(inode(&target)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(inodes)
}
