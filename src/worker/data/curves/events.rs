//! Reads the scalars in a TensorBoard event file.
//!
//! The file is a sequence of records. Each has its length (8 bytes), a checksum of that (4 bytes), a protobuf message `Event`, and a
//! checksum of the message (4 bytes).

use std::{collections::BTreeSet, io, ops::Range};

use bytes::Bytes;
use crc_fast::CrcAlgorithm::Crc32Iscsi;
use prost::Message as _;

use super::{event_messages as messages, section::MAX_NAMES, source::Source};

const HEADER_BYTES: u64 = 12;
const CHECKSUM_BYTES: u64 = 4;
/// A larger message, such as a long video, is skipped.
pub const MAX_MESSAGE_BYTES: u64 = 32 << 20;
/// The least size of one read.
const WINDOW_BYTES: u64 = 16 << 10;
/// A tag is cut to this length, at which it is too long for a curve or a result.
const MAX_TAG_BYTES: usize = 4096;
/// Maximum number of scalars in one event.
const MAX_SCALARS: usize = 10_000;
const SCALAR_PLUGIN: &[u8] = b"scalars";
/// `SessionLog.status` of a program that resumes, as `SummaryWriter(purge_step=…)` writes it.
const SESSION_START: i32 = 1;

#[derive(Debug, Default, PartialEq)]
pub struct Event {
    pub time: f64,
    pub step: i64,
    pub scalars: Vec<(String, f64)>,
    /// The names and texts that `add_hparams` has logged.
    pub settings: Vec<(String, String)>,
    pub is_restart: bool,
}

#[derive(Debug, PartialEq)]
pub enum Record {
    /// An event, and the offset of the next record.
    Event(Event, u64),
    /// A record that cannot be read, and the offset of the next.
    Invalid(u64),
    /// A record above [`MAX_MESSAGE_BYTES`], and the offset of the next.
    TooLarge(u64),
    /// The length is damaged, so no later record can be found.
    Lost,
    /// The record is not completely written.
    Unfinished,
}

/// Reads the records of one file.
pub struct Reader<'a> {
    source: &'a dyn Source,
    /// The offset and the bytes of the last read.
    window: (u64, Bytes),
    /// The tags of the scalar plugin. A writer may name the plugin only in a tag's first event.
    tags: &'a mut BTreeSet<String>,
}

/// Whether `bytes` start with the header of a record.
pub fn has_header(bytes: &[u8]) -> bool {
    bytes.get(8..12).is_some_and(|sum| sum == checksum(&bytes[..8]))
}

pub fn checksum(bytes: &[u8]) -> [u8; 4] {
    let crc = crc_fast::checksum(Crc32Iscsi, bytes) as u32;
    crc.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

impl<'a> Reader<'a> {
    pub fn new(source: &'a dyn Source, tags: &'a mut BTreeSet<String>) -> Reader<'a> {
        Reader { source, window: (0, Bytes::new()), tags }
    }

    /// Reads the record at `offset`, which must end by `limit`.
    pub fn record(&mut self, offset: u64, limit: u64) -> io::Result<Record> {
        let start = offset + HEADER_BYTES;
        if start > limit {
            return Ok(Record::Unfinished);
        }
        let header = self.bytes(offset..start)?;
        if !has_header(&header) {
            return Ok(Record::Lost);
        }
        let end = start.saturating_add(u64::from_le_bytes(header.as_chunks().0[0]));
        let next = end.saturating_add(CHECKSUM_BYTES);
        if next > limit {
            return Ok(Record::Unfinished);
        }
        if end - start > MAX_MESSAGE_BYTES {
            return Ok(Record::TooLarge(next));
        }
        let mut message = self.bytes(start..next)?;
        let is_intact = message.split_off((end - start) as usize) == checksum(&message)[..];
        let event = is_intact.then(|| self.event(message)).flatten();
        Ok(event.map_or(Record::Invalid(next), |it| Record::Event(it, next)))
    }

    /// Returns `None` if the message is invalid.
    fn event(&mut self, message: Bytes) -> Option<Event> {
        let messages::Event { wall_time, step, summary, session_log } =
            messages::Event::decode(message).ok()?;
        let (mut scalars, mut settings) = (Vec::new(), Vec::new());
        for value in summary.unwrap_or_default().values {
            let messages::Value { tag, simple_value, tensor, metadata } =
                messages::Value::decode(value).ok()?;
            let tag = String::from_utf8_lossy(&tag[..tag.len().min(MAX_TAG_BYTES)]).into_owned();
            settings.extend(metadata.as_ref().and_then(settings_of).unwrap_or_default());
            let number = match tensor {
                None => simple_value.map(f64::from),
                Some(tensor) if self.is_scalar(&tag, metadata) => {
                    Some(messages::Tensor::decode(tensor).ok()?.scalar()?)
                }
                Some(_) => None,
            };
            scalars.extend(number.map(|it| (tag, it)));
            if scalars.len() > MAX_SCALARS {
                return None;
            }
        }
        let is_restart = session_log.is_some_and(|it| it.status == SESSION_START);
        Some(Event { time: wall_time, step, scalars, settings, is_restart })
    }

    /// Whether the tensor of `tag` belongs to the scalar plugin.
    fn is_scalar(&mut self, tag: &str, metadata: Option<messages::Metadata>) -> bool {
        let Some(plugin) = metadata.and_then(|it| it.plugin_data?.plugin_name) else {
            return self.tags.contains(tag);
        };
        if plugin == SCALAR_PLUGIN && self.tags.len() <= MAX_NAMES {
            self.tags.insert(tag.to_owned());
        }
        plugin == SCALAR_PLUGIN
    }

    /// Fails if the file has become shorter.
    fn bytes(&mut self, Range { start, end }: Range<u64>) -> io::Result<Bytes> {
        if start < self.window.0 || end > self.window.0 + self.window.1.len() as u64 {
            self.window = (start, self.source.range(start, end.max(start + WINDOW_BYTES))?.into());
        }
        let (offset, bytes) = &self.window;
        let wanted = (start - offset) as usize..(end - offset) as usize;
        Ok(bytes.slice_ref(bytes.get(wanted).ok_or(io::ErrorKind::UnexpectedEof)?))
    }
}

fn settings_of(metadata: &messages::Metadata) -> Option<Vec<(String, String)>> {
    let plugin =
        metadata.plugin_data.as_ref().filter(|it| it.plugin_name.as_deref() == Some(b"hparams"))?;
    let all = messages::Hparams::decode(plugin.content.clone()).ok()?.session_start?.settings;
    let text = |it: messages::Setting| {
        it.text
            .or(it.number.map(drigs_client::api::results::text))
            .or(it.switch.map(|it| it.to_string()))
    };
    Some(all.into_iter().take(MAX_NAMES).filter_map(|(name, it)| Some((name, text(it)?))).collect())
}
