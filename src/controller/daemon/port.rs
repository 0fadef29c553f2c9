//! A port that is bound at startup and listens later. Until then, clients are refused and try another controller, instead of
//! waiting in the backlog while the state loads.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    time::Duration,
};

use tokio::{
    net::{TcpListener, TcpSocket},
    time::Instant,
};

/// Time to wait for another process to release the port.
const BIND_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of connections waiting to be accepted.
const BACKLOG: u32 = 1024;

pub struct Port {
    socket: TcpSocket,
    address: SocketAddr,
}

impl Port {
    /// Binds the port without listening on it yet.
    ///
    /// # Errors
    /// The port is in use, or the address does not belong to this machine.
    pub async fn bind(address: SocketAddr) -> anyhow::Result<Port> {
        let deadline = Instant::now() + BIND_TIMEOUT;
        loop {
            match bind_socket(address) {
                // A process that was just killed can still hold the port.
                Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                    tokio::time::sleep(BIND_TIMEOUT / 20).await;
                }
                Err(error) => return Err(listen_error(address, error)),
                Ok(socket) => return Ok(Port { socket, address }),
            }
        }
    }

    /// Starts listening on the bound port.
    ///
    /// # Errors
    /// Another process also bound the port and listened first.
    pub fn listen(self) -> anyhow::Result<TcpListener> {
        self.socket.listen(BACKLOG).map_err(|error| listen_error(self.address, error))
    }
}

fn bind_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Do not wait for a previous process's connections to leave TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

fn listen_error(address: SocketAddr, error: io::Error) -> anyhow::Error {
    let hint = match error.kind() {
        ErrorKind::AddrInUse => ": another process is using the port",
        ErrorKind::AddrNotAvailable => ": this machine has no such address",
        _ => "",
    };
    anyhow::Error::new(error).context(format!("cannot listen on {address}{hint}"))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_bound_port_refuses_connections_until_it_listens() {
        let port = Port::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = port.socket.local_addr().unwrap();
        let refused = TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);

        let listener = port.listen().unwrap();
        let (dialled, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        assert!(dialled.is_ok() && accepted.is_ok());
        assert!(Port::bind(address).await.is_err(), "a listening port cannot be bound again");
    }

    #[tokio::test]
    async fn only_one_of_two_bound_sockets_can_listen() {
        let one = Port::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = one.socket.local_addr().unwrap();
        let other = Port::bind(address).await.unwrap();
        let _listener = one.listen().unwrap();
        let refused = other.listen().unwrap_err().to_string();
        assert!(refused.contains("another process is using the port"), "{refused}");
    }
}
