//! Ports for servers that cannot report which port they chose, and for addresses that must refuse connections.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    os::fd::OwnedFd,
};

use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

/// Returns a loopback address whose port the kernel assigns to no other socket until this process exits, also while its server
/// restarts.
///
/// The reservation is a socket that is bound but does not listen. Linux lets a server that also sets `SO_REUSEADDR`, as DRIGS does,
/// listen on the same port (socket(7)). Until one does, connections are refused.
pub fn reserve() -> SocketAddr {
    let (socket, address) = bind().expect("127.0.0.1 has a free port");
    std::mem::forget(socket);
    address
}

/// Like [`reserve`], as `HOST:PORT`.
pub fn reserve_address() -> String {
    reserve().to_string()
}

fn bind() -> io::Result<(OwnedFd, SocketAddr)> {
    let socket =
        net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, &SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
    let address = net::getsockname(&socket)?.try_into()?;
    Ok((socket, address))
}
