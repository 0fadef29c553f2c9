//! The format of a stored log: the output of one attempt on one node. The blob store holds it as a directory snapshot with a single
//! append-only file.
//!
//! ```text
//! file    "DRIGSLG1"  first_rank:u32  ranks:u32  per_rank:u8  record…
//! record  length:u32  rank:u32  offset:u64  count:u32  count × (from:u64 at:u64)  output  length:u32
//! ```
//!
//! Numbers are big-endian. `length` counts the bytes between its two copies, so the file can be read from either end. `rank` is
//! `u32::MAX` for an output that all processes share. A finished log can end with a record of [`CURVES_RANK`].

use std::ops::Range;

use bytes::{Buf as _, BufMut as _};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};

use super::{
    error::{Error, Result},
    tree::Tree,
};
use crate::api::Printed;
use drigs_core::model::Timestamp;

pub const FILE: &str = "log";
/// Maximum amount of output in one record.
pub const MAX_OUTPUT_BYTES: usize = 256 << 10;
/// The rank that stands for an attempt's [curves](crate::api::results::TaskCurves::encode), in a record and in a request to a
/// worker. No process has it, so readers of the output skip such a record.
pub const CURVES_RANK: u32 = u32::MAX - 1;
const MAGIC: &[u8] = b"DRIGSLG1";
const HEADER_BYTES: u64 = 17;
/// Maximum size of a record, including its timestamps.
pub const MAX_RECORD_BYTES: usize = 1 << 20;
/// Maximum amount of output that is searched for the last lines.
const MAX_TAIL_BYTES: usize = 4 << 20;

/// The header of a stored log, which says which ranks (processes of the job) wrote the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub first_rank: u32,
    pub ranks: u32,
    /// Whether each rank's output is recorded separately, instead of as one shared stream.
    pub per_rank: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub rank: Option<u32>,
    /// The byte offset of this record's text within the complete output of the rank (job process) that printed it.
    pub offset: u64,
    pub times: Vec<Printed>,
    pub bytes: Vec<u8>,
}

pub struct Log {
    tree: Tree,
    header: Header,
}

impl Header {
    pub fn encode(self) -> Vec<u8> {
        [MAGIC, &self.first_rank.to_be_bytes(), &self.ranks.to_be_bytes(), &[self.per_rank.into()]]
            .concat()
    }

    fn decode(bytes: &[u8]) -> Option<Header> {
        let mut rest = bytes.strip_prefix(MAGIC)?;
        let (first_rank, ranks) = (rest.try_get_u32().ok()?, rest.try_get_u32().ok()?);
        Some(Header { first_rank, ranks, per_rank: rest.try_get_u8().ok()? != 0 })
    }
}

impl Record {
    pub fn encode(&self, into: &mut Vec<u8>) {
        let length = (16 + 16 * self.times.len() + self.bytes.len()) as u32;
        into.put_u32(length);
        into.put_u32(self.rank.unwrap_or(u32::MAX));
        into.put_u64(self.offset);
        into.put_u32(self.times.len() as u32);
        for Printed { from, at } in &self.times {
            into.put_u64(*from);
            into.put_u64(at.0);
        }
        into.put_slice(&self.bytes);
        into.put_u32(length);
    }

    /// Decodes one log record, including the length fields before and after it.
    fn decode(framed: &[u8]) -> Option<Record> {
        let (length, rest) = framed.split_first_chunk::<4>()?;
        let mut body = rest.strip_suffix(length)?;
        let rank = Some(body.try_get_u32().ok()?).filter(|rank| *rank != u32::MAX);
        let offset = body.try_get_u64().ok().filter(|offset| *offset < u64::MAX / 2)?;
        let count = body.try_get_u32().ok()?;
        let printed = |_| {
            Some(Printed {
                from: body.try_get_u64().ok()?,
                at: Timestamp(body.try_get_u64().ok()?),
            })
        };
        let times = (0..count).map(printed).collect::<Option<_>>()?;
        Some(Record { rank, offset, times, bytes: body.to_vec() })
    }

    /// Trims a log record so that it starts no earlier than the output offset `from`. Returns `None` if nothing is left.
    fn skip_to(mut self, from: u64) -> Option<Record> {
        let skipped = usize::try_from(from.saturating_sub(self.offset))
            .ok()
            .filter(|it| *it < self.bytes.len())?;
        self.bytes.drain(..skipped);
        self.offset += skipped as u64;
        let earlier = self.times.partition_point(|it| it.from <= self.offset);
        self.times.drain(..earlier.saturating_sub(1));
        if let Some(first) = self.times.first_mut() {
            first.from = self.offset;
        }
        Some(self)
    }
}

impl Log {
    pub async fn open(tree: Tree) -> Result<Log> {
        let header = Header::decode(&read(&tree, 0..HEADER_BYTES).await?).ok_or_else(corrupt)?;
        Ok(Log { tree, header })
    }

    pub fn has_rank(&self, rank: u32) -> bool {
        rank.checked_sub(self.header.first_rank).is_some_and(|index| index < self.header.ranks)
    }

    /// Returns the attempt's encoded curves, if the log ends with them.
    pub async fn curves(&self) -> Result<Option<Vec<u8>>> {
        let end = self.tree.summary().size;
        if end == HEADER_BYTES {
            return Ok(None);
        }
        let length = read(&self.tree, end - 4..end).await?;
        let size = framed_size(length.first_chunk(), (end - HEADER_BYTES) as usize)?;
        let framed = read(&self.tree, end - size.ok_or_else(corrupt)? as u64..end).await?;
        let record = Record::decode(&framed).ok_or_else(corrupt)?;
        Ok((record.rank == Some(CURVES_RANK)).then_some(record.bytes))
    }

    /// Streams a rank's output from offset `from`. If `from` is 0 and `lines` is given, streams only that many last lines.
    pub async fn read(
        &self,
        rank: Option<u32>,
        from: u64,
        lines: Option<u64>,
    ) -> Result<BoxStream<'static, Result<Record>>> {
        let rank = self.header.per_rank.then(|| rank.unwrap_or(self.header.first_rank));
        let (position, from) = match (from, lines) {
            (0, None) => (HEADER_BYTES, 0),
            (0, Some(0)) => return Ok(stream::empty().boxed()),
            (0, Some(lines)) => self.search_back(rank, &mut start_of_last(lines)).await?,
            (from, _) => {
                self.search_back(rank, &mut |it| (it.offset <= from).then_some(from)).await?
            }
        };
        let pieces = self.tree.read(position..self.tree.summary().size);
        let records = stream::try_unfold(
            (pieces, bytes::BytesMut::new()),
            move |(mut pieces, mut buffer)| async move {
                loop {
                    if let Some(size) = framed_size(buffer.first_chunk(), buffer.len())? {
                        let record = Record::decode(&buffer.split_to(size)).ok_or_else(corrupt)?;
                        if let Some(record) = record.skip_to(from).filter(|it| it.rank == rank) {
                            return Ok(Some((record, (pieces, buffer))));
                        }
                    } else if let Some(piece) = pieces.try_next().await? {
                        buffer.extend_from_slice(&piece);
                    } else {
                        return if buffer.is_empty() { Ok(None) } else { Err(corrupt()) };
                    }
                }
            },
        );
        Ok(records.boxed())
    }

    /// Searches a stored log backwards, passing each record of the given rank (job process) to the callback `find`. The callback
    /// ends the search by returning a byte offset within that rank's output.
    ///
    /// Returns (position of that record in the log file, offset from the callback). If nothing matches, returns the start of the
    /// log: (position of the first record, 0).
    async fn search_back(
        &self,
        rank: Option<u32>,
        find: &mut (dyn FnMut(&Record) -> Option<u64> + Send),
    ) -> Result<(u64, u64)> {
        let mut end = self.tree.summary().size;
        while end > HEADER_BYTES {
            let start = end.saturating_sub(MAX_RECORD_BYTES as u64).max(HEADER_BYTES);
            let (mut window, before) = (read(&self.tree, start..end).await?, end);
            while let Some(size) = framed_size(window.last_chunk(), window.len())? {
                let record =
                    Record::decode(&window.split_off(window.len() - size)).ok_or_else(corrupt)?;
                end -= size as u64;
                if record.rank == rank
                    && let Some(offset) = find(&record)
                {
                    return Ok((end, offset));
                }
            }
            if end == before {
                return Err(corrupt());
            }
        }
        Ok((HEADER_BYTES, 0))
    }
}

/// Returns a search callback that finds where the last `lines` lines of a job's output begin, as `tail -n` does. Pass it the log's
/// records, newest first. It returns `None` until it has seen enough lines, and then the byte offset at which they begin.
fn start_of_last(mut lines: u64) -> impl FnMut(&Record) -> Option<u64> {
    let mut searched = 0;
    move |record| {
        for (index, byte) in record.bytes.iter().enumerate().rev() {
            // A newline at the very end starts no line.
            lines -= u64::from(*byte == b'\n' && searched > 0);
            if lines == 0 || searched == MAX_TAIL_BYTES {
                return Some(record.offset + index as u64 + 1);
            }
            searched += 1;
        }
        None
    }
}

/// Returns the total size in bytes of a log record, given its length field. Returns `None` if the record is not fully buffered.
fn framed_size(length: Option<&[u8; 4]>, available: usize) -> Result<Option<usize>> {
    match length.map(|length| u32::from_be_bytes(*length) as usize + 8) {
        Some(size) if size > MAX_RECORD_BYTES => Err(corrupt()),
        size => Ok(size.filter(|size| *size <= available)),
    }
}

async fn read(tree: &Tree, range: Range<u64>) -> Result<Vec<u8>> {
    Ok(tree.read(range).try_collect::<Vec<_>>().await?.concat())
}

fn corrupt() -> Error {
    Error::Corrupt(String::from(
        "a job's stored output log contains a record that cannot be decoded",
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::api::blob::{ChunkStore, MemoryStore};

    fn file(records: &[(u32, u64, &str)]) -> Vec<u8> {
        let mut file = Header { first_rank: 2, ranks: 2, per_rank: true }.encode();
        for &(rank, offset, text) in records {
            let times = vec![Printed { from: offset, at: Timestamp(9) }];
            Record { rank: Some(rank), offset, times, bytes: text.into() }.encode(&mut file);
        }
        file
    }

    async fn text(file: &[u8], rank: u32, from: u64, lines: Option<u64>) -> Result<String> {
        let store: Arc<dyn ChunkStore> = Arc::new(MemoryStore::default());
        let root = crate::blob::append(&store, None, FILE, file.to_vec().into()).await?.root;
        let log = Log::open(Tree::open(&store, root).await?).await?;
        let bytes =
            log.read(Some(rank), from, lines).await?.map_ok(|it| it.bytes).try_concat().await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    #[test]
    fn the_stored_form_is_stable() {
        let golden =
            b"DRIGSLG1\0\0\0\x02\0\0\0\x02\x01\0\0\0\x22\0\0\0\x03\0\0\0\0\0\0\0\x05\0\0\0\x01\
            \0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x09hi\0\0\0\x22";
        assert_eq!(file(&[(3, 5, "hi")]), golden);
    }

    #[tokio::test]
    async fn reads_one_rank_from_an_offset_or_its_last_lines() {
        let long = "x".repeat(MAX_OUTPUT_BYTES);
        let other = (0..6).map(|index| (3, index * long.len() as u64, long.as_str()));
        let records = [(2, 0, "one\ntw")]
            .into_iter()
            .chain(other)
            .chain([(2, 6, "o\nthree\n"), (CURVES_RANK, 0, "no\noutput")]);
        let file = file(&records.collect::<Vec<_>>());
        for (from, lines, expected) in [
            (0, None, "one\ntwo\nthree\n"),
            (5, None, "wo\nthree\n"),
            (14, None, ""),
            (0, Some(0), ""),
            (0, Some(2), "two\nthree\n"),
            (0, Some(9), "one\ntwo\nthree\n"),
        ] {
            assert_eq!(text(&file, 2, from, lines).await.unwrap(), expected, "{from} {lines:?}");
        }
    }

    #[tokio::test]
    async fn a_damaged_log_gives_an_error_or_part_of_its_text() {
        let file = file(&[(2, 0, "one\n")]);
        for (index, lines) in (0..file.len()).flat_map(|index| [(index, None), (index, Some(1))]) {
            assert_eq!(
                text(&file[..index], 2, 0, lines).await.is_ok(),
                index as u64 == HEADER_BYTES
            );
            let mut changed = file.clone();
            changed[index] ^= 0x7f;
            assert!(text(&changed, 2, 0, lines).await.unwrap_or_default().len() <= 4);
        }
    }
}
