//! Finds out whether a firewall keeps this machine's ranks from those of another machine.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    os::fd::AsFd as _,
    time::Duration,
};

use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{RecvFlags, recv};
use tokio::{net::TcpSocket, time::timeout};

use super::sys::error_text;

/// Covers at least two retransmissions.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Calls a port of the range in which NCCL and Gloo listen, and returns why that failed. Nothing need listen there, because a refusal
/// by the machine itself shows that the packet has arrived.
pub async fn obstacle(peer: IpAddr) -> Option<String> {
    // The kernel gives listeners the ports at an odd distance from the first, so this one disturbs none.
    let address = SocketAddr::new(peer, drigs_client::proc::first_ephemeral_port()?);
    // An error of this machine says nothing about the other.
    call(address).await.ok().flatten().map(|cause| format!("{address}: {cause}"))
}

async fn call(address: SocketAddr) -> io::Result<Option<String>> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    match address {
        SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?,
        SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?,
    }
    let errors = socket.as_fd().try_clone_to_owned()?;
    let error = match timeout(TIMEOUT, socket.connect(address)).await {
        Ok(Ok(_)) => return Ok(None),
        Ok(Err(error)) => error,
        Err(_) => return Ok(Some(format!("no answer within {TIMEOUT:?}"))),
    };
    match error.kind() {
        // A firewall refuses with an ICMP message, and a closed port with a reset.
        ErrorKind::ConnectionRefused => {
            let is_icmp =
                recv(&errors, &mut [0; 1], RecvFlags::ERRQUEUE | RecvFlags::DONTWAIT).is_ok();
            Ok(is_icmp.then(|| String::from("rejected")))
        }
        ErrorKind::HostUnreachable
        | ErrorKind::NetworkUnreachable
        | ErrorKind::PermissionDenied => Ok(Some(error_text(&error))),
        _ => Err(error),
    }
}
