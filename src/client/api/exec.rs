//! The protocol between a client and a job's worker for `drigs exec`, `drigs shell` and [steps](drigs_core::model::Steps).
//!
//! A frame is a kind (one byte), a payload length (four bytes, big-endian) and the payload. Running jobs outlive upgrades, so kinds
//! and request fields may be added but never changed. Receivers skip the ones that they do not know.

use std::{io, time::Duration};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use drigs_core::model::Millis;

/// Maximum number of input bytes that a client may send before they are acknowledged. The worker can buffer that many, so a
/// command that does not read its input never delays a signal or a disconnect.
pub const STDIN_WINDOW: usize = 2 << 20;
/// How long the job that `drigs shell` submitted waits for the client to connect for the first time. The client may have been
/// killed while the job was queued.
pub const ATTACH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the job that `drigs shell` submitted waits for the client to reconnect, for example through another controller.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a connected `drigs exec` or SSH session tells the job's shell that the job is in use.
pub const IN_USE_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest [`ExecRequest::idle_timeout`]. It spans several of [`IN_USE_INTERVAL`].
pub const MIN_IDLE_TIMEOUT: Millis = Millis::from_secs(2);
/// Exit code when DRIGS itself failed, rather than the user's command. `docker exec` and `timeout` use the same code.
pub const EXEC_FAILED: u8 = 125;
/// The variable with which an SSH client asks for SFTP to start at `HOME` instead of the working directory.
pub const SFTP_AT_HOME: &str = "DRIGS_SFTP_AT_HOME";
pub(crate) const MAX_PAYLOAD: usize = 1 << 20;
const HEADER_LEN: usize = 5;

/// A command to run inside a running job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecRequest {
    pub command: Vec<String>,
    /// Whether the client sends input. If not, a command without a terminal reads end-of-file.
    pub stdin: bool,
    /// Runs the command on a pseudo-terminal, which merges its stdout and stderr.
    pub terminal: Option<Terminal>,
    /// Connects to the terminal of a job that `drigs shell` submitted, instead of running `command`.
    pub attach: bool,
    /// If set, the request runs no single command. It connects to this `srun` step, and creates the step if it does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<StepRequest>,
    /// If set, the request runs no command. It sends this signal to the job's processes on the node that the client is connected
    /// to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signal: Option<SignalRequest>,
    /// Runs an SSH server for one connection on stdin and stdout. `command` is then unused.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ssh: bool,
    /// With `attach`, ends the shell once it has been idle for this long. The worker confirms that with [`Frame::Ready`], which
    /// clients of 0.7.0 wait for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<Millis>,
}

/// Identifies a step: a group of processes that a client starts on a job's nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRequest {
    /// A random id that the client chooses, so that a repeated request creates no second step.
    pub id: Uuid,
    /// The step is killed if its client stays disconnected for this long while the cluster is available. With `None`, the step
    /// waits for as long as the job runs.
    pub abandon_after: Option<Millis>,
}

/// A signal for processes of a running job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SignalRequest {
    /// The Linux signal number.
    pub signal: u8,
    /// Whether the job's own command gets the signal.
    pub command: bool,
    /// Whether the tasks of the job's steps get the signal. In a job that cannot have steps, the command gets it instead.
    pub steps: bool,
    /// If set, only the step with this number gets the signal.
    pub step: Option<u32>,
    /// Whether the signal is sent because the job is being stopped.
    pub is_stop: bool,
}

/// The type and initial size of a pseudo-terminal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terminal {
    /// The value of `TERM`.
    pub term: String,
    pub rows: u16,
    pub columns: u16,
}

/// How a command ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExitStatus {
    /// The exit code as a shell reports it: 128 + N after signal N.
    pub code: u8,
    /// Why DRIGS stopped the command or could not start it; empty if the command ended by itself.
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// Tells the worker daemon that the process that supervises the job is ready to receive a command. A client gets it only as the
    /// first frame after a request with an [`idle_timeout`](ExecRequest::idle_timeout).
    Ready,
    /// The command to run. This is the first frame that the client sends.
    Request(ExecRequest),
    Stdin(Bytes),
    StdinEnd,
    Resize {
        rows: u16,
        columns: u16,
    },
    /// A Linux signal number, for the command's process group.
    Signal(u8),
    Stdout(Bytes),
    Stderr(Bytes),
    /// Acknowledges input: the command has consumed this many more bytes of its stdin.
    StdinAck(u32),
    /// How the command ended. This is the last frame that the worker sends; the client then closes the stream.
    Exit(ExitStatus),
    /// A message between `srun` and a node, with its sequence number. Each side numbers its messages from 0.
    Message(u64, Bytes),
    /// Acknowledges the messages of an `srun` step. The value is the total number of messages received so far.
    Received(u64),
    /// The client's request to end an `srun` step on one node and kill its remaining processes. The worker echoes it to confirm.
    Close,
}

impl ExitStatus {
    pub fn failed(message: impl Into<String>) -> Self {
        ExitStatus { code: EXEC_FAILED, message: message.into() }
    }
}

impl Frame {
    /// Appends the frame to `buffer`.
    pub fn encode(&self, buffer: &mut BytesMut) {
        let mut put = |kind: u8, parts: &[&[u8]]| {
            buffer.put_u8(kind);
            buffer.put_u32(parts.iter().map(|part| part.len() as u32).sum());
            parts.iter().for_each(|part| buffer.put_slice(part));
        };
        match self {
            Frame::Ready => put(0, &[]),
            Frame::Request(request) => {
                put(1, &[&serde_json::to_vec(request).expect("a request contains no maps")])
            }
            Frame::Stdin(bytes) => put(2, &[bytes]),
            Frame::StdinEnd => put(3, &[]),
            Frame::Resize { rows, columns } => {
                put(4, &[&rows.to_be_bytes(), &columns.to_be_bytes()])
            }
            Frame::Signal(signal) => put(5, &[&[*signal]]),
            Frame::Stdout(bytes) => put(6, &[bytes]),
            Frame::Stderr(bytes) => put(7, &[bytes]),
            Frame::StdinAck(count) => put(8, &[&count.to_be_bytes()]),
            Frame::Exit(status) => put(9, &[&[status.code], status.message.as_bytes()]),
            Frame::Message(number, bytes) => put(10, &[&number.to_be_bytes(), bytes]),
            Frame::Received(count) => put(11, &[&count.to_be_bytes()]),
            Frame::Close => put(12, &[]),
        }
    }

    pub fn to_bytes(&self) -> BytesMut {
        let mut buffer = BytesMut::new();
        self.encode(&mut buffer);
        buffer
    }

    /// Removes the first frame from `buffer`. Returns `None` until all of it has arrived.
    pub fn decode(buffer: &mut BytesMut) -> io::Result<Option<Frame>> {
        while let Some(mut header) = buffer.get(..HEADER_LEN) {
            let (kind, length) = (header.get_u8(), header.get_u32() as usize);
            if length > MAX_PAYLOAD {
                return Err(io::Error::other(
                    "a message on a `drigs exec` stream is larger than the limit of 1 MiB",
                ));
            }
            if buffer.len() < HEADER_LEN + length {
                break;
            }
            buffer.advance(HEADER_LEN);
            let mut payload = buffer.split_to(length).freeze();
            return Ok(Some(match kind {
                0 => Frame::Ready,
                1 => Frame::Request(serde_json::from_slice(&payload)?),
                2 => Frame::Stdin(payload),
                3 => Frame::StdinEnd,
                4 => {
                    Frame::Resize { rows: payload.try_get_u16()?, columns: payload.try_get_u16()? }
                }
                5 => Frame::Signal(payload.try_get_u8()?),
                6 => Frame::Stdout(payload),
                7 => Frame::Stderr(payload),
                8 => Frame::StdinAck(payload.try_get_u32()?),
                9 => Frame::Exit(ExitStatus {
                    code: payload.try_get_u8()?,
                    message: String::from_utf8_lossy(&payload).into_owned(),
                }),
                10 => Frame::Message(payload.try_get_u64()?, payload),
                11 => Frame::Received(payload.try_get_u64()?),
                12 => Frame::Close,
                _ => continue,
            }));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(bytes: &[u8]) -> io::Result<Option<Frame>> {
        Frame::decode(&mut BytesMut::from(bytes))
    }

    #[test]
    fn frames_keep_their_encoding_and_may_arrive_in_pieces() {
        let golden: [(Frame, &[u8]); 12] = [
            (Frame::Ready, b"\0\0\0\0\0"),
            (Frame::Stdin(Bytes::from_static(b"\xff\0")), b"\x02\0\0\0\x02\xff\0"),
            (Frame::StdinEnd, b"\x03\0\0\0\0"),
            (Frame::Resize { rows: 24, columns: 258 }, b"\x04\0\0\0\x04\0\x18\x01\x02"),
            (Frame::Signal(15), b"\x05\0\0\0\x01\x0f"),
            (Frame::Stdout("o".into()), b"\x06\0\0\0\x01o"),
            (Frame::Stderr("e".into()), b"\x07\0\0\0\x01e"),
            (Frame::StdinAck(256), b"\x08\0\0\0\x04\0\0\x01\0"),
            (Frame::Exit(ExitStatus::failed("no")), b"\x09\0\0\0\x03\x7dno"),
            (Frame::Message(1, "m".into()), b"\x0a\0\0\0\x09\0\0\0\0\0\0\0\x01m"),
            (Frame::Received(2), b"\x0b\0\0\0\x08\0\0\0\0\0\0\0\x02"),
            (Frame::Close, b"\x0c\0\0\0\0"),
        ];
        for (frame, bytes) in golden {
            assert_eq!(frame.to_bytes(), bytes);
            assert!((0..bytes.len()).all(|end| decode(&bytes[..end]).unwrap().is_none()));
            assert_eq!(decode(bytes).unwrap(), Some(frame));
        }
    }

    #[test]
    fn a_request_keeps_its_encoding() {
        let json = br#"{"command":["sh"],"stdin":true,"terminal":{"term":"xterm","rows":24,"columns":80},"attach":false}"#;
        let frame = Frame::Request(serde_json::from_slice(json).unwrap());
        let bytes = [&[1, 0, 0, 0, json.len() as u8][..], json].concat();
        assert_eq!(frame.to_bytes(), bytes);
        assert_eq!(decode(&bytes).unwrap(), Some(frame));
    }

    #[test]
    fn unknown_frames_are_skipped_and_malformed_ones_are_errors() {
        assert_eq!(decode(b"\x63\0\0\0\x01x\x03\0\0\0\0").unwrap(), Some(Frame::StdinEnd));
        assert!(decode(b"\x02\xff\xff\xff\xff").is_err());
        assert!(decode(b"\x04\0\0\0\x01x").is_err());
    }
}
