//! Takes backups while the controller is running.
//!
//! A backup needs temporary disk space. To keep the disk from filling up, only one runs at a time, it must leave space for the
//! Raft log, and a stalled download times out.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use tokio::{runtime::Handle, sync::mpsc, time::timeout};

use crate::raft::{Config, offline::origin, state_machine::StateMachine};
use crate::store::backup;

/// Number of backup chunks buffered for a slow client.
const BUFFERED_CHUNKS: usize = 4;
const CHUNK_BYTES: usize = 256 << 10;

/// A writer that sends its bytes to a channel in chunks.
struct ChannelWriter {
    chunks: mpsc::Sender<io::Result<Bytes>>,
    buffer: Vec<u8>,
    /// Time allowed for the client to read one chunk.
    timeout: Duration,
    runtime: Handle,
}

/// Takes backups of a running replica, one at a time.
#[derive(Clone)]
pub struct Backups {
    config: Arc<Config>,
    state_machine: StateMachine,
    lock: Arc<tokio::sync::Mutex<()>>,
}

impl Backups {
    pub fn new(config: Arc<Config>, state_machine: StateMachine) -> Self {
        Backups { config, state_machine, lock: Arc::default() }
    }

    /// Starts streaming a backup. Returns `None` if another backup is in progress.
    pub fn stream(&self) -> Option<mpsc::Receiver<io::Result<Bytes>>> {
        let guard = self.lock.clone().try_lock_owned().ok()?;
        let (chunks, receiver) = mpsc::channel(BUFFERED_CHUNKS);
        let mut out = ChannelWriter {
            chunks: chunks.clone(),
            buffer: Vec::with_capacity(CHUNK_BYTES),
            timeout: self.config.reader_patience,
            runtime: Handle::current(),
        };
        let this = self.clone();
        let writing = drigs_client::spawn_blocking(move || {
            let _guard = guard;
            this.write_backup(&mut out)
        });
        // The task exits when the backup completes, its error is delivered or the client disconnects.
        drigs_client::spawn(async move {
            if let Ok(Err(error)) = writing.await {
                let _ = chunks.send(Err(io::Error::other(error.to_string()))).await;
            }
        });
        Some(receiver)
    }

    fn write_backup(&self, out: &mut ChannelWriter) -> anyhow::Result<()> {
        let snapshot = self.state_machine.snapshot()?;
        snapshot.check_free_space(&self.config.data_dir, 1)?;
        backup::write(snapshot, &self.state_machine.temp_path(), origin(self.config.node_id), out)?;
        Ok(())
    }

    pub async fn save(&self, dir: PathBuf, keep: usize) -> anyhow::Result<Option<PathBuf>> {
        let _guard = self.lock.lock().await;
        let this = self.clone();
        self.config.hands.blocking(move || this.save_blocking(&dir, keep)).await?
    }

    fn save_blocking(&self, dir: &Path, keep: usize) -> anyhow::Result<Option<PathBuf>> {
        fs::create_dir_all(dir)?;
        backup::keep_newest(dir, keep)?;
        let snapshot = self.state_machine.snapshot()?;
        let Some(position) = snapshot.applied().position else { return Ok(None) };
        let name = format!("{:020}-{:020}.drigs", position.term, position.index);
        let target = dir.join(name);
        if target.exists() {
            return Ok(None);
        }
        // Space is needed for the database copy and for the backup file.
        snapshot.check_free_space(dir, 2)?;
        backup::save(snapshot, &target, origin(self.config.node_id))?;
        backup::keep_newest(dir, keep)?;
        Ok(Some(target))
    }
}

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES)).into();
        let sending = timeout(self.timeout, self.chunks.send(Ok(chunk)));
        let sent = self.runtime.block_on(sending).map_err(|_| {
            io::Error::new(io::ErrorKind::TimedOut, "the client stopped reading the backup")
        })?;
        sent.map_err(|_| {
            io::Error::new(io::ErrorKind::BrokenPipe, "the backup client disconnected")
        })
    }
}
