//! Writes the attempt's [`SPOOL`].

use std::{
    cell::{Cell, RefCell},
    fs::{File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use crate::data::relay::{self, CLIENT, SPOOL};
use crate::system::space::Space;
use drigs_client::api::stdio::Frame;

/// While a connected client lags by this many bytes, the command blocks when it prints.
const MAX_BACKLOG_BYTES: u64 = 32 << 20;
const MAX_FRAME_BYTES: usize = 1 << 20;

/// All processes of the attempt share it.
#[derive(Debug)]
pub struct Spool {
    dir: PathBuf,
    /// `None` once a write has failed. The spool then gets no [`Frame::End`], so the client reports that.
    file: RefCell<Option<File>>,
    /// Whether the spool was over [`MAX_BACKLOG_BYTES`] at the last look.
    is_large: Cell<bool>,
}

impl Spool {
    pub fn create(dir: &Path) -> io::Result<Spool> {
        let file =
            OpenOptions::new().append(true).create(true).mode(0o600).open(dir.join(SPOOL))?;
        Ok(Spool {
            dir: dir.to_owned(),
            file: RefCell::new(Some(file)),
            is_large: Cell::new(false),
        })
    }

    pub fn write_output(&self, is_stderr: bool, bytes: &[u8]) {
        for data in bytes.chunks(MAX_FRAME_BYTES).map(bytes::Bytes::copy_from_slice) {
            self.write(&if is_stderr { Frame::Stderr(data) } else { Frame::Stdout(data) });
        }
    }

    pub fn write(&self, frame: &Frame) {
        let has_failed = |file: &mut File| {
            let (written, unread) = (file.write_all(&frame.encode()), unread_bytes(file));
            self.is_large.set(unread > MAX_BACKLOG_BYTES);
            // A job whose client is gone must not fill the disk.
            let is_too_large = self.is_large.get() && unread > Space::spare_bytes(&self.dir);
            if is_too_large {
                relay::free(file, 0, file.metadata().map_or(0, |it| it.len()));
            }
            written.is_err() || is_too_large
        };
        self.file.borrow_mut().take_if(has_failed);
    }

    /// Whether the command's output must wait for the client.
    pub fn is_backlogged(&self) -> bool {
        let is_large = || {
            self.file
                .borrow()
                .as_ref()
                .is_some_and(|it| unread_bytes(it) > MAX_BACKLOG_BYTES && has_holes(it))
        };
        self.is_large.set(self.is_large.get() && is_large());
        self.is_large.get() && self.has_client()
    }

    pub fn has_client(&self) -> bool {
        File::open(self.dir.join(CLIENT)).is_ok_and(|it| it.try_lock().is_err())
    }
}

fn unread_bytes(file: &File) -> u64 {
    file.metadata().map_or(0, |it| it.len().min(it.blocks() * 512))
}

/// Whether the file system can free what the client has handled. The hole is past the end of the file.
fn has_holes(file: &File) -> bool {
    use rustix::fs::{FallocateFlags, fallocate};
    fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 1 << 40, 4096).is_ok()
}
