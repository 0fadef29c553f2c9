//! The TCP socket at the client's or the job's end of a `drigs port-forward` tunnel.

use std::{io, time::Duration};

use rustix::net::sockopt::set_socket_linger;
use tokio::net::TcpStream;

use crate::api::{
    ApiError,
    stream::{Duplex, api_error},
};

/// A forwarded TCP connection that closes with a reset (RST) unless the transfer ends normally, even if this process is killed. The
/// program at its other end therefore never mistakes truncated data for complete data.
pub struct ForwardedSocket(TcpStream);

impl ForwardedSocket {
    pub fn new(socket: TcpStream) -> io::Result<ForwardedSocket> {
        socket.set_nodelay(true)?;
        set_socket_linger(&socket, Some(Duration::ZERO))?;
        Ok(ForwardedSocket(socket))
    }

    /// Copies between the connection and `stream` until both directions have ended.
    ///
    /// # Errors
    /// The stream was aborted, or the connection failed.
    pub async fn splice(mut self, stream: &Duplex) -> Result<(), ApiError> {
        let (mut reader, mut writer) = self.0.split();
        stream.splice(&mut reader, &mut writer).await?;
        set_socket_linger(&self.0, None).map_err(|error| api_error(error.into()))
    }
}
