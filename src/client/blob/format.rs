//! Version 1 of the storage format of a tree: a directory snapshot made of content-addressed chunks.
//!
//! A tree has two byte sequences: the *listing* of its entries, and the *contents* of all its files in the same order. Each is cut
//! into data chunks. Index chunks list the data chunks, and the root chunk lists the index chunks. The listing has no offsets or
//! times, so editing a file changes only the chunks around the edit. Integers are little-endian.
//!
//! ```text
//! root      = "DRIGSTREE" version:u8 entries:u64 stored:u64 listing_indexes:u32 reference*   (the listing's come first)
//! index     = reference{1,1024}
//! reference = blake3:[u8; 32] size:u64 stored:u32
//! data      = 0:u8 bytes | 1:u8 zstd_frame
//! listing   = (kind:u8 path_len:u16 size:u64 path link_target?)*        (a link's size is the length of its target)
//! ```

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, path::PathBuf};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

pub(super) use super::chunk_ref::ChunkRef;
use super::entry::{Entry, Kind, MAX_PATH_LEN};
use super::error::{Error, Result};
use crate::api::blob::MAX_CHUNK_SIZE;
use drigs_core::model::{self, BlobHash, TreeRef};

pub const MAX_INDEX_REFS: usize = 1024;

const MAGIC: &[u8] = b"DRIGSTREE";
const VERSION: u8 = 1;
const ROOT_FIELDS_LEN: usize = 8 + 8 + 4;
pub const REF_LEN: usize = 32 + 8 + 4;
const ENTRY_HEADER_LEN: usize = 1 + 2 + 8;

/// The number and length of the parts of a chunk that show whether it is compressible.
const SAMPLES: usize = 8;
const SAMPLE_LEN: usize = 1024;

const RAW: u8 = 0;
const ZSTD: u8 = 1;

const DIRECTORY: u8 = 0;
const FILE: u8 = 1;
const EXECUTABLE: u8 = 2;
const SYMLINK: u8 = 3;

/// The root hash, size and entry count of a [tree](TreeRef).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    pub root: BlobHash,
    /// The sum of the file sizes, in bytes.
    pub size: u64,
    pub entries: u64,
    /// The compressed size of the files in bytes, as declared by the uploader.
    pub stored: u64,
}

/// A file, directory or link in a stored snapshot, with the offset of its bytes in the concatenation of all the files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    pub entry: Entry,
    pub offset: u64,
}

#[derive(Debug)]
pub struct Root {
    pub entries: u64,
    pub stored: u64,
    pub listing: Vec<ChunkRef>,
    pub contents: Vec<ChunkRef>,
}

impl Summary {
    pub fn tree(self) -> TreeRef {
        TreeRef { root: self.root, size: model::Bytes(self.size) }
    }
}

impl Root {
    pub fn summary(&self, root: BlobHash) -> Summary {
        Summary {
            root,
            size: total_size(&self.contents),
            entries: self.entries,
            stored: self.stored,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u8(VERSION);
        bytes.put_u64_le(self.entries);
        bytes.put_u64_le(self.stored);
        bytes.put_u32_le(self.listing.len() as u32);
        [bytes, encode_refs(&self.listing), encode_refs(&self.contents)].concat()
    }

    pub fn decode(bytes: &[u8]) -> Result<Root> {
        let Some((&version, mut bytes)) = bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first)
        else {
            return Err(Error::Refused("no uploaded directory has the given hash".into()));
        };
        if version != VERSION {
            return Err(Error::Refused(format!(
                "the files are stored in format {version}, but this program reads format {VERSION}; upgrade DRIGS"
            )));
        }
        let truncated = "the index of the stored files (the root chunk) is truncated";
        ensure(bytes.len() >= ROOT_FIELDS_LEN, truncated)?;
        let (entries, stored) = (bytes.get_u64_le(), bytes.get_u64_le());
        let listing_indexes = bytes.get_u32_le() as usize;
        let mut listing = decode_refs(bytes, MAX_INDEX_REFS * MAX_CHUNK_SIZE)?;
        ensure(listing_indexes <= listing.len(), truncated)?;
        let contents = listing.split_off(listing_indexes);
        Ok(Root { entries, stored, listing, contents })
    }
}

pub fn total_size(refs: &[ChunkRef]) -> u64 {
    refs.iter().map(|chunk| chunk.size).sum()
}

pub fn encode_refs(refs: &[ChunkRef]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(refs.len() * REF_LEN);
    for chunk in refs {
        bytes.put_slice(&chunk.hash.0);
        bytes.put_u64_le(chunk.size);
        bytes.put_u32_le(chunk.stored);
    }
    bytes
}

/// Decodes an index chunk, which is a list of data chunks. Fails unless their uncompressed sizes add up to `size`.
pub fn decode_index(bytes: &[u8], size: u64) -> Result<Vec<ChunkRef>> {
    let refs = decode_refs(bytes, MAX_CHUNK_SIZE)?;
    let is_valid = refs.len() <= MAX_INDEX_REFS && total_size(&refs) == size;
    ensure(
        is_valid,
        "an index chunk (a list of data chunks) does not match its recorded size, or has too many entries",
    )?;
    Ok(refs)
}

/// Encodes a data chunk, compressed if that saves at least 3%. A large chunk is tried only if a sample of it shrinks.
pub fn encode_data(data: &[u8], compressor: &mut zstd::bulk::Compressor<'_>) -> Vec<u8> {
    let is_promising = data.len() < 4 * SAMPLES * SAMPLE_LEN || {
        let parts = data.chunks_exact(data.len() / SAMPLES).map(|part| &part[..SAMPLE_LEN]);
        let sample = parts.collect::<Vec<_>>().concat();
        compressor.compress(&sample).is_ok_and(|packed| packed.len() < sample.len())
    };
    match is_promising.then(|| compressor.compress(data)) {
        Some(Ok(packed)) if packed.len() < data.len() - data.len() / 32 => {
            [&[ZSTD], &packed[..]].concat()
        }
        Some(_) | None => [&[RAW], data].concat(),
    }
}

/// Decodes a data chunk that should hold `size` bytes. Never allocates more than that.
pub fn decode_data(chunk: &Bytes, size: u64) -> Result<Bytes> {
    let data = match chunk.first() {
        Some(&RAW) => Some(chunk.slice(1..)),
        Some(&ZSTD) => zstd::bulk::decompress(&chunk[1..], size as usize).ok().map(Bytes::from),
        _ => None,
    };
    data.filter(|data| data.len() as u64 == size)
        .ok_or_else(|| Error::Corrupt("a chunk cannot be decompressed to its recorded size".into()))
}

/// Encodes a validated entry as one record of a snapshot's file listing.
pub fn encode_entry(entry: &Entry) -> Vec<u8> {
    let (kind, target): (u8, &[u8]) = match &entry.kind {
        Kind::Directory => (DIRECTORY, &[]),
        Kind::File { executable: false, .. } => (FILE, &[]),
        Kind::File { executable: true, .. } => (EXECUTABLE, &[]),
        Kind::Symlink { target } => (SYMLINK, target.as_os_str().as_bytes()),
    };
    let path = entry.path.as_os_str().as_bytes();
    let mut bytes = vec![kind];
    bytes.put_u16_le(path.len() as u16);
    bytes.put_u64_le(entry.size() + target.len() as u64);
    bytes.put_slice(path);
    bytes.put_slice(target);
    bytes
}

/// Decodes and removes the first record of `buffer`, which holds part of a snapshot's file listing. Returns `None` if the record is
/// not complete yet.
pub fn decode_entry(buffer: &mut BytesMut) -> Result<Option<Entry>> {
    let Some((mut header, rest)) = buffer.split_at_checked(ENTRY_HEADER_LEN) else {
        return Ok(None);
    };
    let kind = header.get_u8();
    let (path_len, size) = (usize::from(header.get_u16_le()), header.get_u64_le());
    let target_len = if kind == SYMLINK { size } else { 0 };
    ensure(
        target_len <= MAX_PATH_LEN as u64,
        "the target of a stored symbolic link exceeds the maximum path length",
    )?;
    let names_len = path_len + target_len as usize;
    let Some(names) = rest.get(..names_len) else { return Ok(None) };
    let path = PathBuf::from(OsStr::from_bytes(&names[..path_len]));
    let kind = match kind {
        DIRECTORY => Kind::Directory,
        FILE | EXECUTABLE => Kind::File { size, executable: kind == EXECUTABLE },
        SYMLINK => Kind::Symlink { target: OsStr::from_bytes(&names[path_len..]).into() },
        _ => {
            return Err(Error::Corrupt(format!(
                "a stored directory entry has the unknown file type {kind}"
            )));
        }
    };
    buffer.advance(ENTRY_HEADER_LEN + names_len);
    Ok(Some(Entry::new(path, kind)))
}

/// Reports corrupt data unless `condition` holds.
pub fn ensure(condition: bool, problem: &str) -> Result<()> {
    if condition { Ok(()) } else { Err(Error::Corrupt(problem.to_owned())) }
}

pub fn decode_refs(mut bytes: &[u8], max_size: usize) -> Result<Vec<ChunkRef>> {
    ensure(
        bytes.len().is_multiple_of(REF_LEN),
        "the list of a stored file's data chunks is truncated",
    )?;
    let mut refs = Vec::with_capacity(bytes.len() / REF_LEN);
    while !bytes.is_empty() {
        let mut hash = [0; 32];
        bytes.copy_to_slice(&mut hash);
        let (size, stored) = (bytes.get_u64_le(), bytes.get_u32_le());
        ensure(
            (1..=max_size as u64).contains(&size),
            "the recorded size of a data chunk is 0 or above the maximum chunk size",
        )?;
        refs.push(ChunkRef { hash: BlobHash(hash), size, stored });
    }
    Ok(refs)
}
