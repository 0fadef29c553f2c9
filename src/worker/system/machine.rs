//! Detects the machine's host name, addresses, CPUs and memory.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use anyhow::Context as _;
use futures::{StreamExt as _, stream::FuturesUnordered};
use nix::{ifaddrs::getifaddrs, sys::socket::SockaddrStorage};
use tokio::net::UdpSocket;

use crate::system::clock::{BootTime, wall_clock};
use drigs_client::rpc::dns;
use drigs_core::model::{Bytes, HostStatus, Timestamp};

pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Describes this machine for an agent that starts now.
pub(crate) fn host_status() -> HostStatus {
    let (name, now) = (rustix::system::uname(), wall_clock());
    HostStatus {
        arch: name.machine().to_string_lossy().into_owned(),
        os: [name.sysname(), name.release(), name.version()]
            .map(|it| it.to_string_lossy())
            .join(" "),
        booted_at: Timestamp(now.0.saturating_sub(BootTime::now().0)),
        started_at: now,
        busy_at: now,
        load_percent: 0,
    }
}

/// Updates the values in `status` that change, and returns a copy.
pub(crate) fn refresh_status(status: &mut HostStatus, is_busy: bool) -> HostStatus {
    // sysinfo(2) gives loads as fixed-point numbers with 16 fractional bits.
    status.load_percent = ((rustix::system::sysinfo().loads[1] * 100) >> 16) as u32;
    if is_busy {
        status.busy_at = wall_clock();
    }
    status.clone()
}

/// Timeout of the DNS lookup of a controller.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the address to advertise: this machine's source address on the route to `controllers`. Returns a loopback address only
/// if no controller is reached through another interface.
pub async fn address_towards(controllers: &[&str]) -> IpAddr {
    let mut found = None;
    // The first controller is the connected one. The names of the others are looked up together, and only if needed.
    let (connected, others) = controllers.split_at(controllers.len().min(1));
    for group in [connected, others] {
        let mut sources: FuturesUnordered<_> = group.iter().copied().map(source_towards).collect();
        while let Some(source) = sources.next().await {
            match source {
                Ok(source) if !source.is_loopback() => return source,
                Ok(source) => found = found.or(Some(source)),
                Err(_) => {}
            }
        }
    }
    found.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
}

/// Returns the source address of the kernel's route to `address`. Sends no packet to that address.
async fn source_towards(address: &str) -> io::Result<IpAddr> {
    let addresses = dns::resolve(address, LOOKUP_TIMEOUT).await.map_err(io::Error::other)?;
    let target = *addresses.first().ok_or(io::ErrorKind::NotFound)?;
    let any: IpAddr = match target {
        std::net::SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        std::net::SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(target).await?;
    Ok(socket.local_addr()?.ip())
}

/// Returns the source address of this machine's default route, or `None` if there is no such route.
pub fn outer_address() -> Option<IpAddr> {
    // An address reserved for documentation. No packet is sent to it.
    const TEST_NET: (Ipv4Addr, u16) = (Ipv4Addr::new(192, 0, 2, 1), 9);
    let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect(TEST_NET).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The name of the network interface that has `address`.
pub fn interface_with(address: IpAddr) -> Option<String> {
    let matches = |storage: &SockaddrStorage| match address {
        IpAddr::V4(address) => storage.as_sockaddr_in().is_some_and(|it| it.ip() == address),
        IpAddr::V6(address) => storage.as_sockaddr_in6().is_some_and(|it| it.ip() == address),
    };
    let mut interfaces = getifaddrs().ok()?;
    let found = interfaces.find(|interface| interface.address.as_ref().is_some_and(matches));
    found.map(|interface| interface.interface_name)
}

/// Returns the number of cores available to this process, considering CPU affinity and quotas.
pub fn cpus() -> u64 {
    std::thread::available_parallelism().map_or(1, |count| count.get() as u64)
}

/// Returns the machine's total memory, or the cgroup memory limit if that is lower.
pub fn memory() -> anyhow::Result<Bytes> {
    let total = Bytes(super::memory::total().context("cannot read MemTotal in /proc/meminfo")?);
    Ok(cgroup_limit().map_or(total, |limit| total.min(limit)))
}

/// Returns the size of the file system that has the jobs' temporary files, or `None` if their directory is missing.
pub(crate) fn tmp_disk() -> Option<Bytes> {
    let disk =
        rustix::fs::statvfs(super::other_disk::temp().unwrap_or_else(std::env::temp_dir)).ok()?;
    Some(Bytes(disk.f_blocks.saturating_mul(disk.f_frsize)))
}

/// Returns the memory limit of this process's cgroup (v2 or v1), if there is one.
fn cgroup_limit() -> Option<Bytes> {
    let files = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];
    files.iter().find_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).map(Bytes)
}
