//! Makes the results of an attempt that has exited independent of the jobs that follow it on its GPUs.

use std::{
    fs::{self, File},
    io::{self, BufReader, BufWriter, Read},
    path::Path,
};

use super::{artifacts, plan::Plan, snapshots::location::Setup, user::io_error};
use crate::data::attempt_dir::{AttemptDir, create_private};
use crate::system::{space::Space, tree};
use drigs_client::blob::{self, Entry, Limits, Sink, TarWriter, Walked};

/// A copy of artifacts that are outside the attempt's directory, where another job could replace them. It is deleted when the attempt is archived.
pub const ARCHIVE: &str = "artifacts.tar";
/// The [`Walked`] of the archive. It is written last.
const RECORD: &str = "artifacts.json";
/// Upper bound for the space that an entry with an ordinary path takes besides its contents.
const ENTRY_OVERHEAD: u64 = 2048;

/// Whether only this task writes where its artifacts are.
pub fn has_own_artifacts(dir: &AttemptDir, plan: &Plan) -> bool {
    plan.artifacts.is_empty()
        || plan.working_dir.as_ref().is_some_and(|it| it.starts_with(dir.path()))
}

/// Like [`has_own_artifacts`], for the checkpoints. Blocks.
pub fn has_own_checkpoints(dir: &AttemptDir, plan: &Plan) -> bool {
    plan.checkpoint_dir
        .as_ref()
        .is_none_or(|it| it.starts_with(dir.path()) || Setup::read(dir).task_dir.is_some())
}

/// Whether the disk has room for another job that writes as much. The attempt's files cannot be evicted before their upload. Blocks.
pub fn leaves_room(dir: &AttemptDir, plan: &Plan) -> bool {
    let size = |path: &Path| tree::usage(path).map_or(0, |it| it.bytes);
    let checkpoints = plan
        .checkpoint_dir
        .as_deref()
        .filter(|it| !it.starts_with(dir.files()) && has_own_checkpoints(dir, plan));
    size(&dir.files()) + checkpoints.map_or(0, size) < Space::spare_bytes(dir.path())
}

/// Copies the artifacts, unless that was done before the agent restarted. Fails if they need over a third of the spare disk space.
pub async fn copy(dir: &AttemptDir, plan: &Plan) -> blob::Result<()> {
    let (dir, plan) = (dir.clone(), plan.clone());
    blob::on_thread(move || {
        if dir.read_record::<Walked>(RECORD).is_some() {
            return Ok(());
        }
        let file =
            create_private(&dir.path().join(ARCHIVE)).map_err(io_error("create", ARCHIVE))?;
        let mut left = Space::spare_bytes(dir.path()) / 3;
        // This thread gets the rights of the job's user.
        let write = move || {
            let mut out = BufWriter::with_capacity(1 << 20, file);
            let mut archive = TarWriter::new(&mut out);
            let walked = artifacts::read(plan, &mut |entry: &Entry, contents: &mut dyn Read| {
                let full = || io_error("copy", &entry.path)(io::ErrorKind::StorageFull.into());
                left = left
                    .checked_sub(entry.size().saturating_add(ENTRY_OVERHEAD))
                    .ok_or_else(full)?;
                archive.add(entry, contents)
            })?;
            archive.finish().map(|()| walked)
        };
        let written = std::thread::Builder::new().spawn(write).map_err(io_error("write", ARCHIVE));
        let walked = written.and_then(|it| it.join().unwrap_or(Err(blob::Error::Cancelled)));
        walked
            .and_then(|it| dir.write_record(RECORD, &it).map_err(io_error("write", RECORD)))
            .inspect_err(|_| _ = fs::remove_file(dir.path().join(ARCHIVE)))
    })
    .await
}

/// Like [`artifacts::read`], but from the [`copy`] if there is one.
pub fn read(dir: &AttemptDir, plan: Plan, sink: &mut dyn Sink) -> blob::Result<Walked> {
    let Some(walked) = dir.read_record(RECORD) else { return artifacts::read(plan, sink) };
    let file = File::open(dir.path().join(ARCHIVE)).map_err(io_error("open", ARCHIVE))?;
    blob::read_tar(&mut BufReader::new(file), Limits::with_size(u64::MAX), sink).map(|()| walked)
}
