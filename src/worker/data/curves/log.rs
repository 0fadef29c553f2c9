//! Reads one [log](super) as it grows, in any of the formats.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    io,
    time::Instant,
};

use super::{
    events::{self, Record},
    history::{GIVEN, Mark},
    section::{Budget, Section},
    source::Source,
    table::Table,
};
use crate::data::results_format::{Values, decode, parse_document, parse_line};
use drigs_client::api::results::{AXES, Patterns, number, text};
use drigs_core::model::Collect as _;

/// The position of this attempt among those that have written sections.
pub const CURRENT: usize = usize::MAX;
/// The size of one read of text. A longer line is skipped.
const MAX_LINE_BYTES: u64 = 64 << 10;
const MAX_DOCUMENT_BYTES: u64 = 32 << 20;
/// The bytes of events that are read between two checks of the deadline.
const EVENT_BATCH_BYTES: u64 = 64 << 10;

/// Why a file is a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    ResultsFile,
    Events,
    /// `--results` names it. Its contents decide its format.
    Named,
}

#[derive(Debug)]
enum Format {
    /// With the tags that [`events::Reader`] remembers.
    Events(BTreeSet<String>),
    Lines,
    Table(Table),
    /// Text, with the steps that its lines have named so far.
    Printed(Patterns, Values),
    /// One JSON value, which is read again whenever it changes.
    Document,
}

/// What the job has done so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    Running,
    /// A last line without a line break may be cut off.
    Failed,
    Succeeded,
}

/// What the reads of a task's logs have in common.
pub struct Reading<'a> {
    /// Hides the job's secrets in a name or value.
    pub mask: &'a dyn Fn(String) -> String,
    pub writer: Writer,
    pub deadline: Instant,
    pub budget: Budget<'a>,
    /// Whether a later document has been read, which replaces all others.
    pub has_document: bool,
}

#[derive(Debug)]
pub struct Log {
    kind: Kind,
    /// The ends of the earlier attempts' sections, if the log has not been rewritten since.
    marks: Vec<(usize, Mark)>,
    /// If set, a [`Kind::Named`] log is text in which these find the values.
    patterns: Option<Patterns>,
    state: State,
    /// The sections of the versions that the program has replaced.
    replaced: BTreeMap<usize, Section>,
}

/// What has been read since the log was last rewritten.
#[derive(Debug, Default)]
struct State {
    format: Option<Format>,
    read: Option<Mark>,
    offset: u64,
    /// The attempt and the end of each earlier section.
    ends: Vec<(usize, u64)>,
    sections: BTreeMap<usize, Section>,
    /// The Unix time of the first event.
    began_at: Option<f64>,
    rows: u64,
    lines: u64,
    is_in_long_line: bool,
    /// The first part that was skipped.
    skipped: Option<String>,
    /// Why the rest cannot be read now.
    obstacle: Option<String>,
}

impl Log {
    pub fn new(kind: Kind, marks: Vec<(usize, Mark)>) -> Log {
        Log { kind, marks, patterns: None, state: State::default(), replaced: BTreeMap::new() }
    }

    pub fn with_patterns(self, patterns: Option<Patterns>) -> Log {
        Log { patterns, ..self }
    }

    /// Reads what is new, and returns whether it reached the end before the deadline.
    pub fn read(&mut self, source: &dyn Source, reading: &mut Reading<'_>) -> io::Result<bool> {
        let whole = Mark::at_end(source)?;
        let is_continued = self.state.read.map(|it| it.holds(source)).transpose()?;
        if self.is_document() || is_continued != Some(true) {
            self.keep_replaced();
            let Some(format) = self.detect(source, reading.writer)?.transpose() else {
                self.state = State::default();
                return Ok(true);
            };
            let (format, obstacle) = match format {
                Ok(format) => (Some(format), None),
                Err(problem) => (None, Some(problem.to_owned())),
            };
            let mut new = State { format, obstacle, ..State::default() };
            for (attempt, mark) in &self.marks {
                new.ends.extend(mark.holds(source)?.then_some((*attempt, mark.offset)));
            }
            let old = std::mem::replace(&mut self.state, new);
            if self.is_document() {
                return self.state.read_document(source, old, reading).map(|()| true);
            }
        }
        let result = self.state.read_sections(source, whole.offset, self.kind, reading);
        if self.state.offset > 0 {
            self.state.read = Some(Mark::at(source, self.state.offset)?);
        }
        if !whole.holds(source)? {
            // The read may have mixed the old and the new contents.
            self.keep_replaced();
            self.state = State::default();
            return Ok(false);
        }
        result
    }

    /// Forgets the values of a document that another replaces.
    pub fn clear(&mut self) {
        (self.state.sections, self.state.rows, self.state.obstacle) = Default::default();
    }

    /// Returns each section with the position of its attempt. What a replaced version of the log had comes first.
    pub fn sections(&self) -> impl Iterator<Item = (usize, Cow<'_, Section>)> {
        let replaced = self.replaced.iter().map(|(attempt, section)| {
            let mut section = section.clone();
            self.state.sections.values().for_each(|it| section.drop_repeated(it));
            (*attempt, Cow::Owned(section))
        });
        replaced
            .chain(self.state.sections.iter().map(|(attempt, it)| (*attempt, Cow::Borrowed(it))))
    }

    /// Keeps the points of a version that is no longer in the file. A single row that this attempt replaces is a status, of which the
    /// reads see only some, and a document has its whole history each time.
    fn keep_replaced(&mut self) {
        let has_history = self.state.rows > 1 || self.is_events();
        if self.is_document() {
            return;
        }
        for (attempt, section) in std::mem::take(&mut self.state.sections) {
            if has_history || attempt != CURRENT {
                self.replaced.values_mut().for_each(|it| it.drop_repeated(&section));
                self.replaced.entry(attempt).or_default().extend(section);
            }
        }
    }

    /// Whether the log has had more than one row.
    pub fn has_rows(&self) -> bool {
        self.state.rows > 1 || !self.replaced.is_empty()
    }

    /// Returns the number of JSON objects or rows.
    pub fn rows(&self) -> u64 {
        self.state.rows
    }

    /// Returns the number of bytes that have been read.
    pub fn offset(&self) -> u64 {
        self.state.offset
    }

    /// Returns the Unix time of an event file's first event, which a copy of the file has too.
    pub fn began_at(&self) -> Option<f64> {
        self.state.began_at
    }

    pub fn is_events(&self) -> bool {
        matches!(self.state.format, Some(Format::Events(_)))
    }

    pub fn is_document(&self) -> bool {
        matches!(self.state.format, Some(Format::Document))
    }

    /// Returns why values are missing, as the words that follow the log's name. They quote nothing, because it may hold secrets.
    pub fn problem(&self) -> Option<&str> {
        self.state.obstacle.as_deref().or(self.state.skipped.as_deref())
    }

    /// Returns its share of [`Budget::items`].
    pub fn items(&self) -> usize {
        self.state.sections.values().chain(self.replaced.values()).map(Section::items).sum()
    }

    /// Returns the format, or nothing if the log is still too short to tell.
    fn detect(
        &self,
        source: &dyn Source,
        writer: Writer,
    ) -> io::Result<Result<Option<Format>, &'static str>> {
        if let (Kind::Named, Some(patterns)) = (self.kind, &self.patterns) {
            return Ok(Ok(Some(Format::Printed(patterns.clone(), Values::new()))));
        }
        let bytes = source.range(0, MAX_LINE_BYTES)?;
        let text = decode(&bytes);
        let text = text.trim_start();
        let (first, second) = text.split_once('\n').unwrap_or((text, ""));
        let has_line = text.contains(['\r', '\n']) || bytes.len() as u64 == MAX_LINE_BYTES;
        Ok(Ok(Some(match self.kind {
            Kind::ResultsFile => Format::Lines,
            Kind::Events => Format::Events(BTreeSet::new()),
            Kind::Named if events::has_header(&bytes) => Format::Events(BTreeSet::new()),
            Kind::Named if bytes.len() < 12 && bytes.contains(&0) => return Ok(Ok(None)),
            Kind::Named if bytes.contains(&0) => {
                return Ok(Err("is neither UTF-8 text nor a TensorBoard event file"));
            }
            Kind::Named if text.starts_with('[') => Format::Document,
            Kind::Named if text.starts_with('{') && first.contains("\"log_history\"") => {
                Format::Document
            }
            Kind::Named if !has_line && writer == Writer::Running => return Ok(Ok(None)),
            Kind::Named if !text.starts_with('{') => Format::Table(Table::default()),
            Kind::Named if first.trim_end().ends_with('}') || second.starts_with('{') => {
                Format::Lines
            }
            Kind::Named => Format::Document,
        })))
    }
}

impl State {
    fn read_sections(
        &mut self,
        source: &dyn Source,
        size: u64,
        kind: Kind,
        reading: &mut Reading<'_>,
    ) -> io::Result<bool> {
        let Some(mut format) = self.format.take() else { return Ok(true) };
        self.obstacle = None;
        let result = loop {
            let earlier = self.ends.iter().copied().find(|(_, end)| *end > self.offset);
            let (attempt, end) = earlier.unwrap_or((CURRENT, size));
            let writer = if earlier.is_some() { Writer::Failed } else { reading.writer };
            let part = Part { source, attempt, end, writer, kind };
            let is_at_end = match &mut format {
                Format::Events(tags) => self.read_events(&part, tags, reading),
                Format::Table(table) => self.read_rows(&part, table, reading),
                Format::Printed(patterns, steps) => {
                    self.read_printed(&part, patterns, steps, reading)
                }
                Format::Lines | Format::Document => self.read_lines(&part, reading),
            };
            match is_at_end {
                Err(error) => break Err(error),
                Ok(true) if earlier.is_none() => break Ok(true),
                // What is left of an earlier section was cut off when its attempt stopped.
                Ok(true) => (self.offset, self.is_in_long_line) = (end, false),
                Ok(false) if Instant::now() > reading.deadline => break Ok(false),
                Ok(false) => {}
            }
        };
        self.format = Some(format);
        result
    }

    /// Reads some records, and returns whether no more of the part can be read.
    fn read_events(
        &mut self,
        part: &Part<'_>,
        tags: &mut BTreeSet<String>,
        reading: &mut Reading<'_>,
    ) -> io::Result<bool> {
        let mut reader = events::Reader::new(part.source, tags);
        let batch_end = self.offset + EVENT_BATCH_BYTES;
        while self.offset < batch_end {
            let at = self.offset;
            match reader.record(at, part.end)? {
                Record::Event(_, next) if part.attempt == GIVEN => self.offset = next,
                Record::Event(event, next) => {
                    let (time, step) = (event.time, event.step as f64);
                    self.began_at.get_or_insert(time);
                    let section = self.sections.entry(part.attempt).or_default();
                    if event.is_restart {
                        section.restart_at(time, step);
                    }
                    let mask = reading.mask;
                    section.settings.extend(
                        event.settings.into_iter().map(|(name, it)| (mask(name), mask(it))),
                    );
                    for (tag, value) in event.scalars {
                        section.add_scalar(
                            (reading.mask)(tag),
                            time,
                            step,
                            value,
                            &mut reading.budget,
                        );
                    }
                    self.offset = next;
                }
                Record::Invalid(next) => {
                    self.skipped.get_or_insert_with(|| {
                        format!("has an invalid record at byte {at}, which is skipped")
                    });
                    self.offset = next;
                }
                Record::TooLarge(next) => {
                    self.skipped.get_or_insert_with(|| {
                        format!("has a record of more than 32M at byte {at}, which is skipped; any scalars in that record are missing")
                    });
                    self.offset = next;
                }
                Record::Lost => {
                    self.obstacle = Some(match at {
                        0 => String::from("is not a TensorBoard event file"),
                        _ => format!("is damaged at byte {at}, so its later values are missing"),
                    });
                    return Ok(true);
                }
                Record::Unfinished => return Ok(true),
            }
        }
        Ok(false)
    }

    fn read_lines(&mut self, part: &Part<'_>, reading: &mut Reading<'_>) -> io::Result<bool> {
        let (bytes, is_last) = self.next_text(part)?;
        let ended = bytes.iter().rposition(|it| *it == b'\n').map_or(0, |at| at + 1);
        let length = if is_last && part.writer != Writer::Running { bytes.len() } else { ended };
        for text in bytes[..length].split_inclusive(|it| *it == b'\n').map(decode) {
            let line = text.trim_end();
            // In the results file, an indented line is part of a larger object.
            let line = if part.kind == Kind::Named { line.trim_start() } else { line };
            let is_cut_off = !text.ends_with('\n') && part.writer == Writer::Failed;
            match parse_line(line) {
                Some(values) => self.add_row(part.attempt, values, reading),
                None if line.is_empty() || is_cut_off => {}
                None => self.skip(0, "is not one JSON object"),
            }
            self.lines += u64::from(text.ends_with('\n'));
        }
        Ok(self.advance(length, bytes.len(), is_last))
    }

    /// A progress bar's carriage return ends a line too. A step counts until a later line names another.
    fn read_printed(
        &mut self,
        part: &Part<'_>,
        patterns: &Patterns,
        steps: &mut Values,
        reading: &mut Reading<'_>,
    ) -> io::Result<bool> {
        let (bytes, is_last) = self.next_text(part)?;
        let is_break = |it: &u8| matches!(it, b'\n' | b'\r');
        let ended = bytes.iter().rposition(is_break).map_or(0, |at| at + 1);
        let length = if is_last && part.writer == Writer::Succeeded { bytes.len() } else { ended };
        for line in
            bytes[..length].split(is_break).map(decode).filter(|it| !it.starts_with("drigs: "))
        {
            // Programs pad numbers, as in `epoch 007`.
            let plain = |it: String| match it.parse::<f64>() {
                Ok(value) if number(&it).is_none() && value.is_finite() => text(value),
                _ => it,
            };
            let values = patterns
                .values(&line)
                .into_iter()
                .map(|(name, it)| (name, Some(plain(it))))
                .into_map();
            if !values.is_empty() {
                steps.extend(
                    values
                        .iter()
                        .filter(|it| AXES.contains(&it.0.as_str()))
                        .map(|(name, it)| (name.clone(), it.clone())),
                );
                self.add_row(
                    part.attempt,
                    steps.clone().into_iter().chain(values).into_map(),
                    reading,
                );
            }
        }
        if bytes.len() as u64 == MAX_LINE_BYTES && bytes.iter().all(|it| *it == 0) {
            self.skipped.get_or_insert_with(|| String::from("has a gap, so values may be missing"));
        }
        self.lines += memchr::memchr_iter(b'\n', &bytes[..length]).count() as u64;
        Ok(self.advance(length, bytes.len(), is_last))
    }

    fn read_rows(
        &mut self,
        part: &Part<'_>,
        table: &mut Table,
        reading: &mut Reading<'_>,
    ) -> io::Result<bool> {
        let (mut bytes, is_last) = self.next_text(part)?;
        let size = bytes.len();
        // The digits of a last row without a line break may be incomplete.
        let is_complete = is_last && part.writer == Writer::Succeeded;
        bytes.extend(is_complete.then_some(b'\n'));
        let (rows, length) = table.read(&bytes);
        for (lines, values, problem) in rows {
            problem.into_iter().for_each(|it| self.skip(lines, it));
            values.into_iter().for_each(|it| self.add_row(part.attempt, it, reading));
        }
        self.lines += memchr::memchr_iter(b'\n', &bytes[..length]).count() as u64;
        let rest = &bytes[length..];
        if is_last && part.writer != Writer::Running && rest.trim_ascii_start().contains(&b'\n') {
            self.skip(0, "or the next has a quote that never closes, so the rest is skipped");
        }
        Ok(self.advance(length.min(size), size, is_last))
    }

    /// Returns the next bytes of a part, and whether they are its last.
    fn next_text(&mut self, part: &Part<'_>) -> io::Result<(Vec<u8>, bool)> {
        let mut bytes =
            part.source.range(self.offset, part.end.min(self.offset + MAX_LINE_BYTES))?;
        let is_last = (bytes.len() as u64) < MAX_LINE_BYTES;
        if self.is_in_long_line {
            let end = memchr::memchr(b'\n', &bytes);
            self.offset += end.unwrap_or(bytes.len()) as u64;
            self.is_in_long_line = end.is_none();
            bytes.clear();
            return Ok((bytes, is_last && end.is_none()));
        }
        Ok((bytes, is_last))
    }

    /// Moves past the `length` bytes that were used out of `size`. Returns whether no more of the part can be read.
    fn advance(&mut self, length: usize, size: usize, is_last: bool) -> bool {
        self.offset += length as u64;
        if length == 0 && size as u64 == MAX_LINE_BYTES {
            self.skip(0, "is longer than 64K, and is skipped");
            self.is_in_long_line = true;
        }
        is_last
    }

    /// Reads the whole log. While it is being rewritten, the values from `old` stay.
    fn read_document(
        &mut self,
        source: &dyn Source,
        old: State,
        reading: &mut Reading<'_>,
    ) -> io::Result<()> {
        let size = source.size()?;
        if reading.has_document {
            return Ok(());
        }
        let attempt = self.ends.iter().find(|(_, end)| *end == size).map_or(CURRENT, |it| it.0);
        let result = if size > MAX_DOCUMENT_BYTES {
            Err(String::from("is one JSON value of more than 32M; write JSON lines instead"))
        } else {
            parse_document(&source.range(0, size)?, &mut |it| self.add_row(attempt, it, reading))
        };
        if let Err(problem) = result {
            (self.sections, self.rows, self.obstacle) = (old.sections, old.rows, Some(problem));
        }
        Ok(())
    }

    fn add_row(&mut self, attempt: usize, values: Values, reading: &mut Reading<'_>) {
        if attempt == GIVEN {
            return;
        }
        let mask = reading.mask;
        let values = values.into_iter().map(|(name, it)| (mask(name), it.map(mask))).into_map();
        self.rows += 1;
        self.sections.entry(attempt).or_default().add_row(values, self.rows, &mut reading.budget);
    }

    /// Notes a problem of the line that follows the current one by `lines`.
    fn skip(&mut self, lines: u64, problem: &str) {
        let number = self.lines + lines + 1;
        self.skipped.get_or_insert_with(|| format!("has a problem: line {number} {problem}"));
    }
}

/// The section that is being read.
struct Part<'a> {
    source: &'a dyn Source,
    attempt: usize,
    end: u64,
    writer: Writer,
    kind: Kind,
}
