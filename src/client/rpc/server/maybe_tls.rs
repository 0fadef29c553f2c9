//! An accepted connection that may use TLS. The handshake runs on first use, so that a slow client does not block the accept
//! loop.

use std::{
    collections::BTreeMap,
    io,
    net::IpAddr,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustls::{AlertDescription, ServerConfig};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{Accept, TlsAcceptor};

use crate::rpc::tls::{self, Tls};

/// Whether a connection is plaintext, encrypted, or encrypted and authenticated with a controller's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// The connection is not encrypted.
    Plain,
    /// The connection uses TLS, but the client has not presented a certificate that identifies it as a controller.
    Encrypted,
    Controller,
}

#[derive(derive_more::Debug)]
#[debug("MaybeTlsStream {{ trust: {trust:?}, .. }}")]
pub struct MaybeTlsStream {
    state: State,
    /// Whether to close the connection if the server is configured for TLS but the client sends plaintext.
    strict: bool,
    trust: Arc<OnceLock<Trust>>,
}

enum State {
    /// The server is waiting for the client's first byte, which shows whether the client uses TLS.
    Detecting(TcpStream, Arc<ServerConfig>),
    Handshaking(Box<Accept<TcpStream>>, Option<IpAddr>),
    Open(Box<dyn Duplex>),
    Closed,
}

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The first byte of a TLS connection: the handshake record type (RFC 8446, 5.1).
const HANDSHAKE: u8 = 22;

/// When each client last rejected this process's certificate for its dates.
static REJECTIONS: Mutex<BTreeMap<IpAddr, Instant>> = Mutex::new(BTreeMap::new());
const REJECTIONS_KEPT: Duration = Duration::from_secs(15);
const MAX_REJECTIONS: usize = 1000;

/// Whether a client at this address has just found the certificate expired or not valid yet. Nothing authenticates that.
pub fn has_rejected_dates(client: IpAddr) -> bool {
    REJECTIONS.lock().get(&client).is_some_and(|at| at.elapsed() < REJECTIONS_KEPT)
}

fn record_rejection(client: Option<IpAddr>, error: &io::Error) {
    let expired = rustls::Error::AlertReceived(AlertDescription::CertificateExpired);
    if error.get_ref().and_then(|it| it.downcast_ref()) == Some(&expired) {
        let mut all = REJECTIONS.lock();
        all.retain(|_, at| at.elapsed() < REJECTIONS_KEPT);
        if all.len() < MAX_REJECTIONS {
            all.extend(client.map(|it| (it, Instant::now())));
        }
    }
}

impl MaybeTlsStream {
    /// Wraps an accepted connection, offering TLS if `config` is set. Plaintext clients are still accepted, so that they can get
    /// a helpful error.
    pub fn new(stream: TcpStream, config: Option<Arc<ServerConfig>>) -> MaybeTlsStream {
        let trust = Arc::new(OnceLock::new());
        let state = match config {
            Some(config) => State::Detecting(stream, config),
            None => {
                let _ = trust.set(Trust::Plain);
                State::Open(Box::new(stream))
            }
        };
        MaybeTlsStream { state, strict: false, trust }
    }

    /// Wraps a connection to an HTTP port. With TLS, a plaintext connection is closed. A controller with the default certificate
    /// accepts one from its own machine, so that local tools and reverse proxies need no CA.
    pub fn http(stream: TcpStream, tls: Option<&Tls>) -> MaybeTlsStream {
        let is_local = stream.peer_addr().is_ok_and(|it| it.ip().to_canonical().is_loopback());
        let strict = !(is_local && tls.is_some_and(Tls::is_derived));
        MaybeTlsStream { strict, ..MaybeTlsStream::new(stream, tls.and_then(Tls::http)) }
    }

    /// Returns a handle for checking later whether the client used TLS and presented a controller certificate. If TLS is
    /// configured, this is known only after the first read from the connection.
    pub fn trust(&self) -> Arc<OnceLock<Trust>> {
        self.trust.clone()
    }

    /// Drives the handshake, and returns the stream when it is complete.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Duplex>>> {
        loop {
            self.state = match std::mem::replace(&mut self.state, State::Closed) {
                State::Detecting(stream, config) => {
                    let mut first = [0];
                    let peeked = stream.poll_peek(cx, &mut ReadBuf::new(&mut first));
                    if peeked.is_pending() {
                        self.state = State::Detecting(stream, config);
                        return Poll::Pending;
                    }
                    ready!(peeked)?;
                    if first == [HANDSHAKE] {
                        let peer = stream.peer_addr().ok().map(|it| it.ip().to_canonical());
                        State::Handshaking(Box::new(TlsAcceptor::from(config).accept(stream)), peer)
                    } else if self.strict {
                        return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
                    } else {
                        let _ = self.trust.set(Trust::Plain);
                        State::Open(Box::new(stream))
                    }
                }
                State::Handshaking(mut accept, peer) => match Pin::new(&mut accept).poll(cx) {
                    Poll::Ready(result) => {
                        let stream = result.inspect_err(|error| record_rejection(peer, error))?;
                        let chain = stream.get_ref().1.peer_certificates();
                        let _ = self.trust.set(match tls::is_controller_chain(chain) {
                            true => Trust::Controller,
                            false => Trust::Encrypted,
                        });
                        State::Open(Box::new(stream))
                    }
                    Poll::Pending => {
                        self.state = State::Handshaking(accept, peer);
                        return Poll::Pending;
                    }
                },
                State::Open(stream) => {
                    self.state = State::Open(stream);
                    break;
                }
                State::Closed => return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
            };
        }
        Poll::Ready(Ok(self.open().expect("the loop ends only when the stream is open")))
    }

    fn open(&mut self) -> Option<Pin<&mut dyn Duplex>> {
        match &mut self.state {
            State::Open(stream) => Some(Pin::new(&mut **stream)),
            State::Detecting(..) | State::Handshaking(..) | State::Closed => None,
        }
    }
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        matches!(&self.state, State::Open(stream) if stream.is_write_vectored())
    }

    /// Flushes the stream. Does nothing before the handshake is complete.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open().map_or(Poll::Ready(Ok(())), |stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open().map_or(Poll::Ready(Ok(())), |stream| stream.poll_shutdown(cx))
    }
}
