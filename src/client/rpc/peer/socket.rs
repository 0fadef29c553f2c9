//! An entry of the kernel's table of TCP sockets.

use std::net::SocketAddr;

/// A TCP socket. IPv4-mapped addresses appear as IPv4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Socket {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    pub is_listening: bool,
    pub uid: u32,
    /// The socket's inode number, or 0 for a connection that is closed or not yet accepted.
    pub inode: u64,
}

/// Turns an IPv4-mapped address into an IPv4 one.
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
