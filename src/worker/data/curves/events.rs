//! Reads the scalars in a TensorBoard event file.
//!
//! The file is a sequence of records. Each has its length (8 bytes), a checksum of that (4 bytes), a protobuf message `Event`, and a
//! checksum of the message (4 bytes). A message can hold a video, so its fields are read in place, and most are skipped.

use std::{collections::BTreeSet, io, ops::Range};

use crc_fast::{CrcAlgorithm::Crc32Iscsi, Digest};

use super::{section::MAX_NAMES, source::Source};

const HEADER_BYTES: u64 = 12;
const CHECKSUM_BYTES: u64 = 4;
/// The size of one read. The checksum of a larger record is verified only if the record has scalars.
const WINDOW_BYTES: u64 = 16 << 10;
/// A tag is cut to this length, at which it is too long for a curve or a result.
const MAX_TAG_BYTES: u64 = 4096;
/// Maximum number of scalars in one event.
const MAX_SCALARS: usize = 10_000;
const SCALAR_PLUGIN: &[u8] = b"scalars";
/// `SessionLog.status` of a program that resumes, as `SummaryWriter(purge_step=…)` writes it.
const SESSION_START: u64 = 1;

#[derive(Debug, Default, PartialEq)]
pub struct Event {
    pub time: f64,
    pub step: i64,
    pub scalars: Vec<(String, f64)>,
    pub is_restart: bool,
}

#[derive(Debug, PartialEq)]
pub enum Record {
    /// An event, and the offset of the next record.
    Event(Event, u64),
    /// A record that cannot be read, and the offset of the next.
    Invalid(u64),
    /// The length is damaged, so no later record can be found.
    Lost,
    /// The record is not completely written.
    Unfinished,
}

/// Reads the records of one file.
pub struct Reader<'a> {
    source: &'a dyn Source,
    /// The offset and the bytes of the last read.
    window: (u64, Vec<u8>),
    /// The tags of the scalar plugin. A writer may name the plugin only in a tag's first event.
    tags: &'a mut BTreeSet<String>,
}

enum Error {
    Io(io::Error),
    Malformed,
}

/// The value of a protobuf field.
enum Field {
    Varint(u64),
    Fixed64([u8; 8]),
    Fixed32([u8; 4]),
    Bytes(Range<u64>),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        Error::Io(error)
    }
}

/// Whether `bytes` start with the header of a record.
pub fn has_header(bytes: &[u8]) -> bool {
    bytes.get(8..12).is_some_and(|sum| sum == checksum(&bytes[..8]))
}

pub fn checksum(bytes: &[u8]) -> [u8; 4] {
    masked(crc_fast::checksum(Crc32Iscsi, bytes))
}

fn masked(crc: u64) -> [u8; 4] {
    (crc as u32).rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

impl<'a> Reader<'a> {
    pub fn new(source: &'a dyn Source, tags: &'a mut BTreeSet<String>) -> Reader<'a> {
        Reader { source, window: (0, Vec::new()), tags }
    }

    /// Reads the record at `offset`, which must end by `limit`.
    pub fn record(&mut self, offset: u64, limit: u64) -> io::Result<Record> {
        let start = offset + HEADER_BYTES;
        if start > limit {
            return Ok(Record::Unfinished);
        }
        let header = self.bytes(offset..start)?;
        if !has_header(header) {
            return Ok(Record::Lost);
        }
        let end = start.saturating_add(u64::from_le_bytes(header.as_chunks().0[0]));
        let next = end.saturating_add(CHECKSUM_BYTES);
        if next > limit {
            return Ok(Record::Unfinished);
        }
        let event = match self.event(start..end) {
            Ok(event) => event,
            Err(Error::Malformed) => return Ok(Record::Invalid(next)),
            Err(Error::Io(error)) => return Err(error),
        };
        let matters = end - start <= WINDOW_BYTES || event.is_restart || !event.scalars.is_empty();
        Ok(match matters && !self.is_intact(start..end)? {
            true => Record::Invalid(next),
            false => Record::Event(event, next),
        })
    }

    fn is_intact(&mut self, data: Range<u64>) -> io::Result<bool> {
        let mut digest = Digest::new(Crc32Iscsi);
        for start in data.clone().step_by(WINDOW_BYTES as usize) {
            digest.update(self.bytes(start..data.end.min(start + WINDOW_BYTES))?);
        }
        Ok(self.bytes(data.end..data.end + CHECKSUM_BYTES)? == masked(digest.finalize()))
    }

    fn event(&mut self, mut rest: Range<u64>) -> Result<Event, Error> {
        let mut event = Event::default();
        while let Some(field) = self.field(&mut rest)? {
            match field {
                (1, Field::Fixed64(time)) => event.time = f64::from_le_bytes(time),
                (2, Field::Varint(step)) => event.step = step.cast_signed(),
                (5, Field::Bytes(mut summary)) => {
                    while let Some(field) = self.field(&mut summary)? {
                        if let (1, Field::Bytes(value)) = field {
                            event.scalars.extend(self.scalar(value)?);
                        }
                        if event.scalars.len() > MAX_SCALARS {
                            return Err(Error::Malformed);
                        }
                    }
                }
                (7, Field::Bytes(session)) => {
                    let status = self.find(session, 1)?;
                    event.is_restart = matches!(status, Some(Field::Varint(SESSION_START)));
                }
                _ => {}
            }
        }
        Ok(event)
    }

    /// Reads a `Summary.Value`. A scalar is either its `simple_value`, or its `tensor` if its plugin is that of scalars.
    fn scalar(&mut self, mut rest: Range<u64>) -> Result<Option<(String, f64)>, Error> {
        let (mut tag, mut simple, mut tensor, mut plugin) = (0..0, None, None, None);
        while let Some(field) = self.field(&mut rest)? {
            match field {
                (1, Field::Bytes(text)) => tag = text,
                (2, Field::Fixed32(value)) => simple = Some(f32::from_le_bytes(value).into()),
                (8, Field::Bytes(message)) => tensor = Some(message),
                (9, Field::Bytes(metadata)) => {
                    if let Some(Field::Bytes(data)) = self.find(metadata, 1)?
                        && let Some(Field::Bytes(name)) = self.find(data, 1)?
                    {
                        plugin = Some(name);
                    }
                }
                _ => {}
            }
        }
        let is_scalar =
            plugin.map(|it| self.prefix(it).map(|it| it == SCALAR_PLUGIN)).transpose()?;
        let tag = String::from_utf8_lossy(self.prefix(tag)?).into_owned();
        let Some(tensor) = tensor else { return Ok(simple.map(|it| (tag, it))) };
        if is_scalar == Some(true) && self.tags.len() <= MAX_NAMES {
            self.tags.insert(tag.clone());
        }
        match is_scalar.unwrap_or_else(|| self.tags.contains(&tag)) {
            true => Ok(Some((tag, self.element(tensor)?))),
            false => Ok(None),
        }
    }

    /// Reads a `TensorProto` with one element, which is either in a list for its type or in the raw `tensor_content`.
    fn element(&mut self, mut rest: Range<u64>) -> Result<f64, Error> {
        let (mut kind, mut bits) = (0, None);
        while let Some(field) = self.field(&mut rest)? {
            let found = match field {
                (1, Field::Varint(dtype)) => {
                    kind = dtype;
                    continue;
                }
                (4..=6, Field::Bytes(raw)) if (1..=8).contains(&(raw.end - raw.start)) => {
                    let bytes = self.bytes(raw)?;
                    (
                        bytes.iter().rfold(0, |bits, it| bits << 8 | u64::from(*it)),
                        Some(bytes.len()),
                    )
                }
                (4..=6, Field::Bytes(raw)) if !raw.is_empty() => return Err(Error::Malformed),
                (5, Field::Fixed32(value)) => (u32::from_le_bytes(value).into(), Some(4)),
                (6, Field::Fixed64(value)) => (u64::from_le_bytes(value), Some(8)),
                (7 | 10 | 11 | 13 | 16 | 17, Field::Varint(value)) => (value, None),
                (7 | 10 | 11 | 13 | 16 | 17, Field::Bytes(mut packed)) => {
                    let value = self.varint(&mut packed)?;
                    (Some(value).filter(|_| packed.is_empty()).ok_or(Error::Malformed)?, None)
                }
                _ => continue,
            };
            if bits.replace(found).is_some() {
                return Err(Error::Malformed);
            }
        }
        // A tensor without values is zero.
        let (bits, length) = bits.unwrap_or_default();
        let (value, size) = match kind {
            1 => (f32::from_bits(bits as u32).into(), 4),
            2 => (f64::from_bits(bits), 8),
            3 => ((bits as i32).into(), 4),
            4 | 10 => ((bits as u8).into(), 1),
            5 => ((bits as i16).into(), 2),
            6 => ((bits as i8).into(), 1),
            9 => (bits.cast_signed() as f64, 8),
            // `bfloat16` is the upper half of a 32-bit float.
            14 => (f32::from_bits((bits as u32) << 16).into(), 2),
            17 => ((bits as u16).into(), 2),
            19 => (half(bits as u16), 2),
            22 => ((bits as u32).into(), 4),
            23 => (bits as f64, 8),
            _ => return Err(Error::Malformed),
        };
        Some(value).filter(|_| length.is_none_or(|it| it == size)).ok_or(Error::Malformed)
    }

    fn find(&mut self, mut message: Range<u64>, number: u64) -> Result<Option<Field>, Error> {
        while let Some((found, field)) = self.field(&mut message)? {
            if found == number {
                return Ok(Some(field));
            }
        }
        Ok(None)
    }

    /// Takes the first field from the `rest` of a message, and returns it with its number.
    fn field(&mut self, rest: &mut Range<u64>) -> Result<Option<(u64, Field)>, Error> {
        if rest.is_empty() {
            return Ok(None);
        }
        let key = self.varint(rest)?;
        let field = match key & 7 {
            0 => Field::Varint(self.varint(rest)?),
            1 => Field::Fixed64(self.bytes(take(rest, 8)?)?.as_chunks().0[0]),
            2 => {
                let length = self.varint(rest)?;
                Field::Bytes(take(rest, length)?)
            }
            5 => Field::Fixed32(self.bytes(take(rest, 4)?)?.as_chunks().0[0]),
            _ => return Err(Error::Malformed),
        };
        Some((key >> 3, field)).filter(|it| it.0 > 0).map(Some).ok_or(Error::Malformed)
    }

    fn varint(&mut self, rest: &mut Range<u64>) -> Result<u64, Error> {
        let bytes = self.bytes(rest.start..rest.end.min(rest.start + 10))?;
        let last = bytes.iter().position(|it| *it < 0x80).ok_or(Error::Malformed)?;
        rest.start += last as u64 + 1;
        Ok(bytes[..=last].iter().rfold(0, |value, it| value << 7 | u64::from(it & 0x7f)))
    }

    fn prefix(&mut self, text: Range<u64>) -> io::Result<&[u8]> {
        self.bytes(text.start..text.end.min(text.start + MAX_TAG_BYTES))
    }

    /// Returns at most [`WINDOW_BYTES`] bytes. Fails if the file has become shorter.
    fn bytes(&mut self, Range { start, end }: Range<u64>) -> io::Result<&[u8]> {
        if start < self.window.0 || end > self.window.0 + self.window.1.len() as u64 {
            self.window = (start, self.source.range(start, start + WINDOW_BYTES)?);
        }
        let (offset, bytes) = &self.window;
        let wanted = (start - offset) as usize..(end - offset) as usize;
        bytes.get(wanted).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

fn take(rest: &mut Range<u64>, length: u64) -> Result<Range<u64>, Error> {
    let end =
        rest.start.checked_add(length).filter(|it| *it <= rest.end).ok_or(Error::Malformed)?;
    Ok(std::mem::replace(&mut rest.start, end)..end)
}

/// Converts a 16-bit IEEE float.
fn half(bits: u16) -> f64 {
    let (exponent, fraction) = (i32::from(bits >> 10 & 31), f64::from(bits & 1023) / 1024.0);
    let size = match exponent {
        0 => fraction / 16_384.0,
        31 if fraction == 0.0 => f64::INFINITY,
        31 => f64::NAN,
        _ => (1.0 + fraction) * 2f64.powi(exponent - 15),
    };
    if bits >> 15 == 0 { size } else { -size }
}
