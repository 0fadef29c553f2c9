//! Splits files into the compressed, content-addressed chunks that make up a [tree](drigs_core::model::TreeRef).
//!
//! Readers do not depend on the chunk sizes or the compression level. Changing them only makes the next upload send everything.

use std::io::Read;

use bytes::Bytes;
use fastcdc::v2020::FastCDC;

use super::chunk_ref::Packed;
use super::entry::{Entry, Sink, Validator, copy_contents};
use super::error::{Error, Result};
use super::format::{self, ChunkRef, MAX_INDEX_REFS, Root, Summary};
use crate::api::blob::MAX_CHUNK_SIZE;
use drigs_core::model::BlobHash;

/// Target size, in bytes, of the chunks into which file contents are split. Larger chunks mean more data to upload again after a
/// file is edited. Smaller chunks mean more hashes (32 bytes each) to send when asking the store which chunks it already has.
const CONTENTS_CHUNK_SIZE: usize = 128 << 10;
const LISTING_CHUNK_SIZE: usize = 32 << 10;
const MIN_INDEX_REFS: usize = 64;
const ZSTD_LEVEL: i32 = 3;

/// A chunk that is ready to upload.
pub struct Chunk {
    pub hash: BlobHash,
    pub bytes: Bytes,
    /// The number of uncompressed bytes in the chunk, for progress reports.
    pub input_len: u64,
}

/// Builds a directory snapshot from the files that are added to it, and passes each finished chunk to a callback.
pub struct Packer<'a> {
    encoder: Encoder<'a>,
    validator: Validator,
    listing: Sequence,
    contents: Sequence,
}

/// A byte sequence that is being split into chunks: either a snapshot's file listing or its concatenated file contents.
#[derive(Default)]
pub struct Sequence {
    pub indexes: Vec<ChunkRef>,
    /// The finished data chunks that have not been recorded in an index chunk (a list of data chunks) yet.
    pub chunks: Vec<ChunkRef>,
    /// The buffered bytes that have not been split into chunks yet.
    pub buffer: Vec<u8>,
    /// The total stored (compressed) size of the data chunks, in bytes.
    pub stored: u64,
}

struct Encoder<'a> {
    compressor: zstd::bulk::Compressor<'static>,
    output: &'a mut dyn FnMut(Chunk) -> Result<()>,
}

impl<'a> Packer<'a> {
    /// Starts building a directory snapshot. For a new snapshot, pass an empty `contents`. To append to an earlier snapshot, such
    /// as a growing log, pass that snapshot's file data.
    pub fn new(
        contents: Sequence,
        output: &'a mut dyn FnMut(Chunk) -> Result<()>,
    ) -> Result<Packer<'a>> {
        let compressor = zstd::bulk::Compressor::new(ZSTD_LEVEL)
            .map_err(|error| Error::io("cannot start compression", error))?;
        Ok(Packer {
            encoder: Encoder { compressor, output },
            validator: Validator::default(),
            listing: Sequence::default(),
            contents,
        })
    }

    pub fn write_entry(&mut self, entry: &Entry) -> Result<()> {
        self.validator.check(entry)?;
        self.listing.write(&format::encode_entry(entry), LISTING_CHUNK_SIZE, &mut self.encoder)
    }

    pub fn write_contents(&mut self, data: &[u8]) -> Result<()> {
        self.contents.write(data, CONTENTS_CHUNK_SIZE, &mut self.encoder)
    }

    pub fn finish(mut self) -> Result<Summary> {
        self.listing.finish(LISTING_CHUNK_SIZE, &mut self.encoder)?;
        self.contents.finish(CONTENTS_CHUNK_SIZE, &mut self.encoder)?;
        let root = Root {
            entries: self.validator.entries,
            stored: self.contents.stored,
            listing: self.listing.indexes,
            contents: self.contents.indexes,
        };
        let bytes = root.encode();
        if bytes.len() > MAX_CHUNK_SIZE {
            let message = "the files are too large for one upload (their list of chunks exceeds the size limit); leave out large files";
            return Err(Error::Refused(message.into()));
        }
        Ok(root.summary(self.encoder.emit(bytes, 0)?.hash))
    }
}

impl Sink for Packer<'_> {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> Result<()> {
        self.write_entry(entry)?;
        copy_contents(entry, contents, &mut |data| self.write_contents(data))
    }

    fn add_packed(
        &mut self,
        entry: &Entry,
        contents: &mut dyn Read,
        packed: &mut Option<Packed>,
    ) -> Result<()> {
        self.contents.finish(CONTENTS_CHUNK_SIZE, &mut self.encoder)?;
        if let Some(Packed { indexes, stored }) = packed {
            self.contents.indexes.extend_from_slice(indexes);
            self.contents.stored += *stored;
            return self.write_entry(entry);
        }
        let (first, before) = (self.contents.indexes.len(), self.contents.stored);
        self.add(entry, contents)?;
        self.contents.finish(CONTENTS_CHUNK_SIZE, &mut self.encoder)?;
        let indexes = self.contents.indexes[first..].to_vec();
        *packed = Some(Packed { indexes, stored: self.contents.stored - before });
        Ok(())
    }
}

impl Sequence {
    fn write(&mut self, data: &[u8], average: usize, encoder: &mut Encoder<'_>) -> Result<()> {
        self.buffer.extend_from_slice(data);
        // Cutting several chunks at a time avoids moving the rest of the buffer for each.
        if self.buffer.len() < MAX_CHUNK_SIZE { Ok(()) } else { self.cut(average, false, encoder) }
    }

    fn finish(&mut self, average: usize, encoder: &mut Encoder<'_>) -> Result<()> {
        self.cut(average, true, encoder)?;
        self.close_index(encoder)
    }

    /// Splits the buffered bytes into content-defined chunks (FastCDC) and emits them. Unless `is_end` is set, keeps the last
    /// bytes, whose chunk boundary may depend on later input.
    fn cut(&mut self, average: usize, is_end: bool, encoder: &mut Encoder<'_>) -> Result<()> {
        let (min, max) = (average / 8, average * 3);
        let mut start = 0;
        while self.buffer.len() - start > if is_end { 0 } else { max } {
            let rest = &self.buffer[start..];
            let (_, len) = FastCDC::new(rest, min, average, max).cut(0, rest.len());
            let bytes = format::encode_data(&rest[..len], &mut encoder.compressor);
            let chunk = encoder.emit(bytes, len as u64)?;
            start += len;
            self.stored = self.stored.saturating_add(chunk.stored.into());
            self.chunks.push(chunk);
            // Index boundaries also depend on the content, so that an inserted chunk changes only its own index.
            let is_boundary = self.chunks.len() >= MIN_INDEX_REFS && chunk.hash.0[0] == 0;
            if is_boundary || self.chunks.len() >= MAX_INDEX_REFS {
                self.close_index(encoder)?;
            }
        }
        self.buffer.drain(..start);
        Ok(())
    }

    fn close_index(&mut self, encoder: &mut Encoder<'_>) -> Result<()> {
        for chunks in std::mem::take(&mut self.chunks).chunks(MAX_INDEX_REFS) {
            let index = encoder.emit(format::encode_refs(chunks), 0)?;
            self.indexes.push(ChunkRef { size: format::total_size(chunks), ..index });
        }
        Ok(())
    }
}

impl Encoder<'_> {
    fn emit(&mut self, bytes: Vec<u8>, input_len: u64) -> Result<ChunkRef> {
        let (hash, stored) = (BlobHash::of(&bytes), bytes.len() as u32);
        (self.output)(Chunk { hash, bytes: bytes.into(), input_len })?;
        Ok(ChunkRef { hash, size: input_len, stored })
    }
}
