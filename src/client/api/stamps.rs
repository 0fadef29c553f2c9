//! Prefixes each line of job output with a timestamp.

use jiff::tz::TimeZone;

use crate::api::LogChunk;
use drigs_core::model::Timestamp;

/// Adds a timestamp to each line of one output stream. A line may span several chunks.
#[derive(Debug)]
pub struct Stamps {
    /// The time zone of the timestamps, or `None` if timestamps are disabled.
    zone: Option<TimeZone>,
    within_line: bool,
}

impl Stamps {
    pub fn new(zone: &TimeZone, enabled: bool) -> Stamps {
        Stamps { zone: enabled.then(|| zone.clone()), within_line: false }
    }

    /// Returns a chunk of job output with a timestamp before each line. Older workers record no times, so their output is returned
    /// unchanged.
    pub fn put(&mut self, chunk: LogChunk) -> Vec<u8> {
        let Some(zone) = self.zone.as_ref().filter(|_| !chunk.times.is_empty()) else {
            return chunk.bytes;
        };
        let mut text = Vec::with_capacity(2 * chunk.bytes.len());
        let mut offset = chunk.offset;
        for line in chunk.bytes.split_inclusive(|byte| *byte == b'\n') {
            if !self.within_line {
                let known = chunk.times.partition_point(|printed| printed.from <= offset);
                let printed = chunk.times.get(known.saturating_sub(1));
                text.extend(
                    printed.map(|it| format_time(it.at, zone)).unwrap_or_default().into_bytes(),
                );
            }
            text.extend_from_slice(line);
            offset += line.len() as u64;
            self.within_line = !line.ends_with(b"\n");
        }
        text
    }
}

fn format_time(at: Timestamp, zone: &TimeZone) -> String {
    let millis = i64::try_from(at.0).unwrap_or(i64::MAX);
    let instant = jiff::Timestamp::from_millisecond(millis).unwrap_or(jiff::Timestamp::MAX);
    instant.to_zoned_datetime(zone.clone()).strftime("%Y-%m-%d %H:%M:%S ").to_string()
}
