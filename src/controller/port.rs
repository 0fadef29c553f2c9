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
const PATIENCE: Duration = Duration::from_secs(1);
/// Maximum number of connections waiting to be accepted.
const BACKLOG: u32 = 1024;

pub struct Port {
    socket: TcpSocket,
    address: SocketAddr,
}

impl Port {
    /// # Errors
    /// When another process listens there, or the machine has no such address.
    pub async fn take(address: SocketAddr) -> anyhow::Result<Port> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            match bound(address) {
                // A process that was just killed can still hold the port.
                Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                    tokio::time::sleep(PATIENCE / 20).await;
                }
                Err(error) => return Err(refused(address, error)),
                Ok(socket) => return Ok(Port { socket, address }),
            }
        }
    }

    /// # Errors
    /// Another process also bound the port and listened first.
    pub fn open(self) -> anyhow::Result<TcpListener> {
        self.socket.listen(BACKLOG).map_err(|error| refused(self.address, error))
    }
}

fn bound(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Do not wait for a previous process's connections to leave TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

fn refused(address: SocketAddr, error: io::Error) -> anyhow::Error {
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
    async fn one_that_is_not_open_yet_refuses_whoever_dials() {
        let port = Port::take("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = port.socket.local_addr().unwrap();
        let refused = TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);

        let listener = port.open().unwrap();
        let (dialled, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        assert!(dialled.is_ok() && accepted.is_ok());
        assert!(Port::take(address).await.is_err(), "a listening port cannot be bound again");
    }

    #[tokio::test]
    async fn of_two_that_took_the_same_one_opens_it() {
        let one = Port::take("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = one.socket.local_addr().unwrap();
        let other = Port::take(address).await.unwrap();
        let _listener = one.open().unwrap();
        let refused = other.open().unwrap_err().to_string();
        assert!(refused.contains("another process is using the port"), "{refused}");
    }
}
