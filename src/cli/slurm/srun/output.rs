//! Writes the output that the tasks of a step send to `srun`: line by line, with labels, to standard streams or files.

use std::{collections::BTreeMap, fs::File, io, os::fd::AsFd as _, sync::Arc};

use bytes::Bytes;

use crate::attach::console::write_all;
use drigs_client::api::step::OutputStream;

/// A line that is longer than this is written in pieces.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Joins the output of several tasks without mixing their lines.
#[derive(Default)]
pub struct Printer {
    /// The output file for each (task id, stdout or stderr) that is redirected. All other output goes to the stdout or stderr of
    /// `srun`.
    pub files: BTreeMap<(u32, OutputStream), Arc<File>>,
    /// The width of the task id before each line, if lines are labelled.
    pub label_width: Option<usize>,
    /// Whether the start of a line is written without waiting for its end.
    pub is_unbuffered: bool,
    lines: BTreeMap<(u32, OutputStream), Line>,
}

/// An input to the printer of `srun`: a task's output, a task's exit, or a message from `srun` itself.
pub enum Item {
    Output(u32, OutputStream, Bytes),
    /// The task with this id has exited, so any unfinished last line of its output must be printed now.
    Exited(u32),
    /// A message from `srun` itself rather than from a task. It is printed to standard error.
    Message(String),
}

/// The incomplete last line of one stream.
#[derive(Default)]
struct Line {
    unwritten: Vec<u8>,
    /// Whether a part of the line has been written.
    is_begun: bool,
}

impl Printer {
    /// Prints a task's output or a message from `srun`. Blocks if the destination, such as a pipe, is full.
    pub fn print(&mut self, item: Item) -> io::Result<()> {
        match item {
            Item::Output(task, stream, bytes) => self.write(task, stream, Some(&bytes)),
            Item::Exited(task) => {
                self.write(task, OutputStream::Stdout, None)?;
                self.write(task, OutputStream::Stderr, None)
            }
            Item::Message(text) => write_all(rustix::stdio::stderr(), (text + "\n").as_bytes()),
        }
    }

    /// Writes all incomplete lines.
    pub fn finish(&mut self) -> io::Result<()> {
        let streams: Vec<_> = self.lines.keys().copied().collect();
        streams.into_iter().try_for_each(|(task, stream)| self.write(task, stream, None))
    }

    fn write(&mut self, task: u32, stream: OutputStream, bytes: Option<&[u8]>) -> io::Result<()> {
        let label = self.label_width.map_or_else(String::new, |width| format!("{task:width$}: "));
        let line = self.lines.entry((task, stream)).or_default();
        let text = match bytes {
            Some(bytes) => line.push(bytes, &label, self.is_unbuffered),
            None => line.finish(&label),
        };
        let target = match (self.files.get(&(task, stream)), stream) {
            (Some(file), _) => file.as_fd(),
            (None, OutputStream::Stdout) => rustix::stdio::stdout(),
            (None, OutputStream::Stderr) => rustix::stdio::stderr(),
        };
        write_all(target, &text)
    }
}

impl Line {
    /// Buffers a chunk of a task's output, and returns the text that is ready to print: normally the lines that are now complete.
    fn push(&mut self, bytes: &[u8], label: &str, is_unbuffered: bool) -> Vec<u8> {
        let before = self.unwritten.len();
        self.unwritten.extend_from_slice(bytes);
        let complete =
            bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| before + end + 1);
        let is_too_long = self.unwritten.len() - complete > MAX_LINE_BYTES;
        let count = if is_unbuffered || is_too_long { self.unwritten.len() } else { complete };
        let mut text = Vec::with_capacity(count);
        for piece in self.unwritten[..count].split_inclusive(|byte| *byte == b'\n') {
            if !self.is_begun {
                text.extend_from_slice(label.as_bytes());
            }
            text.extend_from_slice(piece);
            self.is_begun = !piece.ends_with(b"\n");
        }
        self.unwritten.drain(..count);
        text
    }

    /// Returns the rest of the output. A labelled line gets a newline, so that the next label starts a line.
    fn finish(&mut self, label: &str) -> Vec<u8> {
        let needs_newline = !label.is_empty() && (self.is_begun || !self.unwritten.is_empty());
        self.push(if needs_newline { b"\n" } else { b"" }, label, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_completed_and_labelled() {
        for (label, is_unbuffered, expected) in [
            ("", false, ["", "ab\nc\n", "d"]),
            ("", true, ["a", "b\nc\nd", ""]),
            ("0: ", false, ["", "0: ab\n0: c\n", "0: d\n"]),
            ("0: ", true, ["0: a", "b\n0: c\n0: d", "\n"]),
        ] {
            let mut line = Line::default();
            let written = [
                line.push(b"a", label, is_unbuffered),
                line.push(b"b\nc\nd", label, is_unbuffered),
                line.finish(label),
            ];
            assert_eq!(written, expected.map(str::as_bytes));
        }
    }

    #[test]
    fn an_endless_line_is_not_kept_in_memory() {
        let mut line = Line::default();
        assert!(line.push(&vec![0; MAX_LINE_BYTES], "", false).is_empty());
        assert_eq!(line.push(b"x", "", false).len(), MAX_LINE_BYTES + 1);
    }
}
