//! Where a request came from: the caller's IP address, its uid if it is local, and whether the request is cross-origin.

#[cfg(target_os = "linux")]
mod sock_diag;
#[cfg(target_os = "linux")]
pub mod socket;
#[cfg(target_os = "linux")]
mod socket_owner;
#[cfg(target_os = "linux")]
pub mod socket_table;

use std::net::IpAddr;

use tokio::net::TcpStream;

#[cfg(target_os = "linux")]
use self::socket_owner::client_uid;

/// The source of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The caller's IP address, or `None` on a simulated network.
    pub address: Option<IpAddr>,
    /// The owner of the client's socket. Known only for loopback connections, and only if the server looks it up.
    pub uid: Option<u32>,
    /// Whether the request may be a cross-origin request from a browser. If so, it needs a valid token, even from a local user.
    pub cross_origin: bool,
}

/// Headers that reverse proxies and HTTP tunnels add.
const PROXY_HEADERS: [&str; 5] =
    ["forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-real-ip"];

impl Peer {
    /// Identifies the client of a new TCP connection by its IP address. With `look_up_uid`, also finds the uid of a loopback
    /// client, which only Linux can tell.
    pub fn accepted(stream: &TcpStream, look_up_uid: bool) -> Peer {
        let address = stream.peer_addr().ok().map(|address| address.ip().to_canonical());
        let is_local = address.is_some_and(|address| address.is_loopback());
        let uid = if look_up_uid && is_local { client_uid(stream) } else { None };
        Peer { address, uid, cross_origin: false }
    }

    /// Clears the caller's uid if the request's headers show that it came through a proxy. The uid is then that of the proxy, and
    /// says nothing about the real caller.
    pub fn without_proxy_uid(self, has_header: impl Fn(&str) -> bool) -> Peer {
        Peer { uid: self.uid.filter(|_| !PROXY_HEADERS.into_iter().any(has_header)), ..self }
    }
}

impl From<Option<IpAddr>> for Peer {
    fn from(address: Option<IpAddr>) -> Peer {
        Peer { address, ..Peer::default() }
    }
}

#[cfg(not(target_os = "linux"))]
fn client_uid(_: &TcpStream) -> Option<u32> {
    None
}
