//! The *trailer* makes a tree a layer. It has what the listing lacks, so that equal contents have equal chunks.
//!
//! It is the tree's last two entries. Both are files named [`NAME`], and the first is empty. No directory has two files of one name, so
//! nothing that a job writes can be taken for a trailer. Integers are little-endian.
//!
//! ```text
//! trailer    = "DRIGSLAYER" 1:u8 length:u64 description_json attributes*    (one for each listed entry)
//! attributes = 0:u8 | (1 | 2):u8 unix_nanoseconds:i64 mode:u32 node:u32 inode:u64 holes:u64    (2 if it is inherited)
//! ```
//!
//! [Release 0.7.0](super::v1) stored a manifest as a single last entry of that name. So a tree that would end in such a file of a job
//! gets an empty trailer.

use bytes::{Buf as _, BufMut as _};

use super::super::entry::{Attributes, Description, Entry, Kind, Sink};
use super::super::error::{Error, Result};

const NAME: &str = ".drigs-output.json";
const MAGIC: &[u8] = b"DRIGSLAYER\x01";
pub const MAX_BYTES: u64 = 512 << 20;

/// The trailer of a tree that is being packed.
#[derive(Default)]
pub struct Trailer {
    pub description: Option<Description>,
    attributes: Vec<u8>,
    /// How many of the last entries have the trailer's name.
    namesakes: usize,
}

impl Trailer {
    pub fn add(&mut self, entry: &Entry) {
        self.namesakes = if has_name(entry) { self.namesakes + 1 } else { 0 };
        let Some(it) = entry.attributes else { return self.attributes.push(0) };
        self.description.get_or_insert_default();
        self.attributes.put_u8(1 + u8::from(it.is_inherited));
        self.attributes.put_i64_le(it.modified);
        [it.mode, it.node].into_iter().for_each(|it| self.attributes.put_u32_le(it));
        [it.inode, it.holes].into_iter().for_each(|it| self.attributes.put_u64_le(it));
    }

    /// Adds the trailer to `sink`, unless the tree needs none. Nothing may be added afterwards.
    pub fn write(self, sink: &mut dyn Sink) -> Result<()> {
        let bytes = match self.description {
            Some(it) => {
                let json = serde_json::to_vec(&it).map_err(|it| Error::Refused(it.to_string()))?;
                [MAGIC, &(json.len() as u64).to_le_bytes(), &json, &self.attributes].concat()
            }
            None if self.namesakes == 1 => Vec::new(),
            None => return Ok(()),
        };
        if bytes.len() as u64 > MAX_BYTES {
            return Err(Error::Refused("the list of the files exceeds 512 MiB".into()));
        }
        sink.end_chunk()?;
        [&[], &bytes[..]].into_iter().try_for_each(|mut contents| {
            let kind = Kind::File { size: contents.len() as u64, executable: false };
            sink.add(&Entry::new(NAME, kind), &mut contents)
        })
    }
}

pub fn decode(bytes: &[u8]) -> Option<(Description, Vec<Option<Attributes>>)> {
    let (mut rest, mut all) = (bytes.strip_prefix(MAGIC)?, Vec::new());
    let (json, length) = (rest.get(8..)?, rest.try_get_u64_le().ok()?);
    let (json, mut rest) = json.split_at_checked(length.try_into().ok()?)?;
    while let Ok(flag) = rest.try_get_u8() {
        let mut fields = rest.split_off(..if flag == 0 { 0 } else { 32 })?;
        all.push((flag > 0).then(|| Attributes {
            is_inherited: flag == 2,
            modified: fields.get_i64_le(),
            mode: fields.get_u32_le(),
            node: fields.get_u32_le(),
            inode: fields.get_u64_le(),
            holes: fields.get_u64_le(),
        }));
    }
    Some((serde_json::from_slice(json).ok()?, all))
}

/// Whether `entry` is a file with the trailer's name.
pub fn has_name(entry: &Entry) -> bool {
    entry.path.as_os_str() == NAME && matches!(entry.kind, Kind::File { .. })
}
