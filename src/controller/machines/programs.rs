//! Holds the program of the current upgrade, and serves it or the machine's own. Machines check the hash, so it needs no sync.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
};

use drigs_client::api::machines::{ProgramChunk, files};

const DIRECTORY: &str = "upgrade";
/// Disk space that stays free for the Raft log.
const RESERVE: u64 = 256 << 20;

pub fn write(data_dir: &Path, chunk: &ProgramChunk) -> io::Result<()> {
    let dir = data_dir.join(DIRECTORY);
    if chunk.offset.saturating_add(chunk.data.len() as u64) > ProgramChunk::MAX_PROGRAM_SIZE {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let is_first = chunk.offset == 0;
    if is_first && dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    let disk = rustix::fs::statvfs(data_dir)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < RESERVE {
        return Err(io::ErrorKind::StorageFull.into());
    }
    fs::create_dir_all(&dir)?;
    let file = File::options().write(true).create_new(is_first).open(dir.join(&chunk.program))?;
    file.write_all_at(&chunk.data, chunk.offset)
}

pub fn read(data_dir: &Path, machine_dir: &Path, chunk: ProgramChunk) -> io::Result<ProgramChunk> {
    let file = File::open(machine_dir.join(files::program(&chunk.program)))
        .or_else(|_| File::open(data_dir.join(DIRECTORY).join(&chunk.program)))?;
    let mut data = vec![0; ProgramChunk::SIZE];
    let length = file.read_at(&mut data, chunk.offset)?;
    data.truncate(length);
    Ok(ProgramChunk { data: data.into(), ..chunk })
}
