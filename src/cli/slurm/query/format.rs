//! Parses Slurm's three format syntaxes, and sorts and prints rows by a table of fields.

use std::{cmp::Reverse, iter};

use crate::Failure;
use drigs_client::telemetry::sanitize::sanitize;
use drigs_core::model::Sort as _;

/// A column that a report such as `squeue` can show: its names, its header, and how to get its value from a row of type `R`.
pub struct Field<R> {
    /// The letter in `%` formats and sort orders, or a space if the field has none.
    pub letter: char,
    /// The field's names, separated by spaces. Case is ignored.
    names: &'static str,
    header: &'static str,
    /// The default width in `sacct`. Negative for left-aligned text.
    width: i32,
    pub value: fn(&R) -> String,
    /// Returns a row's numeric sort key, for a column whose displayed text would sort incorrectly, such as a duration.
    order: Option<fn(&R) -> u64>,
    /// Whether a value that is wider than its column is cut off.
    is_cut: bool,
}

/// The columns of a report.
pub struct Format<R: 'static> {
    prefix: String,
    columns: Vec<Column<R>>,
    /// Whether text that is cut off ends in `+`, and the header is underlined.
    is_accounting_table: bool,
}

struct Column<R: 'static> {
    field: &'static Field<R>,
    /// The column's width in characters. With 0, values are neither padded nor truncated.
    width: usize,
    right_aligned: bool,
    suffix: String,
}

/// The fields by which rows are sorted, each with whether its order is descending.
pub struct Order<R: 'static>(Vec<(&'static Field<R>, bool)>);

const MAX_WIDTH: usize = 4096;
const DEFAULT_NAMED_WIDTH: usize = 20;

impl<R> Field<R> {
    pub const fn new(
        letter: char,
        names: &'static str,
        header: &'static str,
        value: fn(&R) -> String,
    ) -> Field<R> {
        Field { letter, names, header, width: 0, value, order: None, is_cut: true }
    }

    /// Creates a field of `sacct`, whose header is its name.
    pub const fn accounting(name: &'static str, width: i32, value: fn(&R) -> String) -> Field<R> {
        Field { width, ..Field::new(' ', name, name, value) }
    }

    pub const fn ordered_by(self, order: fn(&R) -> u64) -> Field<R> {
        Field { order: Some(order), ..self }
    }

    pub const fn never_cut(self) -> Field<R> {
        Field { is_cut: false, ..self }
    }

    pub fn header(&self) -> &'static str {
        self.header
    }

    /// Returns a key that puts numbers in numeric order.
    fn sort_key(&self, row: &R) -> (Option<u64>, String) {
        if let Some(order) = self.order {
            return (Some(order(row)), String::new());
        }
        let text = (self.value)(row);
        (text.parse().ok(), text)
    }
}

impl<R> Format<R> {
    /// Whether a column has the field with this letter.
    pub fn uses(&self, letter: char) -> bool {
        self.columns.iter().any(|column| column.field.letter == letter)
    }

    /// Parses the syntax of `--format` in `squeue` and `sinfo`: `%[[.]width]letter`, with any text in between. `kind` names the rows
    /// in errors.
    pub fn with_letters(
        text: &str,
        fields: &'static [Field<R>],
        kind: &str,
    ) -> Result<Format<R>, Failure> {
        if text == "%all" {
            let all = fields.iter().filter(|field| field.letter != ' ');
            let all: Vec<String> = all.map(|field| format!("%{}", field.letter)).collect();
            return Format::with_letters(&all.join("|"), fields, kind);
        }
        let mut format = Format::new(Vec::new());
        let mut rest = text;
        while let Some((literal, specification)) = rest.split_once('%') {
            format.push_text(literal);
            let (right_aligned, width, after) = parse_width(specification)?;
            let mut chars = after.chars();
            match chars.next() {
                Some('%') | None => format.push_text("%"),
                Some(letter) => {
                    let field = by_letter(fields, letter).ok_or_else(|| invalid(kind, letter))?;
                    let suffix = String::new();
                    format.columns.push(Column { field, width, right_aligned, suffix });
                }
            }
            rest = chars.as_str();
        }
        format.push_text(rest);
        Ok(format)
    }

    /// Parses the syntax of `--Format`: a list of `name[:[.][width][suffix]]`.
    pub fn with_names(
        text: &str,
        fields: &'static [Field<R>],
        kind: &str,
    ) -> Result<Format<R>, Failure> {
        if text.eq_ignore_ascii_case("all") {
            return Format::with_letters("%all", fields, kind);
        }
        let column = |item: &str| {
            let (name, (right_aligned, width, suffix)) = match item.split_once(':') {
                Some((name, width)) => (name, parse_width(width)?),
                None => (item, (false, DEFAULT_NAMED_WIDTH, "")),
            };
            let field = by_name(fields, name).ok_or_else(|| invalid(kind, name))?;
            Ok(Column { field, width, right_aligned, suffix: suffix.to_owned() })
        };
        let columns = text.split(',').filter(|item| !item.is_empty()).map(column);
        columns.collect::<Result<_, Failure>>().map(Format::new)
    }

    /// Parses the syntax of `sacct`: a list of `name[%[-]width]`, in which a name can be abbreviated.
    pub fn for_accounting(text: &str, fields: &'static [Field<R>]) -> Result<Format<R>, Failure> {
        let mut columns = Vec::new();
        for item in text.split([',', ' ']).filter(|item| !item.is_empty()) {
            let (name, width) = item.split_once('%').map_or((item, None), |(a, b)| (a, Some(b)));
            let is_abbreviated = |field: &&Field<R>| {
                let start = field.names.get(..name.len());
                name.len() > 1 && start.is_some_and(|start| start.eq_ignore_ascii_case(name))
            };
            let selected = match by_name(fields, name)
                .or_else(|| fields.iter().find(is_abbreviated))
            {
                _ if name.eq_ignore_ascii_case("all") => fields,
                Some(field) => std::slice::from_ref(field),
                None => {
                    return Err(Failure::failed(format!(
                        "Invalid field requested: \"{name}\"; `sacct --helpformat` lists the fields"
                    )));
                }
            };
            for field in selected {
                let width = width.map_or_else(|| field.width.to_string(), str::to_owned);
                let right_aligned = !width.starts_with('-');
                let (_, width, _) = parse_width(width.trim_start_matches('-'))?;
                columns.push(Column { field, width, right_aligned, suffix: String::from(" ") });
            }
        }
        Ok(Format { is_accounting_table: true, ..Format::new(columns) })
    }

    /// Switches to delimited output, as for `sacct --parsable`: columns are not padded, and are separated by `delimiter`. If
    /// `at_end` is set, each line also ends with the delimiter.
    pub fn delimit(&mut self, delimiter: &str, at_end: bool) {
        self.is_accounting_table = false;
        for column in &mut self.columns {
            (column.width, column.suffix) = (0, delimiter.to_owned());
        }
        if let Some(last) = self.columns.last_mut().filter(|_| !at_end) {
            last.suffix.clear();
        }
    }

    /// Widens the column with the given format letter (`i` for `%i`) to fit its longest value in `rows`, plus `margin` characters.
    /// A column that has no fixed width is unchanged.
    pub fn widen(&mut self, letter: char, rows: &[R], margin: usize) {
        for column in self.columns.iter_mut().filter(|it| it.field.letter == letter && it.width > 0)
        {
            let lengths = rows.iter().map(|row| (column.field.value)(row).chars().count() + margin);
            column.width = lengths.fold(column.width, usize::max);
        }
    }

    pub fn fields(&self) -> impl Iterator<Item = &'static Field<R>> + '_ {
        self.columns.iter().map(|column| column.field)
    }

    pub fn render(&self, rows: &[R], with_header: bool) -> String {
        let mut out = String::new();
        if with_header {
            self.push_line(&mut out, true, |column| column.field.header.to_owned());
            if self.is_accounting_table {
                self.push_line(&mut out, true, |column| "-".repeat(column.width));
            }
        }
        for row in rows {
            self.push_line(&mut out, false, |it| (it.field.value)(row));
        }
        out
    }

    fn new(columns: Vec<Column<R>>) -> Format<R> {
        Format { prefix: String::new(), columns, is_accounting_table: false }
    }

    fn push_text(&mut self, text: &str) {
        self.columns.last_mut().map_or(&mut self.prefix, |last| &mut last.suffix).push_str(text);
    }

    fn push_line(&self, out: &mut String, is_header: bool, cell: impl Fn(&Column<R>) -> String) {
        let marks_cuts = self.is_accounting_table && !is_header;
        out.push_str(&self.prefix);
        for column in &self.columns {
            let text = one_line(cell(column));
            let length = text.chars().count();
            let padding = iter::repeat_n(' ', column.width.saturating_sub(length));
            if column.width > 0 && length > column.width && (is_header || column.field.is_cut) {
                out.extend(text.chars().take(column.width - usize::from(marks_cuts)));
                out.extend(marks_cuts.then_some('+'));
            } else if column.right_aligned {
                out.extend(padding);
                out.push_str(&text);
            } else {
                out.push_str(&text);
                out.extend(padding);
            }
            out.push_str(&column.suffix);
        }
        out.push('\n');
    }
}

impl<R> Order<R> {
    /// Whether the rows are sorted by the field with this letter.
    pub fn uses(&self, letter: char) -> bool {
        self.0.iter().any(|(field, _)| field.letter == letter)
    }

    pub fn fields(&self) -> impl Iterator<Item = &'static Field<R>> + '_ {
        self.0.iter().map(|(field, _)| *field)
    }

    /// Parses a sort order such as `P,-t`. An item can also be a field's name.
    pub fn parse(text: &str, fields: &'static [Field<R>]) -> Result<Order<R>, Failure> {
        let mut keys = Vec::new();
        for item in text.split(',') {
            let (name, descending) =
                (item.trim_start_matches(['+', '-', '#']), item.starts_with('-'));
            if let Some(field) = by_name(fields, name) {
                keys.push((field, descending));
                continue;
            }
            for letter in name.chars() {
                let field = by_letter(fields, letter).ok_or_else(|| invalid("sort", letter))?;
                keys.push((field, descending));
            }
        }
        Ok(Order(keys))
    }

    /// Sorts the rows. Equal rows keep their order.
    pub fn sort(&self, mut rows: Vec<R>) -> Vec<R> {
        // `Ok` and `Err` only give ascending and descending keys one type.
        rows.order_by_key(|row| {
            let key = |(field, is_descending): &(&Field<R>, bool)| match is_descending {
                true => Err(Reverse(field.sort_key(row))),
                false => Ok(field.sort_key(row)),
            };
            Vec::from_iter(self.0.iter().map(key))
        });
        rows
    }
}

/// Escapes control characters, so that a user's text cannot add lines to a report or control the terminal.
pub fn one_line(text: String) -> String {
    if text.contains(char::is_control) { sanitize(&text).replace('\n', "\\n") } else { text }
}

fn by_letter<R>(fields: &[Field<R>], letter: char) -> Option<&Field<R>> {
    fields.iter().find(|field| field.letter == letter && letter != ' ')
}

fn by_name<'a, R>(fields: &'a [Field<R>], name: &str) -> Option<&'a Field<R>> {
    fields.iter().find(|it| it.names.split_whitespace().any(|it| it.eq_ignore_ascii_case(name)))
}

/// Parses `[.][width]`. Returns whether the text is right-aligned, the width or 0, and the rest of `text`.
fn parse_width(text: &str) -> Result<(bool, usize, &str), Failure> {
    // Slurm ignores a minus sign, which people write because printf needs it for left-aligned text.
    let is_signed = |rest: &&str| rest.starts_with(|c: char| c.is_ascii_digit());
    let number =
        text.strip_prefix('.').or(text.strip_prefix('-').filter(is_signed)).unwrap_or(text);
    let rest = number.trim_start_matches(|c: char| c.is_ascii_digit());
    let digits = &number[..number.len() - rest.len()];
    let width = if digits.is_empty() { Some(0) } else { digits.parse().ok() };
    match width.filter(|width| *width <= MAX_WIDTH) {
        Some(width) => Ok((text.starts_with('.'), width, rest)),
        None => {
            Err(Failure::failed(format!("field width {digits} is above the limit of {MAX_WIDTH}")))
        }
    }
}

fn invalid(kind: &str, field: impl std::fmt::Display) -> Failure {
    Failure::failed(format!("Invalid {kind} format specification: {field}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    type Row = (&'static str, u64);

    const ROWS: [Row; 2] = [("trainer", 10), ("a\nb", 9)];
    const FIELDS: &[Field<Row>] = &[
        Field::new('j', "Name", "NAME", |row| row.0.to_owned()),
        Field::new('C', "NumCPUs", "CPUS", |row| row.1.to_string()),
        Field::accounting("JobName", 5, |row| row.0.to_owned()),
        Field::accounting("NCPUS", -6, |row| row.1.to_string()),
    ];

    fn render(format: Result<Format<Row>, Failure>) -> String {
        format.map_or_else(|failure| failure.message, |format| format.render(&ROWS, true))
    }

    #[test]
    fn letters_select_align_and_cut() {
        for (format, expected) in [
            ("<%.5j|%3C%%>", "< NAME|CPU%>\n<train|10 %>\n< a\\nb|9  %>\n"),
            ("%all", "NAME|CPUS\ntrainer|10\na\\nb|9\n"),
            ("%~", "Invalid job format specification: ~"),
            ("%99999j", "field width 99999 is above the limit of 4096"),
        ] {
            assert_eq!(render(Format::with_letters(format, FIELDS, "job")), expected);
        }
    }

    #[test]
    fn names_take_a_width_and_a_suffix() {
        let format = Format::with_names("numcpus:.5|,name:", FIELDS, "job");
        assert_eq!(render(format), " CPUS|NAME\n   10|trainer\n    9|a\\nb\n");
    }

    #[test]
    fn accounting_tables_mark_cuts_unless_delimited() {
        let table = "JobNa NCPUS  \n----- ------ \ntrai+ 10     \n a\\nb 9      \n";
        assert_eq!(render(Format::for_accounting("jobn,ncpus", FIELDS)), table);
        let mut format = Format::for_accounting("JobName%2,NCPUS", FIELDS).unwrap();
        format.delimit("|", false);
        assert_eq!(format.render(&ROWS[..1], true), "JobName|NCPUS\ntrainer|10\n");
    }

    #[test]
    fn numbers_sort_by_value() {
        let first = |order| Order::parse(order, FIELDS).unwrap().sort(ROWS.to_vec())[0].1;
        assert_eq!(["C", "-C", "j", "-name"].map(first), [9, 10, 9, 10]);
    }
}
