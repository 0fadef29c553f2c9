//! Server connections that can be aborted. Otherwise a peer with an open stream would keep its connection after shutdown, and
//! never notice that the server is gone.

use std::{
    future::Future,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures::Stream;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    time::{Instant, Sleep, sleep},
};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::{Request, transport::server::Connected};
use tracing::warn;

use crate::rpc::{
    peer::Peer,
    server::maybe_tls::{MaybeTlsStream, Trust},
    tls::Tls,
    transport::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT},
};

/// Delay after a failed `accept`, which usually means that the process is briefly out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Length of the HTTP/2 connection preface (RFC 9113, 3.4). After the preface, keepalive pings detect dead peers.
const PREFACE_BYTES: usize = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len();

/// Returns a stream of the connections that `listener` accepts. A client that does not start speaking HTTP/2 within `timeout` is
/// disconnected. At shutdown, the stream closes the listener, and signals this to the caller by triggering the cancellation token
/// `closed`.
pub fn accept(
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
        let (closed, abort, tls) = (closed.clone(), abort.child_token(), tls.clone());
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

pub struct Connection {
    wire: MaybeTlsStream,
    caller: Caller,
    aborted: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The deadline for the client's opening HTTP/2 bytes (the preface), and how many have arrived. `None` once all have.
    preface: Option<PendingPreface>,
    keepalive: Keepalive,
}

/// The server's handle for one client connection: it identifies the client, and can close the connection.
#[derive(Clone)]
pub struct Caller {
    pub address: Option<SocketAddr>,
    peer: Peer,
    trust: Arc<OnceLock<Trust>>,
    abort: CancellationToken,
    is_slow_link: Arc<AtomicBool>,
}

/// Detects a peer that has stopped answering pings. The HTTP/2 server can do that too, but only with one timeout for all connections.
struct Keepalive {
    last_read: Instant,
    timer: Pin<Box<Sleep>>,
    /// Whether the peer has been silent long enough to be sent a keepalive ping, and has not answered yet.
    awaits_reply: bool,
}

impl Keepalive {
    fn new() -> Keepalive {
        let timer = Box::pin(sleep(KEEPALIVE_INTERVAL));
        Keepalive { last_read: Instant::now(), timer, awaits_reply: false }
    }

    fn record_read(&mut self) {
        self.last_read = Instant::now();
        self.awaits_reply = false;
    }

    /// Whether the peer has failed to answer a keepalive ping in time. If not, schedules a wake-up for the next check.
    fn has_expired(&mut self, cx: &mut Context<'_>) -> bool {
        while self.timer.as_mut().poll(cx).is_ready() {
            if self.awaits_reply {
                return true;
            }
            let (now, ping_due) = (Instant::now(), self.last_read + KEEPALIVE_INTERVAL);
            self.awaits_reply = now >= ping_due;
            // The reply's time counts from now, so that a pause of this process does not disconnect its peers.
            let next = if self.awaits_reply { now + KEEPALIVE_TIMEOUT } else { ping_due };
            self.timer.as_mut().reset(next);
        }
        false
    }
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
        let caller =
            Caller { address, peer, trust: wire.trust(), abort, is_slow_link: Arc::default() };
        Connection { wire, caller, aborted, preface: Some(preface), keepalive: Keepalive::new() }
    }

    fn check_aborted(&self) -> io::Result<()> {
        if self.caller.abort.is_cancelled() {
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
        if polled.is_ready() {
            self.keepalive.record_read();
        }
        if let Some(preface) = &mut self.preface {
            preface.read += buffer.filled().len() - before;
            if preface.read >= PREFACE_BYTES {
                self.preface = None;
            } else if preface.deadline.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        } else if polled.is_pending()
            && !self.caller.is_slow_link.load(Ordering::Relaxed)
            && self.keepalive.has_expired(cx)
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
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

    /// Raises the connection's keepalive timeout from seconds to a minute.
    pub fn allow_slow_link(&self) {
        self.is_slow_link.store(true, Ordering::Relaxed);
    }

    /// Closes the connection, with all its calls.
    pub fn disconnect(&self) {
        self.abort.cancel();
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
    async fn a_silent_peer_is_disconnected_unless_its_link_may_be_slow() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = async || {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            client.write_all(&[0; PREFACE_BYTES]).await.unwrap();
            let (timeout, abort) = (Duration::from_secs(60), CancellationToken::new());
            let mut server =
                Connection::new(next(&listener).await, Peer::default(), None, timeout, abort);
            server.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
            (client, server)
        };
        let ((_slow_client, mut slow), (_client, mut normal)) = (connect().await, connect().await);
        slow.caller.allow_slow_link();
        tokio::select! {
            biased;
            read = slow.read_u8() => panic!("the slow link must stay open: {read:?}"),
            read = normal.read_u8() => assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut),
        }
        slow.caller.disconnect();
        assert_eq!(slow.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn the_preface_timeout_applies_only_before_the_preface() {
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
