//! Notices an `accelerate launch` that will never find the job's other nodes.
//!
//! If its port is taken, Accelerate moves to a rendezvous of its own, but keeps the number of nodes that DRIGS has set
//! (huggingface/accelerate#3576). No variable changes that port.

use std::{fs::File, io, os::unix::fs::FileExt as _, path::Path};

use crate::system::process::{Process, Stat, descendants};
use drigs_client::proc;

const WARNING: &str =
    "is already in use. Accelerate will attempt to launch in a standalone-like mode";
const SCAN_BYTES: u64 = 16 << 10;
pub const MESSAGE: &str = "another program listens on Accelerate's port on this node, so `accelerate launch` would wait for the other nodes in vain. Add `--main_process_port 0` to it";

/// Whether Accelerate has just printed its warning to `output`, and now waits below `root` without any rank.
pub fn is_hung(output: &Path, all: &[Stat], root: Process) -> bool {
    if !tail(output).is_ok_and(|it| memchr::memmem::find(&it, WARNING.as_bytes()).is_some()) {
        return false;
    }
    let mut is_waiting = false;
    for process in descendants(all, &[root], Process::is_there) {
        let Ok(environment) = process.environment() else { continue };
        if environment.get("TORCHELASTIC_RUN_ID").is_some() {
            return false;
        }
        is_waiting |= environment.get("PET_NNODES").is_some_and(|it| it != "1")
            && all.iter().all(|it| it.parent != process.pid)
            && proc::strings(process.pid, "cmdline")
                .is_some_and(|it| it.concat().contains("accelerate"));
    }
    is_waiting
}

fn tail(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut bytes = vec![0; length.min(SCAN_BYTES) as usize];
    file.read_exact_at(&mut bytes, length.saturating_sub(SCAN_BYTES))?;
    Ok(bytes)
}
