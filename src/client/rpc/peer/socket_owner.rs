//! Finds the user who owns the client end of a local TCP connection. `SO_PEERCRED` works only for Unix sockets, so this module
//! asks sock_diag(7), and reads `/proc/net/tcp` where that interface is missing or forbidden.

use std::{
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd as _,
};

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};
use tokio::net::TcpStream;

use super::socket_table;

/// An entry of the kernel's TCP socket table.
#[derive(Clone, Copy, Debug)]
struct Entry {
    uid: u32,
    inode: u64,
}

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// Sizes in bytes of the kernel's netlink structs for a socket query: the header (`nlmsghdr`), the request (`inet_diag_req_v2`)
/// and the reply (`inet_diag_msg`).
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = 56;
const REPLY_BYTES: usize = 72;
/// Byte offsets of fields in `inet_diag_msg`, the kernel's reply to a socket query.
const PORTS_OFFSET: usize = 4;
const UID_OFFSET: usize = 64;
const INODE_OFFSET: usize = 68;

/// Returns the uid that owns the client end of a local connection, or `None` if that socket is closed or in another network
/// namespace.
pub(super) fn client_uid(accepted: &TcpStream) -> Option<u32> {
    let client = canonical(accepted.peer_addr().ok()?);
    let server = canonical(accepted.local_addr().ok()?);
    let entry = query_sock_diag(client, server).or_else(|| search_proc(client, server))?;
    // This call fails after a reset, when another user's connection may have taken the same ports.
    accepted.peer_addr().ok()?;
    entry.owner()
}

impl Entry {
    /// Returns the uid of the socket's owner, or `None` if the socket is closed (inode 0). The kernel may report a closed socket
    /// as root's, whoever owned it.
    fn owner(self) -> Option<u32> {
        (self.inode != 0).then_some(self.uid)
    }
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn query_sock_diag(client: SocketAddr, server: SocketAddr) -> Option<Entry> {
    let family = if client.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let ports = [client.port().to_be_bytes(), server.port().to_be_bytes()].concat();
    let request: [&[u8]; 11] = [
        &((HEADER_BYTES + REQUEST_BYTES) as u32).to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8], // Sequence number and port id.
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &[0xff; 4], // Any TCP state.
        &ports,
        &padded_octets(client.ip()),
        &padded_octets(server.ip()),
        &[0; 4],    // Any interface.
        &[0xff; 8], // INET_DIAG_NOCOOKIE.
    ];
    let (flags, protocol) = (SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkSockDiag);
    let netlink = socket(AddressFamily::Netlink, SockType::Datagram, flags, protocol).ok()?;
    send(netlink.as_raw_fd(), &request.concat(), MsgFlags::MSG_DONTWAIT).ok()?;
    // The kernel queues the reply before `send` returns.
    let mut buffer = [0; HEADER_BYTES + REPLY_BYTES];
    let length = recv(netlink.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT).ok()?;
    let (header, reply) = buffer.split_at(HEADER_BYTES);
    let is_entry = length == buffer.len() && header[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    // Without such a connection, the kernel returns any listener on the client's port instead.
    if !is_entry || !reply[PORTS_OFFSET..].starts_with(&ports) {
        return None;
    }
    let field = |offset: usize| reply[offset..].first_chunk().copied().map(u32::from_ne_bytes);
    Some(Entry { uid: field(UID_OFFSET)?, inode: field(INODE_OFFSET)?.into() })
}

fn padded_octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(address) => address.octets(),
    }
}

fn search_proc(client: SocketAddr, server: SocketAddr) -> Option<Entry> {
    let sockets = socket_table::on_port("/proc/self".as_ref(), client.port()).ok()?;
    let socket = sockets.iter().find(|socket| socket.local == client && socket.remote == server)?;
    Some(Entry { uid: socket.uid, inode: socket.inode })
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncReadExt as _, net::TcpListener, time::timeout};

    use super::*;

    #[tokio::test]
    async fn a_client_socket_has_an_owner_until_it_is_closed() {
        let uid = Some(rustix::process::geteuid().as_raw());
        let (plain, mapped) = ("127.0.0.1", "::ffff:127.0.0.1");
        for (bind, dial) in [(plain, plain), (plain, mapped), (mapped, plain), ("::1", "::1")] {
            let listener = TcpListener::bind((bind, 0)).await.unwrap();
            let server = canonical(listener.local_addr().unwrap());
            let stream = TcpStream::connect((dial, server.port())).await.unwrap();
            let (mut accepted, client) = listener.accept().await.unwrap();
            let owners = || {
                [query_sock_diag, search_proc]
                    .map(|find| find(canonical(client), server).and_then(Entry::owner))
            };
            assert_eq!((client_uid(&accepted), owners()), (uid, [uid; 2]), "{dial} to {bind}");

            drop(stream);
            timeout(test_support::wait::TIMEOUT, accepted.read_u8()).await.unwrap().unwrap_err();
            assert_eq!((client_uid(&accepted), owners()), (None, [None; 2]), "{dial} to {bind}");
        }
    }

    #[test]
    fn a_listener_on_the_clients_port_is_not_the_client() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (client, server) = (listener.local_addr().unwrap(), "127.0.0.1:1".parse().unwrap());
        assert!(query_sock_diag(client, server).is_none());
        assert!(search_proc(client, server).is_none());
    }
}
