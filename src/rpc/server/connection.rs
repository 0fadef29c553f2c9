//! Server connections that can be aborted. Otherwise a peer with an open stream would keep its connection after shutdown, and
//! never notice that the server is gone.

use std::{
    future::Future,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Duration,
};

use futures::Stream;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    time::{Sleep, sleep},
};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::{Request, transport::server::Connected};
use tracing::warn;

use crate::rpc::{
    peer::Peer,
    server::maybe_tls::{MaybeTlsStream, Trust},
    tls::Tls,
};

/// Delay after a failed `accept`, which usually means that the process is briefly out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Length of the HTTP/2 connection preface (RFC 9113, 3.4). After the preface, keepalive pings detect dead peers.
const PREFACE_BYTES: usize = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len();

/// Accepts connections until shutdown, then closes the port and signals that through the `closed` token. A connection that does
/// not send the HTTP/2 preface within `timeout` is closed.
pub(crate) fn accept(
    listener: TcpListener,
    tls: Option<Tls>,
    look_up_uids: bool,
    timeout: Duration,
    shutdown: impl Future<Output = ()> + Send + 'static,
    closed: CancellationToken,
    abort: CancellationToken,
) -> impl Stream<Item = io::Result<Connection>> {
    let open = (listener, Box::pin(shutdown));
    futures::stream::unfold(Some(open), move |open| {
        let (closed, abort, tls) = (closed.clone(), abort.clone(), tls.clone());
        async move {
            let (listener, mut shutdown) = open?;
            let accepted = tokio::select! {
                () = &mut shutdown => None,
                stream = next(&listener) => Some(stream),
            };
            let Some(stream) = accepted else {
                drop(listener);
                closed.cancel();
                return None;
            };
            let peer = Peer::accepted(&stream, look_up_uids);
            Some((
                Ok(Connection::new(stream, peer, tls.as_ref(), timeout, abort)),
                Some((listener, shutdown)),
            ))
        }
    })
}

async fn next(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => {
                warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

pub(crate) struct Connection {
    wire: MaybeTlsStream,
    caller: Caller,
    abort: CancellationToken,
    aborted: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The deadline for the client's opening HTTP/2 bytes (the preface), and how many have arrived. `None` once all have.
    preface: Option<PendingPreface>,
}

/// The client end of a connection.
#[derive(Clone)]
pub(crate) struct Caller {
    pub address: Option<SocketAddr>,
    peer: Peer,
    trust: Arc<OnceLock<Trust>>,
}

struct PendingPreface {
    deadline: Pin<Box<Sleep>>,
    read: usize,
}

impl Connection {
    fn new(
        stream: TcpStream,
        peer: Peer,
        tls: Option<&Tls>,
        timeout: Duration,
        abort: CancellationToken,
    ) -> Self {
        if let Err(error) = stream.set_nodelay(true) {
            warn!(%error, "cannot set TCP_NODELAY; responses on this connection may be delayed");
        }
        let preface = PendingPreface { deadline: Box::pin(sleep(timeout)), read: 0 };
        let aborted = Box::pin(abort.clone().cancelled_owned());
        let address = stream.peer_addr().ok();
        let wire = MaybeTlsStream::new(stream, tls.and_then(Tls::grpc));
        let caller = Caller { address, peer, trust: wire.trust() };
        Connection { wire, caller, aborted, abort, preface: Some(preface) }
    }

    fn check_aborted(&self) -> io::Result<()> {
        if self.abort.is_cancelled() {
            Err(io::ErrorKind::ConnectionAborted.into())
        } else {
            Ok(())
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.aborted.as_mut().poll(cx).is_ready() {
            return Poll::Ready(self.check_aborted());
        }
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.wire).poll_read(cx, buffer);
        if let Some(preface) = &mut self.preface {
            preface.read += buffer.filled().len() - before;
            if preface.read >= PREFACE_BYTES {
                self.preface = None;
            } else if preface.deadline.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
        polled
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_aborted()?;
        Pin::new(&mut self.wire).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_aborted()?;
        Pin::new(&mut self.wire).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.wire.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_aborted()?;
        Pin::new(&mut self.wire).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl Caller {
    /// Returns the connection that `call` arrived on, or `None` on a simulated network.
    pub fn of<T>(call: &Request<T>) -> Option<&Caller> {
        call.extensions().get()
    }

    /// Returns the address and uid of the client that made `call`.
    pub fn peer_of<T>(call: &Request<T>) -> Peer {
        let has_header = |name: &str| call.metadata().contains_key(name);
        Caller::of(call).map(|caller| caller.peer(has_header)).unwrap_or_default()
    }

    /// Returns the caller's address and uid for one call. A call with an `Origin` header is marked cross-origin, and so needs a
    /// token: the gRPC port serves no web pages, so a browser must have sent it for another site.
    pub fn peer(&self, has_header: impl Fn(&str) -> bool) -> Peer {
        Peer { cross_origin: has_header("origin"), ..self.peer }.without_proxy_uid(has_header)
    }

    pub fn trust(&self) -> Trust {
        self.trust.get().copied().unwrap_or(Trust::Plain)
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn connections_time_out_only_before_the_preface() {
        let timeout = Duration::from_millis(200);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (closed, abort) = (CancellationToken::new(), CancellationToken::new());
        let accepted =
            accept(listener, None, false, timeout, std::future::pending(), closed, abort);
        tokio::pin!(accepted);
        let mut buffer = [0; PREFACE_BYTES];

        let mut silent = TcpStream::connect(address).await.unwrap();
        let mut server = accepted.next().await.unwrap().unwrap();
        silent.write_all(b"PRI").await.unwrap();
        let error = server.read_exact(&mut buffer).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);

        let mut client = TcpStream::connect(address).await.unwrap();
        let mut server = accepted.next().await.unwrap().unwrap();
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        server.read_exact(&mut buffer).await.unwrap();
        let idle = tokio::time::timeout(timeout * 2, server.read_u8()).await;
        assert!(idle.is_err(), "an idle connection must stay open");
        client.write_all(b"!").await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), b'!');
    }
}
