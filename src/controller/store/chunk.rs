//! Splits a snapshot file into independently compressed chunks for transfer, and reassembles and verifies it.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    path::Path,
};

use bytes::Bytes;

use crate::store::disk;

/// Maximum uncompressed size of a snapshot chunk.
pub const CHUNK_BYTES: usize = 1 << 20;
/// zstd level, chosen for speed. The database compresses well at any level.
const ZSTD_LEVEL: i32 = 1;

/// Reads a file as a sequence of compressed chunks.
#[derive(Debug)]
pub struct ChunkReader {
    file: File,
    hasher: blake3::Hasher,
    length: u64,
}

impl ChunkReader {
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(ChunkReader { file: File::open(path)?, hasher: blake3::Hasher::new(), length: 0 })
    }

    /// Returns the next compressed chunk, or `None` at the end of the file.
    pub fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let mut raw = Vec::with_capacity(CHUNK_BYTES);
        (&mut self.file).take(CHUNK_BYTES as u64).read_to_end(&mut raw)?;
        if raw.is_empty() {
            return Ok(None);
        }
        self.hasher.update(&raw);
        self.length += raw.len() as u64;
        Ok(Some(zstd::bulk::compress(&raw, ZSTD_LEVEL)?.into()))
    }

    pub fn end(&self) -> (u64, [u8; 32]) {
        (self.length, *self.hasher.finalize().as_bytes())
    }
}

/// Reassembles a file from compressed chunks.
#[derive(Debug)]
pub struct ChunkWriter {
    file: File,
    hasher: blake3::Hasher,
    length: u64,
}

impl ChunkWriter {
    pub fn create(path: &Path) -> io::Result<Self> {
        Ok(ChunkWriter { file: disk::create(path)?, hasher: blake3::Hasher::new(), length: 0 })
    }

    pub fn add(&mut self, chunk: &[u8]) -> io::Result<()> {
        let raw = zstd::bulk::decompress(chunk, CHUNK_BYTES)?;
        self.hasher.update(&raw);
        self.length += raw.len() as u64;
        self.file.write_all(&raw)
    }

    /// Verifies the file's length and hash, then syncs it to disk.
    pub fn finish(self, length: u64, hash: &[u8]) -> io::Result<()> {
        if self.length != length || self.hasher.finalize().as_bytes() != hash {
            return Err(io::Error::other("the snapshot was damaged in transfer"));
        }
        self.file.sync_all()
    }
}
