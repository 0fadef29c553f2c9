//! Limits, timeouts and headers shared by gRPC clients and servers.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use tonic::{
    metadata::{Ascii, MetadataValue},
    transport::Endpoint,
};

use crate::api::{ApiError, ErrorKind};

/// Maximum size of a gRPC message in bytes. The limit for a job spec is separate and much lower.
pub(super) const MESSAGE_LIMIT: usize = 16 << 20;
/// Interval between keepalive pings. A connection is closed if a ping gets no reply within [`KEEPALIVE_TIMEOUT`]. Without pings,
/// a peer that lost power would look alive for 15 minutes.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Keepalive timeout of connections that carry streams or files. Their pings can queue behind megabytes of data, and an interactive
/// session should survive a short network outage.
pub(super) const SLOW_LINK_TIMEOUT: Duration = Duration::from_secs(60);
/// HTTP/2 flow control windows in bytes: the most unread data that a receiver buffers for one call, and for one connection.
pub(super) const STREAM_WINDOW: u32 = 2 << 20;
pub(super) const CONNECTION_WINDOW: u32 = 4 << 20;
/// Maximum size of an HTTP/2 frame in bytes. The default of 16 KiB costs a system call for every 16 KiB of bulk data.
pub(super) const MAX_HTTP2_FRAME: u32 = 256 << 10;
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Request header on a call that one controller forwards to another. The receiver must not forward the call again.
pub(super) const FORWARDED_HEADER: &str = "drigs-passed-on";
/// Response header with the comma-separated addresses of all controllers.
pub(super) const MEMBERS_HEADER: &str = "drigs-members";

/// Returns the gRPC endpoint for `address`.
///
/// # Errors
/// `address` is not `host:port`.
pub(super) fn endpoint(address: &str) -> Result<Endpoint, ApiError> {
    check_address(address)?;
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| ApiError::new(ErrorKind::Invalid, format!("`{address}`: {error}")))?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true))
}

/// Validates the syntax of a controller address.
///
/// # Errors
/// `address` is not `host:port`.
pub(super) fn check_address(address: &str) -> Result<(), ApiError> {
    let port = |(host, port): (&str, &str)| port.parse::<u16>().ok().filter(|_| !host.is_empty());
    match address.rsplit_once(':').and_then(port) {
        Some(1..) if !address.contains(['/', ' ', '@']) => Ok(()),
        Some(_) | None => Err(ApiError::new(
            ErrorKind::Invalid,
            format!(
                "invalid controller address `{address}`: expected HOST:PORT, such as 10.0.0.5:7070"
            ),
        )),
    }
}

/// Returns the `authorization` header value for `token`.
///
/// # Errors
/// The token contains characters that are invalid in a header.
pub(super) fn bearer(token: &str) -> Result<MetadataValue<Ascii>, ApiError> {
    let mut value = MetadataValue::try_from(format!("Bearer {token}")).map_err(|_| {
        let message = "the token contains a line break or another invalid character";
        ApiError::new(ErrorKind::Invalid, message)
    })?;
    value.set_sensitive(true);
    Ok(value)
}

/// Ends `stream` after its first error, because later items cannot be trusted.
pub(super) fn until_error<T: Send + 'static>(
    stream: impl Stream<Item = Result<T, ApiError>> + Send + 'static,
) -> impl Stream<Item = Result<T, ApiError>> + Send + 'static {
    stream::unfold(Some(Box::pin(stream)), |stream| async {
        let mut stream = stream?;
        let item = stream.next().await?;
        let rest = item.is_ok().then_some(stream);
        Some((item, rest))
    })
    .fuse()
}
