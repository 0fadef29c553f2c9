//! Output formatting for stdout and stderr.

pub(crate) mod csv;
pub(crate) mod document;
pub(crate) mod progress;
pub(crate) mod table;
mod time;
pub(crate) mod watch;

use std::{fmt, io::Write};

use serde::Serialize;

use self::document::Document;
use crate::Failure;
use drigs_client::api::json;
use drigs_client::prompt::{self, NoTerminal};
use drigs_client::telemetry::sanitize::{sanitize, sanitize_with_colours};
use drigs_core::model::{Millis, Timestamp};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    #[default]
    Table,
    Wide,
    Json,
    Yaml,
    Csv,
}

/// A command's output streams and formatting settings. Data goes to stdout; notices and errors go to stderr.
pub struct Screen<'a> {
    pub out: &'a mut dyn Write,
    pub err: &'a mut dyn Write,
    pub format: Format,
    pub header: bool,
    /// Terminal width in columns, or `None` if stdout is not a terminal.
    pub width: Option<u16>,
    pub colours: bool,
    pub time_zone: jiff::tz::TimeZone,
    pub clock: &'a dyn Fn() -> Timestamp,
    /// Whether to clear the terminal before the next output.
    pub clear: bool,
    pub document: Document,
}

impl Screen<'_> {
    /// Prints a command's result in the format that `--output` selects. The `table` callback renders the human-readable formats.
    /// JSON is printed when the command ends; see [`Document`].
    pub fn show(
        &mut self,
        view: &impl Serialize,
        table: impl FnOnce(&Screen<'_>) -> String,
    ) -> Result<(), Failure> {
        let text = match self.format {
            Format::Table | Format::Wide => table(self),
            Format::Json => match &*self.document.put(json::to_value(view)) {
                [] => return Ok(()),
                due => due.iter().map(|it| format!("{it:#}\n")).collect(),
            },
            Format::Yaml => serde_saphyr::to_string(&json::to_value(view))
                .map_err(|error| Failure::failed(format!("cannot write YAML: {error}")))?,
            Format::Csv => csv::text(&json::to_csv_value(view), self.header),
        };
        self.print(&text)
    }

    /// Prints the result of an action, such as a cancellation, if the user asked for JSON, YAML or CSV. Prints nothing for table
    /// output; there the caller confirms the action with [`Screen::note`].
    pub fn report(&mut self, done: &impl Serialize) -> Result<(), Failure> {
        if self.is_table() { Ok(()) } else { self.show(done, |_| String::new()) }
    }

    pub fn print(&mut self, text: &str) -> Result<(), Failure> {
        if std::mem::take(&mut self.clear) {
            self.out.write_all(b"\x1b[H\x1b[2J")?;
        }
        self.write(sanitize_with_colours(text, self.colours).as_bytes())
    }

    /// Writes bytes, such as job output, to stdout unchanged, including any terminal escape sequences.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.document.begin_data();
        self.out.write_all(bytes)?;
        self.out.flush()?;
        Ok(())
    }

    /// Prints a message to stderr. Write errors are ignored, because there is nowhere to report them.
    pub fn note(&mut self, text: impl fmt::Display) {
        let _ = writeln!(self.err, "{}", sanitize(&text.to_string()));
    }

    /// Prints a message with a credential, if a person reads stderr. Returns false if stderr is redirected, as to a log.
    pub fn confide(&mut self, text: impl fmt::Display) -> bool {
        // Unit tests may run at a terminal too.
        let is_seen = !cfg!(test) && std::io::IsTerminal::is_terminal(&std::io::stderr());
        if is_seen {
            self.note(text);
        }
        is_seen
    }

    pub fn warn(&mut self, warnings: impl IntoIterator<Item: fmt::Display>) {
        warnings.into_iter().for_each(|it| self.note(format!("drigs: warning: {it}")));
    }

    /// Parses the value of a flag such as `--since`, if there is one.
    pub fn past_time(&self, flag: &str, text: Option<&str>) -> Result<Option<Timestamp>, Failure> {
        let time = text.map(|it| drigs_client::spec::past_time(it, self.now(), &self.time_zone));
        time.transpose().map_err(|error| Failure::usage(format!("{flag}: {error}")))
    }

    /// Returns what the person at the terminal answers, and fails if there is none.
    pub fn ask(&mut self, question: &str) -> Result<String, Failure> {
        // Unit tests may run at a terminal too.
        let answer = if cfg!(test) { Err(NoTerminal) } else { prompt::ask(&sanitize(question)) };
        answer.map_err(|error| Failure::usage(error.to_string()))
    }

    /// Fails unless the person at the terminal answers yes, or `yes` is set.
    pub fn confirm(&mut self, question: &str, yes: bool) -> Result<(), Failure> {
        let is_yes = |answer: String| matches!(&*answer.to_ascii_lowercase(), "y" | "yes");
        match yes || is_yes(self.ask(&format!("{question} [y/N]"))?) {
            true => Ok(()),
            false => Err(Failure::failed("aborted; nothing was changed")),
        }
    }

    pub fn is_table(&self) -> bool {
        matches!(self.format, Format::Table | Format::Wide)
    }

    pub fn is_wide(&self) -> bool {
        self.format == Format::Wide
    }

    pub fn now(&self) -> Timestamp {
        (self.clock)()
    }

    /// Formats a timestamp in short form, in the local time zone.
    pub fn time(&self, at: Timestamp) -> String {
        time::short(at, self.now(), &self.time_zone)
    }

    /// Formats a timestamp with its distance from now, such as `11:00:00 (1h ago)`.
    pub fn time_and_age(&self, at: Timestamp) -> String {
        let now = self.now();
        match at > now {
            true => format!("{} (in {})", self.time(at), at.since(now)),
            false => format!("{} ({} ago)", self.time(at), now.since(at)),
        }
    }

    /// Returns the time between two timestamps. A missing end time means now.
    pub fn elapsed(&self, from: Timestamp, to: Option<Timestamp>) -> Millis {
        let length = to.unwrap_or_else(|| self.now()).since(from);
        // Round durations above ten seconds down to whole seconds.
        if length.0 > 10_000 { Millis(length.0 / 1000 * 1000) } else { length }
    }
}

/// Formats a duration as a number of hours.
pub fn hours(length: Millis) -> String {
    let hours = length.0 as f64 / 3_600_000.0;
    // Use more decimals for small values, so that short jobs do not round to zero.
    if hours < 10.0 { format!("{hours:.2}") } else { format!("{hours:.1}") }
}
