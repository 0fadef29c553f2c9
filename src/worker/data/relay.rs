//! The files through which the shim and the agent relay an attempt's standard streams to `drigs run`. Both keep no other state, so the
//! agent can restart.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write as _},
    path::Path,
    time::Duration,
};

use rustix::fs::{FallocateFlags, fallocate};
use serde::{Deserialize, Serialize};

use drigs_client::api::stdio::Frame;

/// The [frames](Frame) for the client, which the shim appends. The agent frees those that the client has handled.
pub const SPOOL: &str = "relay-spool";
/// The input, which the agent writes at its offsets. The shim frees what it has passed on.
pub const INPUT: &str = "relay-input";
/// Holds the length of the input, once the client has sent all of it.
pub const INPUT_END: &str = "relay-input-end";
/// The agent holds a lock on this file while a client is connected.
pub const CLIENT: &str = "relay-client";
/// Time without a client after which a command that waits for input fails.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(20);
/// Space is freed in pieces of this size, so a small spool stays whole for a repeated submission.
const PIECE_BYTES: u64 = 4 << 20;

/// The streams that an attempt relays on this worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relayed {
    pub stdin: bool,
    pub stdout: bool,
    /// Whether stderr is relayed separately. Otherwise it is part of stdout.
    pub stderr: bool,
}

/// Frees the whole pieces of `file` between the offsets `from` and `to`, if its file system can.
pub fn free(file: &File, from: u64, to: u64) {
    let [from, to] = [from, to].map(|it| it / PIECE_BYTES * PIECE_BYTES);
    if from < to {
        let _ = fallocate(
            file,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            from,
            to - from,
        );
    }
}

/// Adds a line of DRIGS's own to the stderr of the attempt whose directory is `dir`, if that is relayed.
pub fn append_notice(dir: &Path, line: &str) -> io::Result<()> {
    let frame = Frame::Stderr(line.to_owned().into()).encode();
    OpenOptions::new().append(true).open(dir.join(SPOOL))?.write_all(&frame)
}
