//! Finds the user who owns the client end of a local TCP connection. `SO_PEERCRED` works only for Unix sockets.

use tokio::net::TcpStream;

use super::{socket::canonical, socket_table::Table};

/// Returns the uid that owns the client end of a local connection, or `None` if that socket is closed or in another network
/// namespace.
pub(super) fn client_uid(accepted: &TcpStream) -> Option<u32> {
    let client = canonical(accepted.peer_addr().ok()?);
    let server = canonical(accepted.local_addr().ok()?);
    let socket = Table::Own.connected(client, server).ok()??;
    // This call fails after a reset, when another user's connection may have taken the same ports.
    accepted.peer_addr().ok()?;
    // The kernel may report a closed socket as root's, whoever owned it.
    (socket.inode != 0).then_some(socket.uid)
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
                [Table::Own, Table::Of("/proc/self".into())].map(|table| {
                    let socket = table.connected(canonical(client), server).unwrap();
                    socket.filter(|it| it.inode != 0).map(|it| it.uid)
                })
            };
            assert_eq!((client_uid(&accepted), owners()), (uid, [uid; 2]), "{dial} to {bind}");

            drop(stream);
            timeout(test_support::wait::TIMEOUT, accepted.read_u8()).await.unwrap().unwrap_err();
            assert_eq!((client_uid(&accepted), owners()), (None, [None; 2]), "{dial} to {bind}");
        }
    }
}
