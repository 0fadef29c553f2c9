//! The frames of a [`Stdio`](super::stream::StreamTarget::Stdio) stream, which connects `drigs run` to its command's standard streams.
//!
//! A frame is a kind, a number and a length in little-endian order, and that many bytes. The worker sends the attempt's *spool*: a file of
//! frames, which a client can therefore resume at any offset.

use bytes::{Buf as _, Bytes, BytesMut};

use super::error::{ApiError, ErrorKind};

/// Maximum number of bytes of input that a client sends beyond what the command has read.
pub const INPUT_WINDOW: usize = 1 << 20;
const HEADER_BYTES: usize = 13;
const MAX_DATA_BYTES: usize = 8 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// From the client: it has handled the spool up to this offset. The first frame says where the worker starts.
    Handled(u64),
    /// From the client: input, with its offset.
    Input(u64, Bytes),
    /// From the client: the input has this length.
    InputEnd(u64),
    Stdout(Bytes),
    Stderr(Bytes),
    /// The command has read this many bytes of its input in all.
    Consumed(u64),
    /// The spool is whole.
    End,
}

impl Frame {
    pub fn encode(&self) -> Vec<u8> {
        let (kind, number, data): (u8, u64, &[u8]) = match self {
            Frame::Handled(offset) => (1, *offset, &[]),
            Frame::Input(offset, data) => (2, *offset, data),
            Frame::InputEnd(length) => (3, *length, &[]),
            Frame::Stdout(data) => (4, 0, data),
            Frame::Stderr(data) => (5, 0, data),
            Frame::Consumed(count) => (6, *count, &[]),
            Frame::End => (7, 0, &[]),
        };
        [&[kind][..], &number.to_le_bytes(), &(data.len() as u32).to_le_bytes(), data].concat()
    }

    /// Removes the first frame from `buffer`, if all of it is there.
    ///
    /// # Errors
    /// The bytes are no frame, as in a part of a spool that was freed.
    pub fn take(buffer: &mut BytesMut) -> Result<Option<Frame>, ApiError> {
        let Some(mut header) = buffer.get(..HEADER_BYTES) else { return Ok(None) };
        let (kind, number, length) =
            (header.get_u8(), header.get_u64_le(), header.get_u32_le() as usize);
        if !(1..=7).contains(&kind) || length > MAX_DATA_BYTES {
            return Err(ApiError::new(ErrorKind::NotFound, "the worker no longer has all of it"));
        }
        if buffer.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        let data = buffer.split_to(HEADER_BYTES + length).freeze().slice(HEADER_BYTES..);
        Ok(Some(match kind {
            1 => Frame::Handled(number),
            2 => Frame::Input(number, data),
            3 => Frame::InputEnd(number),
            4 => Frame::Stdout(data),
            5 => Frame::Stderr(data),
            6 => Frame::Consumed(number),
            _ => Frame::End,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_survive_any_split_and_zeros_are_no_frame() {
        let data = Bytes::from_static(b"a\0b");
        let frames = [
            Frame::Handled(1),
            Frame::Input(2, data.clone()),
            Frame::InputEnd(5),
            Frame::Stdout(data.clone()),
            Frame::Stderr(data),
            Frame::Consumed(3),
            Frame::End,
        ];
        let (mut buffer, mut read) = (BytesMut::new(), Vec::new());
        for byte in frames.iter().flat_map(Frame::encode) {
            buffer.extend([byte]);
            read.extend(Frame::take(&mut buffer).unwrap());
        }
        assert_eq!(read, frames);
        assert!(Frame::take(&mut BytesMut::zeroed(64)).is_err());
    }
}
