//! Splits files into the compressed, content-addressed chunks that make up a [tree](drigs_core::model::TreeRef).
//!
//! Readers do not depend on the chunk sizes or the compression level. Changing them only makes the next upload send everything.

use std::{
    io::{self, Read},
    sync::LazyLock,
    thread,
};

use bytes::Bytes;
use fastcdc::v2020::FastCDC;
use zstd::bulk::Compressor;

use super::entry::{Description, Entry, Sink, Validator, copy_contents};
use super::error::{Error, Result};
use super::format::{self, ChunkRef, MAX_INDEX_REFS, Root, Summary};
use super::layer::trailer::Trailer;
use crate::api::blob::MAX_CHUNK_SIZE;
use drigs_core::model::BlobHash;

/// Target size, in bytes, of the chunks into which file contents are split. Larger chunks mean more data to upload again after a
/// file is edited. Smaller chunks mean more hashes (32 bytes each) to send when asking the store which chunks it already has.
const CONTENTS_CHUNK_SIZE: usize = 128 << 10;
const LISTING_CHUNK_SIZE: usize = 32 << 10;
const MIN_INDEX_REFS: usize = 64;
const ZSTD_LEVEL: i32 = 3;
/// How many bytes are collected before they are split, compressed and hashed.
const BUFFER_SIZE: usize = 4 << 20;
const MAX_THREADS: usize = 4;
const MIN_CHUNKS_PER_THREAD: usize = 4;

/// The number of threads that compress and hash chunks.
static THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, |it| it.get().min(MAX_THREADS)));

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
    trailer: Trailer,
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
    /// The data chunks since the last [`Sink::end_chunk`], if there was one.
    pub recent: Option<Vec<ChunkRef>>,
}

struct Encoder<'a> {
    /// One for each thread.
    compressors: Vec<Compressor<'static>>,
    output: &'a mut dyn FnMut(Chunk) -> Result<()>,
}

impl<'a> Packer<'a> {
    /// Starts building a directory snapshot. For a new snapshot, pass an empty `contents`. To append to an earlier snapshot, such
    /// as a growing log, pass that snapshot's file data.
    pub fn new(
        contents: Sequence,
        output: &'a mut dyn FnMut(Chunk) -> Result<()>,
    ) -> Result<Packer<'a>> {
        let compressors = (0..*THREADS).map(|_| Compressor::new(ZSTD_LEVEL));
        let compressors = compressors.collect::<io::Result<_>>().map_err(cannot_compress)?;
        Ok(Packer {
            encoder: Encoder { compressors, output },
            validator: Validator::default(),
            listing: Sequence::default(),
            contents,
            trailer: Trailer::default(),
        })
    }

    pub fn write_entry(&mut self, entry: &Entry) -> Result<()> {
        self.validator.check(entry)?;
        self.trailer.add(entry);
        self.listing.write(&format::encode_entry(entry), LISTING_CHUNK_SIZE, &mut self.encoder)
    }

    pub fn write_contents(&mut self, data: &[u8]) -> Result<()> {
        self.contents.write(data, CONTENTS_CHUNK_SIZE, &mut self.encoder)
    }

    pub fn finish(mut self) -> Result<Summary> {
        std::mem::take(&mut self.trailer).write(&mut self)?;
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
        Ok(root.summary(self.encoder.emit(Chunk::new(bytes, 0))?.hash))
    }
}

impl Sink for Packer<'_> {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> Result<()> {
        self.write_entry(entry)?;
        copy_contents(entry, contents, &mut |data| self.write_contents(data))
    }

    fn end_chunk(&mut self) -> Result<Option<Vec<ChunkRef>>> {
        self.contents.cut(CONTENTS_CHUNK_SIZE, true, &mut self.encoder)?;
        Ok(self.contents.recent.replace(Vec::new()))
    }

    fn add_stored(&mut self, entries: &[&Entry], chunks: &[ChunkRef]) -> Result<bool> {
        entries.iter().try_for_each(|entry| self.write_entry(entry))?;
        chunks.iter().try_for_each(|chunk| self.contents.push(*chunk, &mut self.encoder))?;
        Ok(true)
    }

    fn describe(&mut self, description: Description) {
        self.trailer.description = Some(description);
    }
}

impl Sequence {
    fn write(&mut self, data: &[u8], average: usize, encoder: &mut Encoder<'_>) -> Result<()> {
        self.buffer.extend_from_slice(data);
        if self.buffer.len() < BUFFER_SIZE { Ok(()) } else { self.cut(average, false, encoder) }
    }

    fn finish(&mut self, average: usize, encoder: &mut Encoder<'_>) -> Result<()> {
        self.cut(average, true, encoder)?;
        self.close_index(encoder)
    }

    /// Splits the buffered bytes into content-defined chunks (FastCDC) and emits them. Unless `is_end` is set, keeps the last
    /// bytes, whose chunk boundary may depend on later input.
    fn cut(&mut self, average: usize, is_end: bool, encoder: &mut Encoder<'_>) -> Result<()> {
        let (min, max) = (average / 8, average * 3);
        let (mut rest, mut pieces) = (&self.buffer[..], Vec::new());
        while rest.len() > if is_end { 0 } else { max } {
            let (_, len) = FastCDC::new(rest, min, average, max).cut(0, rest.len());
            pieces.push(&rest[..len]);
            rest = &rest[len..];
        }
        let (chunks, used) = (encoder.encode(&pieces)?, self.buffer.len() - rest.len());
        self.buffer.drain(..used);
        for chunk in chunks {
            let chunk = encoder.emit(chunk)?;
            self.push(chunk, encoder)?;
        }
        Ok(())
    }

    fn push(&mut self, chunk: ChunkRef, encoder: &mut Encoder<'_>) -> Result<()> {
        self.stored = self.stored.saturating_add(chunk.stored.into());
        self.chunks.push(chunk);
        if let Some(recent) = &mut self.recent {
            recent.push(chunk);
        }
        // Index boundaries also depend on the content, so that an inserted chunk changes only its own index.
        let is_boundary = self.chunks.len() >= MIN_INDEX_REFS && chunk.hash.0[0] == 0;
        if is_boundary || self.chunks.len() >= MAX_INDEX_REFS {
            self.close_index(encoder)?;
        }
        Ok(())
    }

    fn close_index(&mut self, encoder: &mut Encoder<'_>) -> Result<()> {
        for chunks in std::mem::take(&mut self.chunks).chunks(MAX_INDEX_REFS) {
            let index = encoder.emit(Chunk::new(format::encode_refs(chunks), 0))?;
            self.indexes.push(ChunkRef { size: format::total_size(chunks), ..index });
        }
        Ok(())
    }
}

impl Chunk {
    fn new(bytes: Vec<u8>, input_len: usize) -> Chunk {
        Chunk { hash: BlobHash::of(&bytes), bytes: bytes.into(), input_len: input_len as u64 }
    }
}

impl Encoder<'_> {
    /// Compresses and hashes data chunks, in parallel if there are many.
    fn encode(&mut self, pieces: &[&[u8]]) -> Result<Vec<Chunk>> {
        fn encode_all(pieces: &[&[u8]], compressor: &mut Compressor<'_>) -> Vec<Chunk> {
            let encode = |it: &&[u8]| Chunk::new(format::encode_data(it, compressor), it.len());
            pieces.iter().map(encode).collect()
        }
        let share = pieces.len().div_ceil(self.compressors.len()).max(MIN_CHUNKS_PER_THREAD);
        let mut shares = pieces.chunks(share).zip(&mut self.compressors);
        let Some((own, compressor)) = shares.next() else { return Ok(Vec::new()) };
        thread::scope(|scope| {
            let others = shares.map(|(pieces, compressor)| {
                thread::Builder::new().spawn_scoped(scope, move || encode_all(pieces, compressor))
            });
            let others: Vec<_> = others.collect::<io::Result<_>>().map_err(cannot_compress)?;
            let mut chunks = encode_all(own, compressor);
            for other in others {
                chunks.extend(other.join().map_err(|_| Error::Cancelled)?);
            }
            Ok(chunks)
        })
    }

    fn emit(&mut self, chunk: Chunk) -> Result<ChunkRef> {
        let Chunk { hash, input_len: size, .. } = chunk;
        let stored = chunk.bytes.len() as u32;
        (self.output)(chunk).map(|()| ChunkRef { hash, size, stored })
    }
}

fn cannot_compress(error: io::Error) -> Error {
    Error::io("cannot start compression", error)
}
