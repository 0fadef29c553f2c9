//! Parsers for public trace formats and the DRIGS format. Errors give the line number and the expected value.

mod error;
mod lines;
mod muri;
mod openb;
mod sacct;
mod swf;
mod table;

pub use self::error::ReadError;
use self::error::{MAX_GPUS, MachineNames};
use self::table::Table;
use crate::model::text::normalize;
use crate::replay::trace::Trace;

/// The file format of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One JSON object per machine or job, as written by `drigs usage --export`.
    Lines,
    /// The node list of Alibaba's GPU cluster trace, v2023.
    OpenbNodes,
    /// The pod list of Alibaba's GPU cluster trace, v2023.
    OpenbPods,
    /// The traces of Muri (SIGCOMM'22).
    Muri,
    /// The Standard Workload Format of the Parallel Workloads Archive.
    Swf,
    /// The output of Slurm's `sacct --parsable2`.
    Sacct,
}

/// A CSV trace format, the column names that identify it, and its parser.
type CsvFormat = (Format, &'static [&'static str], fn(&Table<'_>) -> Result<Trace, ReadError>);

const CSV_FORMATS: [CsvFormat; 5] = [
    (Format::OpenbNodes, &["sn", "gpu"], openb::nodes),
    (Format::OpenbPods, &["num_gpu", "gpu_milli"], openb::pods),
    (Format::Muri, &["num_gpu", "submit_time"], muri::read),
    (Format::Sacct, &["jobid"], sacct::read),
    (Format::Sacct, &["jobidraw"], sacct::read),
];

impl Format {
    /// Detects a trace's format from its first lines.
    pub fn of(text: &str) -> Option<Format> {
        let first = text.lines().map(str::trim).find(|line| !lines::is_blank_or_comment(line))?;
        if first.starts_with('{') {
            return Some(Format::Lines);
        }
        let is_swf = first.starts_with(';') || first.split_whitespace().count() == swf::FIELDS;
        known_table(text).map(|(_, (format, ..))| format).or(is_swf.then_some(Format::Swf))
    }
}

fn known_table(text: &str) -> Option<(Table<'_>, CsvFormat)> {
    Table::candidates(text).find_map(|table| {
        let format = CSV_FORMATS
            .into_iter()
            .find(|(_, columns, _)| columns.iter().all(|column| table.has(column)))?;
        Some((table, format))
    })
}

/// Detects a trace's format and parses the trace.
///
/// # Errors
/// The format is unknown, or a line is invalid.
pub fn read(text: &str) -> Result<Trace, ReadError> {
    let text = &normalize(text);
    match Format::of(text) {
        Some(Format::Lines) => lines::read(text),
        Some(Format::Swf) => swf::read(text),
        Some(Format::OpenbNodes | Format::OpenbPods | Format::Muri | Format::Sacct) | None => {
            let (table, (.., read_table)) =
                known_table(text).ok_or_else(|| ReadError::new(1, unknown_format(text)))?;
            read_table(&table)
        }
    }
}

fn unknown_format(text: &str) -> String {
    const MAX_SHOWN_CHARS: usize = 200;
    match (text.trim_start().chars().next(), Table::candidates(text).next()) {
        (None, _) => String::from("the file is empty"),
        (Some('['), _) => String::from(
            "this is a JSON array; a trace has one JSON object per line (convert it with `jq -c '.[]'`)",
        ),
        _ if text.trim_start().starts_with("JobID ") => format!(
            "this file is sacct's default table output, which truncates values; write the trace with `{}`",
            sacct::COMMAND
        ),
        (_, Some(table)) => format!(
            "unknown CSV columns: {:.MAX_SHOWN_CHARS$}. Expected num_gpu, submit_time and duration (Muri), num_gpu and gpu_milli \
             (openb pods), sn and gpu (openb nodes), or a header with JobID (sacct)",
            table.names.join(", ")
        ),
        (_, None) => String::from(
            "unknown trace format; expected JSON lines from `drigs usage --export`, CSV with a header row, or SWF",
        ),
    }
}
