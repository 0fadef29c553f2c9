//! Merges the output of several ranks or nodes line by line, with a label such as `[3]` before each line.

use std::collections::BTreeMap;

use jiff::tz::TimeZone;

use super::terminal::TerminalLines;
use crate::api::{LogChunk, stamps::Stamps};

/// Maximum number of bytes of an unfinished line that a live display shows.
const MAX_PREVIEW_BYTES: usize = 2048;

/// How merged output treats a line that a program redraws, such as a progress bar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redraws {
    /// Outputs each line unchanged, with all its redraws, once the line is complete.
    Verbatim,
    /// Each redraw of a line is emitted at once as a separate line. Suitable for pipes and files.
    AsLines,
    /// Outputs only the final text of a redrawn line, such as a progress bar. Until then, a live display can get the current text
    /// from [`Merger::unfinished`].
    InPlace,
}

#[derive(Debug)]
pub struct Merger {
    redraws: Redraws,
    zone: TimeZone,
    timestamps: bool,
    sources: BTreeMap<String, (Stamps, Buffer)>,
}

#[derive(Debug)]
enum Buffer {
    Verbatim(Vec<u8>),
    AsLines(Updates),
    InPlace(TerminalLines),
}

/// Buffers one line of job output so that each update of a progress bar can be printed separately. A carriage return or a line
/// feed ends an update.
#[derive(Debug, Default)]
struct Updates {
    text: Vec<u8>,
    /// Number of bytes at the start of the buffered line that were already output.
    sent: usize,
    /// Whether the buffered text follows a carriage return. Such text overwrites the current line, as when a progress bar updates.
    is_redraw: bool,
    /// Whether the current line has been output at least once. A progress bar's line is output again at each update.
    line_was_sent: bool,
}

impl Merger {
    pub fn new(redraws: Redraws, zone: &TimeZone, timestamps: bool) -> Merger {
        Merger { redraws, zone: zone.clone(), timestamps, sources: BTreeMap::new() }
    }

    /// Adds a chunk of one rank's or node's output, and returns the lines that it completes, each prefixed with `label` unless that
    /// is empty. Pass `None` as the chunk when the output ends, to get its remaining unfinished lines.
    pub fn push(&mut self, label: &str, chunk: Option<LogChunk>) -> Vec<u8> {
        let lines = match chunk {
            Some(chunk) => {
                let new = || (Stamps::new(&self.zone, self.timestamps), Buffer::new(self.redraws));
                let (stamps, buffer) = self.sources.entry(label.to_owned()).or_insert_with(new);
                buffer.push(&stamps.put(chunk))
            }
            None => {
                self.sources.remove(label).map(|(_, buffer)| buffer.finish()).unwrap_or_default()
            }
        };
        let prefix = prefix(label);
        lines.iter().flat_map(|line| [prefix.as_bytes(), line, b"\n"]).collect::<Vec<_>>().concat()
    }

    /// Returns the lines that the job is still writing, such as progress bars, ordered by their rank or node label. The list is
    /// empty unless the mode is [`Redraws::InPlace`].
    pub fn unfinished(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (label, (_, buffer)) in &self.sources {
            if let Buffer::InPlace(terminal) = buffer {
                let previews =
                    terminal.unfinished().map(|line| &line[..line.len().min(MAX_PREVIEW_BYTES)]);
                lines.extend(previews.map(|line| prefix(label) + &String::from_utf8_lossy(line)));
            }
        }
        lines
    }
}

fn prefix(label: &str) -> String {
    if label.is_empty() { String::new() } else { format!("[{label}] ") }
}

impl Buffer {
    fn new(redraws: Redraws) -> Buffer {
        match redraws {
            Redraws::Verbatim => Buffer::Verbatim(Vec::new()),
            Redraws::AsLines => Buffer::AsLines(Updates::default()),
            Redraws::InPlace => Buffer::InPlace(TerminalLines::default()),
        }
    }

    fn push(&mut self, bytes: &[u8]) -> Vec<Vec<u8>> {
        match self {
            Buffer::Verbatim(line) => {
                let mut parts = bytes.split(|byte| *byte == b'\n');
                line.extend(parts.next().unwrap_or_default());
                parts.map(|next| std::mem::replace(line, next.to_vec())).collect()
            }
            Buffer::AsLines(updates) => updates.push(bytes),
            Buffer::InPlace(terminal) => terminal.push(bytes),
        }
    }

    fn finish(self) -> Vec<Vec<u8>> {
        match self {
            Buffer::Verbatim(line) => Vec::from_iter((!line.is_empty()).then_some(line)),
            Buffer::AsLines(mut updates) => Vec::from_iter(updates.unsent()),
            Buffer::InPlace(terminal) => terminal.unfinished().map(<[u8]>::to_vec).collect(),
        }
    }
}

impl Updates {
    fn push(&mut self, bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut lines = Vec::new();
        for &byte in bytes {
            match byte {
                b'\r' => {
                    lines.extend(self.unsent());
                    *self = Updates {
                        is_redraw: true,
                        line_was_sent: self.line_was_sent,
                        ..Updates::default()
                    };
                }
                b'\n' => {
                    lines.extend(self.unsent().or_else(|| (!self.line_was_sent).then(Vec::new)));
                    *self = Updates::default();
                }
                _ => self.text.push(byte),
            }
        }
        // tqdm writes the carriage return before an update, so nothing marks the end of the latest one.
        if self.is_redraw
            && self.text.len() <= MAX_PREVIEW_BYTES
            && str::from_utf8(&self.text).is_ok()
        {
            lines.extend(self.unsent());
        }
        lines
    }

    /// Returns the current line, such as a progress bar, if it has gained text since it was last output, and marks it as output.
    fn unsent(&mut self) -> Option<Vec<u8>> {
        (self.text.len() > self.sent).then(|| {
            (self.sent, self.line_was_sent) = (self.text.len(), true);
            // A nested bar ends with "cursor up", which would overwrite the line of another rank.
            let mut text = self.text.as_slice();
            while let Some(rest) = text.strip_suffix(b"\x1b[A") {
                text = rest;
            }
            text.to_vec()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mode_passes_on_every_line() {
        let cases = [
            (Redraws::Verbatim, "ab\r||\r1%\r2%|end"),
            (Redraws::AsLines, "ab||1%|2%|end"),
            (Redraws::InPlace, "ab||2%|end"),
        ];
        for (redraws, expected) in cases {
            let mut buffer = Buffer::new(redraws);
            let chunks = ["a", "b\r", "\n\n\r1%", "\r2%", "\nend"];
            let mut lines = chunks.map(|chunk| buffer.push(chunk.as_bytes())).concat();
            lines.extend(buffer.finish());
            assert_eq!(String::from_utf8(lines.join(&b'|')).unwrap(), expected);
        }
    }
}
