//! A private network namespace, in which the systems that DRIGS is compared with can reach nothing but loopback.

#![expect(unsafe_code, reason = "unshare(2) and the interface ioctls have no safe wrappers")]

use std::{fs, io, net::UdpSocket, os::fd::AsRawFd as _};

use anyhow::{Context as _, ensure};
use rustix::{
    process::{getegid, geteuid},
    thread::{UnshareFlags, unshare_unsafe},
};

/// Proof that this process, and every process that it starts, has only a loopback interface.
#[derive(Clone, Copy, Debug)]
pub struct Namespace(());

impl Namespace {
    /// Moves this process into a new network namespace. Without the privilege for that, it first enters a user namespace, in
    /// which it keeps its user and group.
    ///
    /// # Errors
    /// The kernel allows neither, or the process already has a second thread, which would stay outside.
    pub fn enter() -> anyhow::Result<Namespace> {
        let threads = fs::read_dir("/proc/self/task").context("cannot list the threads")?.count();
        ensure!(threads == 1, "the benchmark has already started {threads} threads");
        if unshare(UnshareFlags::NEWNET).is_err() {
            enter_as_user().context("the process is not root, and cannot use a user namespace")?;
        }
        enable_loopback().context("cannot enable the loopback interface")?;
        Ok(Namespace(()))
    }
}

fn enter_as_user() -> io::Result<()> {
    let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
    unshare(UnshareFlags::NEWUSER | UnshareFlags::NEWNET)?;
    fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
    // An unprivileged process may map its group only after it has given up setgroups(2). See user_namespaces(7).
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))
}

fn unshare(namespaces: UnshareFlags) -> io::Result<()> {
    // SAFETY: only unsharing the file descriptor table is unsafe, and the callers pass only namespace flags.
    Ok(unsafe { unshare_unsafe(namespaces) }?)
}

fn enable_loopback() -> io::Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    // SAFETY: `ifreq` is plain data, for which all zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (slot, byte) in request.ifr_name.iter_mut().zip(b"lo") {
        *slot = *byte as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
    // SAFETY: SIOCSIFFLAGS reads one `ifreq`, which outlives the call. See netdevice(7).
    match unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS as _, &raw const request) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
