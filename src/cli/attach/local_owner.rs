//! Tells whether a connection to a loopback port comes from the user who runs this command.

use std::{io, net::SocketAddr, process::Stdio};

use tokio::{net::TcpStream, process::Command};

use drigs_client::rpc::{account::is_root_or_self, peer::Peer};

/// Where macOS has it.
const LSOF: &str = "/usr/sbin/lsof";

/// On Linux, root counts too.
pub async fn is_own(accepted: &TcpStream) -> io::Result<bool> {
    if cfg!(target_os = "linux") {
        return Ok(Peer::accepted(accepted, true).uid.is_some_and(is_root_or_self));
    }
    let is_open = has_socket(LSOF, accepted.peer_addr()?, accepted.local_addr()?).await?;
    // This call fails after a reset, when another connection may have taken the same ports.
    Ok(is_open && accepted.peer_addr().is_ok())
}

/// Whether a process of this user has a socket that is connected from `client` to `server`.
async fn has_socket(lsof: &str, client: SocketAddr, server: SocketAddr) -> io::Result<bool> {
    let user = format!("-u{}", rustix::process::geteuid().as_raw());
    let mut command = Command::new(lsof);
    command.args(["-nPbw", "-Fn", "-a", &user, &format!("-iTCP:{}", client.port())]);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
    let wanted = format!("n{client}->{server}");
    Ok(String::from_utf8_lossy(&output.stdout).lines().any(|it| it == wanted))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn lsof_finds_the_clients_socket_and_does_not_take_the_servers_for_it() {
        if Command::new("lsof").arg("-v").output().await.is_err() {
            return test_support::skip("needs lsof");
        }
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let listener = TcpListener::bind(address).await.unwrap();
            let server = listener.local_addr().unwrap();
            let stream = TcpStream::connect(server).await.unwrap();
            let (_accepted, client) = listener.accept().await.unwrap();
            assert!(has_socket("lsof", client, server).await.unwrap(), "{address}");
            drop(stream);
            assert!(!has_socket("lsof", client, server).await.unwrap(), "{address}");
        }
    }
}
