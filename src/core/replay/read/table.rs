//! Parses CSV files that have a header row, as programs and spreadsheets write them.

use csv::StringRecord;

use crate::model::text::{has_thousands_separators, whole_number};
use crate::replay::read::ReadError;

const DELIMITERS: [u8; 4] = *b",;\t|";
/// Number of lines searched for the CSV header, since titles and export details may precede it.
const MAX_HEADER_LINE: u64 = 20;

/// A CSV file, with one of its lines chosen as the header.
#[derive(Clone)]
pub(super) struct Table<'a> {
    /// Column names in lowercase, with `_` for spaces and hyphens.
    pub names: Vec<String>,
    header_line: u64,
    delimiter: u8,
    /// Whether double quotes are CSV syntax, so that a quoted field can contain delimiters and line breaks. If false, they are
    /// ordinary characters.
    quoting: bool,
    /// The text below the header.
    body: &'a str,
}

/// One row, with the names of its columns.
pub(super) struct Row<'a> {
    table: &'a Table<'a>,
    record: StringRecord,
    line: u64,
}

fn records(text: &str, delimiter: u8, quoting: bool) -> csv::StringRecordsIntoIter<&[u8]> {
    let mut builder = csv::ReaderBuilder::new();
    builder.delimiter(delimiter).has_headers(false).trim(csv::Trim::All).flexible(true);
    builder.quoting(quoting).from_reader(text.as_bytes()).into_records()
}

/// Removes the double quotes around a CSV field. The CSV reader leaves them in place if a space comes before the opening quote, as
/// in `a, "b"`.
fn unquoted(field: &str) -> &str {
    field.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(field)
}

impl<'a> Table<'a> {
    /// Returns the possible readings of a CSV file whose header may be preceded by title lines. Each reading is a table that takes
    /// one of the first lines as its header, split by whichever delimiter gives the most columns. The caller picks the table whose
    /// column names it recognizes.
    pub fn candidates(text: &'a str) -> impl Iterator<Item = Table<'a>> {
        let mut body = text;
        (1..=MAX_HEADER_LINE).zip(text.split_inclusive('\n')).filter_map(
            move |(header_line, line)| {
                body = &body[line.len()..];
                let split =
                    |delimiter| Some((delimiter, records(line, delimiter, true).next()?.ok()?));
                let (delimiter, header) = DELIMITERS
                    .into_iter()
                    .filter_map(split)
                    .max_by_key(|(_, header)| header.len())?;
                let names = header
                    .iter()
                    .map(|name| unquoted(name).to_lowercase().replace([' ', '\u{a0}', '-'], "_"));
                (header.len() > 1).then(|| Table {
                    names: names.collect(),
                    header_line,
                    delimiter,
                    quoting: true,
                    body,
                })
            },
        )
    }

    pub fn has(&self, column: &str) -> bool {
        self.names.iter().any(|name| name == column)
    }

    /// Returns a copy of this CSV table in which quotes are ordinary characters if the table's columns are separated by
    /// `delimiter`. With any other separator, the copy treats quotes as CSV syntax.
    pub fn without_quoting(&self, delimiter: u8) -> Table<'a> {
        Table { quoting: self.delimiter != delimiter, ..self.clone() }
    }

    /// Fails if several columns have the same name.
    pub fn check_unique_columns(&self) -> Result<(), ReadError> {
        let mut seen = std::collections::BTreeSet::new();
        match self.names.iter().find(|name| !name.is_empty() && !seen.insert(*name)) {
            Some(name) => {
                Err(self.header_error(format!("several columns are named `{name}`; keep one")))
            }
            None => Ok(()),
        }
    }

    pub fn header_error(&self, message: impl Into<String>) -> ReadError {
        ReadError::new(self.header_line, message)
    }

    /// Calls `each` for every row that is not blank.
    pub fn rows(
        &self,
        mut each: impl FnMut(&Row<'_>) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        let columns =
            self.names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        for record in records(self.body, self.delimiter, self.quoting) {
            let record = record.map_err(|error| {
                ReadError::new(self.line_at(error.position()), format!("invalid CSV: {error}"))
            })?;
            if record.iter().all(str::is_empty) {
                continue;
            }
            let row = Row { table: self, line: self.line_at(record.position()), record };
            if ["total", "totals", "grand total"]
                .iter()
                .any(|word| row.record[0].trim_end_matches(':').eq_ignore_ascii_case(word))
            {
                return Err(row.error("this is a row of totals; remove it from the CSV file"));
            }
            let fields = row.record.len();
            if fields < columns
                || row.record.iter().skip(self.names.len()).any(|field| !field.is_empty())
            {
                return Err(row.error(format!(
                    "the row has {fields} fields, but the header has {columns} columns"
                )));
            }
            each(&row)?;
        }
        Ok(())
    }

    /// Returns a CSV record's line number. Corrects for blank lines before the record, which the CSV reader's position does not
    /// count.
    fn line_at(&self, position: Option<&csv::Position>) -> u64 {
        let Some(position) = position else { return self.header_line };
        let rest = self.body.get(position.byte() as usize..).unwrap_or_default();
        self.header_line
            + position.line()
            + rest.bytes().take_while(|byte| *byte == b'\n').count() as u64
    }
}

impl Row<'_> {
    /// Returns the value in column `name`, or an empty string if the column is missing.
    pub fn text(&self, name: &str) -> &str {
        let index = self.table.names.iter().position(|known| known == name);
        unquoted(index.and_then(|index| self.record.get(index)).unwrap_or_default())
    }

    /// Parses column `name` as a whole number. `expected` describes the value in error messages.
    pub fn number<T: TryFrom<u64>>(&self, name: &str, expected: &str) -> Result<T, ReadError> {
        let header_error = |message| Err(self.table.header_error(message));
        match self.table.names.iter().filter(|known| *known == name).count() {
            0 => return header_error(format!("there is no column `{name}` ({expected})")),
            1 => {}
            _ => return header_error(format!("several columns are named `{name}`; keep one")),
        }
        let text = self.text(name);
        whole_number(&text.replace(',', ".")).ok_or_else(|| {
            self.error(match text {
                "" => format!("{name} is empty; expected {expected}"),
                _ if has_thousands_separators(text) => format!(
                    "{name} `{text}` is ambiguous; write whole numbers without thousands separators"
                ),
                _ if !text.is_ascii() => {
                    format!("{name} `{text}` is not {expected}; use the digits 0 to 9")
                }
                _ => format!("{name} `{text}` is not {expected}"),
            })
        })
    }

    pub fn error(&self, message: impl Into<String>) -> ReadError {
        ReadError::new(self.line, message)
    }
}
