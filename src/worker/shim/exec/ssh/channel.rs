//! Copies between an SSH channel and a descriptor, within the channel's flow control.

use std::io;

use bytes::BytesMut;
use russh::{ChannelMsg, ChannelReadHalf, ChannelWriteHalf, server::Msg};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::shim::exec::connection::READ_BYTES;

/// The type of a channel's extended data that carries stderr (RFC 4254, section 5.2).
pub const STDERR: u32 = 1;

/// Writes the client's data to `sink` until that data ends or a write fails. Then closes `sink`.
pub async fn receive(channel: &mut ChannelReadHalf, mut sink: impl AsyncWrite + Unpin) {
    while let Some(message) = channel.wait().await {
        let has_ended = match message {
            ChannelMsg::Data { data } => sink.write_all(&data).await.is_err(),
            other => matches!(other, ChannelMsg::Eof | ChannelMsg::Close),
        };
        if has_ended {
            break;
        }
    }
    let _ = sink.shutdown().await;
}

/// Discards the client's messages until the channel is closed.
pub async fn closed(channel: &mut ChannelReadHalf) {
    while channel.wait().await.is_some() {}
}

/// Sends everything from `source` to the client: as extended data of the type `extended`, or else as ordinary data.
pub async fn send(
    mut source: impl AsyncRead + Unpin,
    channel: &ChannelWriteHalf<Msg>,
    extended: Option<u32>,
) -> io::Result<()> {
    let mut buffer = BytesMut::with_capacity(READ_BYTES);
    while source.read_buf(&mut buffer).await? > 0 {
        let data = buffer.split().freeze();
        let sent = match extended {
            Some(kind) => channel.extended_data_bytes(kind, data).await,
            None => channel.data_bytes(data).await,
        };
        sent.map_err(io::Error::other)?;
        buffer.reserve(READ_BYTES / 2);
    }
    Ok(())
}
