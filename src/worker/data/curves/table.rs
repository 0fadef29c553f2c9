//! Reads the rows of a CSV file that grows.

use csv::{ByteRecord, ReaderBuilder, Trim};

use super::section::float;
use crate::data::results_format::{Values, decode};
use drigs_client::api::results::AXES;
use drigs_core::model::Collect as _;

#[derive(Debug, Default)]
pub struct Table {
    delimiter: u8,
    header: Vec<String>,
    /// Whether the header starts with `#` and no row has followed it, so that it may be a comment.
    may_be_comment: bool,
}

/// One row's values and its problem, with the number of line breaks before it.
pub type Row = (u64, Option<Values>, Option<&'static str>);

impl Table {
    /// Reads the rows that end in `bytes`, and returns them with the number of bytes that they take.
    pub fn read(&mut self, bytes: &[u8]) -> (Vec<Row>, usize) {
        if self.header.is_empty() || self.may_be_comment {
            let mut lines = bytes.split(|it| b"\r\n".contains(it)).filter(|it| !is_comment(it));
            let first = lines.clone().find(|it| !it.starts_with(b"#")).or_else(|| lines.next());
            let count = |delimiter: &u8| {
                first.iter().copied().flatten().filter(|it| *it == delimiter).count()
            };
            let most = first.and_then(|_| b"\t;,".iter().copied().max_by_key(count));
            self.delimiter =
                most.unwrap_or(if self.header.is_empty() { b',' } else { self.delimiter });
        }
        // With this, the last record is always one that has not ended.
        let padded = [bytes, b"."].concat();
        let mut builder = ReaderBuilder::new();
        builder.has_headers(false).flexible(true).delimiter(self.delimiter).trim(Trim::All);
        let (mut reader, mut record) = (builder.from_reader(&padded[..]), ByteRecord::new());
        let (mut rows, mut length, mut lines, mut counted) = (Vec::new(), 0, 0, 0);
        while reader.read_byte_record(&mut record).unwrap_or(false)
            && let end = reader.position().byte() as usize
            && end <= bytes.len()
        {
            let text = bytes[length..end].trim_ascii_start();
            lines += memchr::memchr_iter(b'\n', &bytes[counted..end - text.len()]).count() as u64;
            (counted, length) = (end - text.len(), end);
            if !is_comment(text) && record.iter().any(|it| !it.is_empty()) {
                let cells = record.iter().map(|it| decode(it).into_owned());
                let (values, problem) = self.row(cells.collect());
                rows.push((lines, values, problem));
            }
        }
        (rows, length)
    }

    fn row(&mut self, mut cells: Vec<String>) -> (Option<Values>, Option<&'static str>) {
        // NumPy starts its header with `#`.
        let first = cells[0].trim_start_matches(['#', ' ']).to_owned();
        let has_numbers = cells.iter().any(|it| it.parse::<f64>().is_ok_and(f64::is_finite));
        // A resumed run often writes its header again, and may have other columns.
        let is_name = |it: &String| !it.is_empty() && self.header.contains(it);
        let repeats_header = is_name(&first) || cells.iter().any(is_name);
        // What was taken for the header can be a title.
        let filled = |cells: &[String]| cells.iter().filter(|it| !it.is_empty()).count();
        let is_header = !has_numbers && (repeats_header || filled(&cells) > filled(&self.header));
        let has_hash = cells[0].starts_with('#');
        let is_header = is_header || self.may_be_comment && (has_hash || !has_numbers);
        if first.starts_with('{') && is_header {
            return (None, Some("is JSON, but the log does not start with JSON"));
        }
        if self.header.is_empty()
            && cells.iter().all(|it| it.is_empty() || it.parse::<f64>().is_ok())
        {
            return (None, Some("has numbers, but no header comes before it"));
        }
        if self.header.is_empty() || is_header {
            (cells[0], self.may_be_comment) = (first, has_hash);
            name_axes(&mut cells);
            let names = cells.iter().filter(|it| !it.is_empty());
            let has_duplicate = names.clone().into_set().len() < names.count();
            self.header = cells;
            return (
                None,
                has_duplicate.then_some("names a column twice, so only the last of those is read"),
            );
        }
        self.may_be_comment = false;
        if cells.len() != self.header.len() {
            return (None, Some("has another number of columns than the header, and is skipped"));
        }
        let is_unclear = cells.iter().any(|it| is_formatted_number(it));
        let named =
            self.header.iter().zip(cells).filter(|(name, it)| !name.is_empty() && !it.is_empty());
        let values = named.map(|(name, it)| (name.clone(), Some(plain(name, it)))).into_map();
        (
            Some(values),
            is_unclear.then_some(
                "has a number with a comma, a space or a percent sign, which is read as text",
            ),
        )
    }
}

/// Spells each name of an axis as [`AXES`] does. TensorBoard and Weights & Biases export a column `Step`.
fn name_axes(header: &mut [String]) {
    for axis in AXES {
        if !header.iter().any(|it| it == axis)
            && let Some(name) = header.iter_mut().find(|it| it.eq_ignore_ascii_case(axis))
        {
            axis.clone_into(name);
        }
    }
}

/// Stable-Baselines3 writes its settings in such a line.
fn is_comment(line: &[u8]) -> bool {
    line.is_empty() || line.starts_with(b"#{")
}

fn is_formatted_number(text: &str) -> bool {
    let digits = text.replace([',', '\'', '%', ' ', '\u{a0}', '\u{202f}'], "");
    digits.len() < text.len() && digits.replace('.', "").parse::<f64>().is_ok_and(f64::is_finite)
}

/// Rewrites the numbers that JSON lacks, such as `+1`, `1.` and an epoch `007`. Other digits after a zero may be an identifier.
fn plain(name: &str, text: String) -> String {
    let is_identifier = text.bytes().all(|it| it.is_ascii_digit()) && !AXES.contains(&name);
    match text.parse::<f64>() {
        Ok(value) if !is_identifier && float(&text).is_none() => value.to_string(),
        Ok(_) | Err(_) => text,
    }
}
