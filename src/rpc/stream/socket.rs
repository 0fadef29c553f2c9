//! The TCP connection at either end of a forwarded port.

use std::{io, time::Duration};

use rustix::net::sockopt::set_socket_linger;
use tokio::net::TcpStream;

use crate::api::{
    ApiError,
    stream::{Duplex, api_error},
};

/// A TCP connection that is reset unless its stream ends normally, even if this process is killed. The program at its other end
/// therefore never mistakes truncated data for complete data.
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
