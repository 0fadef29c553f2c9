//! Asks the kernel about single TCP sockets of the calling thread's network namespace, through sock_diag(7).
//!
//! Each read of `/proc/net/tcp` walks the kernel's whole table, which takes milliseconds on a machine with much memory.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::AsRawFd as _,
};

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};

use super::socket::{Socket, canonical};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u8 = 10;
/// The sizes of `nlmsghdr` and `inet_diag_req_v2`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = 56;
/// The kernel sends no larger part of a reply.
const MAX_REPLY_BYTES: usize = 32 << 10;

/// Returns the listeners on `port`, or `None` if the kernel does not say.
pub fn listeners(port: u16) -> Option<Vec<Socket>> {
    let of = |any: IpAddr| query((any, port).into(), (any, 0).into(), true);
    Some([of(Ipv4Addr::UNSPECIFIED.into())?, of(Ipv6Addr::UNSPECIFIED.into())?].concat())
}

/// Returns the socket at `local` that is connected to `remote`, or `None` if the kernel names none.
pub fn connected(local: SocketAddr, remote: SocketAddr) -> Option<Socket> {
    // Without such a connection, the kernel returns a listener on the local port.
    query(local, remote, false)?.pop().filter(|it| (it.local, it.remote) == (local, remote))
}

fn query(local: SocketAddr, remote: SocketAddr, lists_listeners: bool) -> Option<Vec<Socket>> {
    let family = if local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let (dump, states) =
        if lists_listeners { (libc::NLM_F_DUMP, 1 << TCP_LISTEN) } else { (0, u32::MAX) };
    let request: [&[u8]; 12] = [
        &((HEADER_BYTES + REQUEST_BYTES) as u32).to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &((libc::NLM_F_REQUEST | dump) as u16).to_ne_bytes(),
        &[0; 8], // Sequence number and port id.
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &states.to_ne_bytes(),
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &padded_octets(local.ip()),
        &padded_octets(remote.ip()),
        &[0; 4],    // Any interface.
        &[0xff; 8], // INET_DIAG_NOCOOKIE.
    ];
    let (flags, protocol) = (SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkSockDiag);
    let netlink = socket(AddressFamily::Netlink, SockType::Datagram, flags, protocol).ok()?;
    send(netlink.as_raw_fd(), &request.concat(), MsgFlags::MSG_DONTWAIT).ok()?;
    let (mut sockets, mut buffer) = (Vec::new(), vec![0; MAX_REPLY_BYTES]);
    loop {
        // The kernel queues each part of the reply before the previous call returns.
        let length = recv(netlink.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT).ok()?;
        let mut rest = &buffer[..length];
        while !rest.is_empty() {
            let size = u32::from_ne_bytes(field(rest, 0)?) as usize;
            let body = rest.get(HEADER_BYTES..size)?;
            match u16::from_ne_bytes(field(rest, 4)?) {
                SOCK_DIAG_BY_FAMILY => sockets.push(parse(body)?),
                // The end of a list carries its error, such as a missing kernel module.
                kind if i32::from(kind) == libc::NLMSG_DONE => {
                    return (field(body, 0)? == [0; 4]).then_some(sockets);
                }
                _ => return None,
            }
            rest = rest.get(size.next_multiple_of(4)..)?;
        }
        if !lists_listeners {
            return Some(sockets);
        }
    }
}

/// Reads an `inet_diag_msg`.
fn parse(message: &[u8]) -> Option<Socket> {
    let [family, state] = field(message, 0)?;
    let address = |port: usize, ip: usize| {
        let ip = match i32::from(family) {
            libc::AF_INET => IpAddr::from(field::<4>(message, ip)?),
            _ => IpAddr::from(field::<16>(message, ip)?),
        };
        Some(canonical((ip, u16::from_be_bytes(field(message, port)?)).into()))
    };
    Some(Socket {
        local: address(4, 8)?,
        remote: address(6, 24)?,
        is_listening: state == TCP_LISTEN,
        uid: u32::from_ne_bytes(field(message, 64)?),
        inode: u32::from_ne_bytes(field(message, 68)?).into(),
    })
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

fn padded_octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(address) => address.octets(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::super::socket_table::Table;
    use super::*;

    #[test]
    fn the_answers_equal_those_of_proc() {
        let (plain, mapped) = ("127.0.0.1", "::ffff:127.0.0.1");
        let pairs =
            [(plain, plain), (plain, mapped), (mapped, plain), ("::", plain), ("::1", "::1")];
        for (bind, dial) in pairs {
            let (listener, proc) =
                (TcpListener::bind((bind, 0)).unwrap(), Table::Of("/proc/self".into()));
            let port = listener.local_addr().unwrap().port();
            let stream = TcpStream::connect((dial, port)).unwrap();
            let _accepted = listener.accept().unwrap();
            let [client, server] =
                [stream.local_addr(), stream.peer_addr()].map(|it| canonical(it.unwrap()));
            assert_eq!(listeners(port).unwrap(), proc.listeners(port).unwrap(), "{bind}");
            assert!(
                listeners(port)
                    .unwrap()
                    .iter()
                    .any(|it| it.local == canonical(listener.local_addr().unwrap()))
            );
            for (local, remote) in [(client, server), (server, client)] {
                let found = Some(connected(local, remote).unwrap());
                assert_eq!(found, proc.connected(local, remote).unwrap(), "{dial} to {bind}");
            }
            let absent = SocketAddr::new(client.ip(), 1);
            assert_eq!(
                (connected(server, absent), proc.connected(server, absent).unwrap()),
                (None, None)
            );
        }
    }
}
