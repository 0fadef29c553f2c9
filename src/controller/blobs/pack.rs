//! The format of a *pack*: one file or S3 object that holds the chunks of one write.
//!
//! ```text
//! name = NAMESPACE "/packs/" random:hex{32} "." count:decimal
//! pack = "DRIGSPACK" 1:u8 (blake3:[u8; 32] size:u32le){count} chunk{count}
//! ```
//!
//! The name gives the header's length, so one read lists a pack. The header needs no checksum, because each chunk is verified.

use std::ops::Range;

use bytes::{BufMut as _, Bytes};
use uuid::Uuid;

use drigs_client::api::blob::{MAX_BATCH_CHUNKS, MAX_CHUNK_SIZE};
use drigs_core::model::BlobHash;

/// The subdirectory of a namespace that holds its packs.
pub const DIRECTORY: &str = "packs";
const MAGIC: &[u8] = b"DRIGSPACK\x01";
const RECORD_LEN: usize = 32 + 4;

/// A pack's file name. It is never reused, so a late deletion cannot hit a newer pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{}.{count}", self.random.simple())]
pub struct PackName {
    random: Uuid,
    count: u16,
}

/// The position of a chunk in a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    pub pack: PackName,
    offset: u32,
    pub size: u32,
}

impl PackName {
    /// Returns a new name for a pack of at most [`MAX_BATCH_CHUNKS`] chunks.
    pub fn new(count: usize) -> PackName {
        let count = count.try_into().expect("a write has at most MAX_BATCH_CHUNKS chunks");
        PackName { random: Uuid::new_v4(), count }
    }

    pub fn parse(name: &str) -> Option<PackName> {
        let (random, count) = name.split_once('.')?;
        let count = count.parse().ok().filter(|it| usize::from(*it) <= MAX_BATCH_CHUNKS)?;
        Some(PackName { random: Uuid::try_parse(random).ok()?, count })
    }

    pub fn header_len(self) -> u64 {
        (MAGIC.len() + usize::from(self.count) * RECORD_LEN) as u64
    }

    /// Lists the chunks that lie within the first `len` bytes of this pack. Returns `None` if `header` is not a pack's.
    pub fn slots(self, header: &[u8], len: u64) -> Option<Vec<(BlobHash, Slot)>> {
        let (mut slots, mut end) = (Vec::new(), self.header_len());
        for record in header.strip_prefix(MAGIC)?.chunks_exact(RECORD_LEN) {
            let (hash, size) = record.split_first_chunk::<32>()?;
            let size = u32::from_le_bytes(size.try_into().ok()?);
            let slot = Slot { pack: self, offset: end.try_into().ok()?, size };
            end += u64::from(size);
            if end > len || !(1..=MAX_CHUNK_SIZE).contains(&(size as usize)) {
                break;
            }
            slots.push((BlobHash(*hash), slot));
        }
        Some(slots)
    }
}

impl Slot {
    pub fn range(self) -> Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.size)
    }
}

pub fn header(chunks: &[(BlobHash, Bytes)]) -> Bytes {
    let mut header = MAGIC.to_vec();
    for (hash, chunk) in chunks {
        header.put_slice(&hash.0);
        header.put_u32_le(chunk.len() as u32);
    }
    header.into()
}
