//! Turns the text of a results file into values. The format is JSON, with `NaN`, `Infinity` and `-Infinity` as Python writes them.
//!
//! The messages quote no text of the file, because it may hold secrets and they are shown as a job's warning.

use std::{borrow::Cow, collections::BTreeMap};

use serde_json::{Deserializer, from_str, value::RawValue};

use drigs_client::api::results::prominence;
use drigs_core::model::{Collect as _, Results, counted, text::strip_bom};

pub const VARIABLE: &str = "DRIGS_RESULTS_FILE";
/// What messages call the results file.
pub const SUBJECT: &str = "$DRIGS_RESULTS_FILE";

/// An object with a longer dotted name is left out. That also bounds the depth.
const MAX_PREFIX: usize = 128;
/// Finding that a part is invalid can take a pass over the rest of the file.
const MAX_INVALID_PARTS: usize = 100;
const NON_FINITE: [&str; 3] = ["NaN", "Infinity", "-Infinity"];

type Object<'a> = BTreeMap<String, &'a RawValue>;
/// `None` stands for `null`.
pub type Values = BTreeMap<String, Option<String>>;

/// Returns the text of a line or cell of a log. Any of them can have a byte order mark, because logs get concatenated.
pub fn decode(bytes: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(strip_bom(bytes))
}

/// Reads a sequence of JSON documents. A later value replaces an earlier one of the same name. An invalid document is skipped.
pub fn parse(bytes: &[u8]) -> Results {
    let mut results = Results::default();
    if str::from_utf8(bytes).is_err() {
        add_problem(&mut results, "is not UTF-8");
    }
    let text = to_json(bytes);
    let (mut rest, mut values, mut invalid) = (text.trim_start(), Values::new(), Vec::new());
    let mut is_whole = true;
    loop {
        let mut documents = Deserializer::from_str(rest).into_iter::<&RawValue>();
        let next_object = || rest.find("\n{").unwrap_or(rest.len());
        let (document, length, line) = match documents.next() {
            Some(Ok(raw)) => {
                (flatten_document(raw.get(), &mut is_whole), documents.byte_offset(), 1)
            }
            Some(Err(error)) => (None, next_object(), error.line()),
            None => (None, 0, 1),
        };
        match document {
            Some(document) => values.extend(document),
            None => {
                // An error at or after the end of the part means that its last line is cut off.
                let line = line.min(rest[..length].trim_end().split('\n').count());
                invalid.push((text.len() - rest.len(), line));
            }
        }
        rest = rest[length..].trim_start();
        if rest.is_empty() || invalid.len() == MAX_INVALID_PARTS {
            break;
        }
    }
    if let Some((offset, line)) = invalid.first() {
        let line = text[..*offset].matches('\n').count() + line;
        add_problem(
            &mut results,
            &format!(
                r#"is not a JSON object (line {line}), so values may be missing; write one such as {{"loss": 0.25}}"#
            ),
        );
    }
    if !is_whole {
        add_problem(
            &mut results,
            "has nested values that are left out, because their dotted names are taken or too long",
        );
    }
    Results {
        values: values.into_iter().filter_map(|(name, it)| Some((name, it?))).into_map(),
        ..results
    }
}

/// Reads a line that is exactly one object and is not indented, as part of a larger document would be.
pub fn parse_line(line: &str) -> Option<Values> {
    let line = Some(line).filter(|it| it.starts_with('{') && it.ends_with('}'))?;
    parse_object(line).or_else(|| parse_object(&quote_non_finite(line)))
}

/// Calls `add` with each row of a file that is one JSON value: a list of objects, an object with such a list as its `log_history`, or
/// another object.
///
/// # Errors
/// The file is something else. The message follows its name.
pub fn parse_document(bytes: &[u8], add: &mut dyn FnMut(Values)) -> Result<(), String> {
    let mut text = decode(bytes);
    if from_str::<&RawValue>(&text).is_err() {
        text = to_json(bytes).into();
        if let Err(error) = from_str::<&RawValue>(text.trim_end()) {
            let line = error.line();
            return Err(format!("has a problem: line {line} is not valid JSON, or is incomplete"));
        }
    }
    add_rows(&text, add).ok_or_else(|| String::from("is not a JSON object or a list of objects"))
}

fn add_rows(text: &str, add: &mut dyn FnMut(Values)) -> Option<()> {
    let list = match from_str::<Object<'_>>(text).map(|it| it.get("log_history").copied()) {
        Ok(Some(history)) => history.get(),
        Ok(None) => return parse_object(text).map(add),
        Err(_) => text,
    };
    let rows = from_str::<Vec<&RawValue>>(list).ok();
    let rows = rows.filter(|all| all.iter().all(|it| it.get().starts_with('{')));
    rows.map(|all| all.iter().filter_map(|it| parse_object(it.get())).for_each(add))
}

fn parse_object(text: &str) -> Option<Values> {
    let (members, mut values) = (from_str::<Object<'_>>(text).ok()?, Values::new());
    members.into_iter().for_each(|(name, it)| _ = flatten(name, it.get(), &mut values));
    Some(values)
}

pub fn add_problem(results: &mut Results, problem: &str) {
    add_problem_of(SUBJECT, results, problem);
}

fn add_problem_of(subject: &str, results: &mut Results, problem: &str) {
    let subject = results.error.take().map_or(subject.to_owned(), |it| format!("{it}; it also"));
    results.error = Some(format!("{subject} {problem}"));
}

/// Leaves out values until the cluster accepts the results: first the very long ones, and then the least
/// [prominent](prominence). The error then
/// starts with `subject` and ends with `advice`.
pub fn fit(results: &mut Results, subject: &str, advice: &str) {
    if results.size() <= Results::MAX_SIZE {
        return;
    }
    let mut values = Vec::from_iter(std::mem::take(&mut results.values));
    add_problem_of(
        subject,
        results,
        &format!(
            "is larger than the limit of 4K with its {}, so some are left out{advice}",
            counted(values.len(), "value")
        ),
    );
    let rank = prominence(Vec::from_iter(values.iter().map(|it| it.0.as_str())).into_iter());
    values.sort_by_cached_key(|(name, it)| (it.len() / 64, rank(name)));
    let mut room = Results::MAX_SIZE - results.size();
    for (name, value) in values {
        if let Some(left) = room.checked_sub(name.len() + value.len()) {
            results.values.insert(name, value);
            room = left;
        }
    }
}

fn to_json(bytes: &[u8]) -> String {
    bytes.split_inclusive(|it| *it == b'\n').map(|line| quote_non_finite(&decode(line))).collect()
}

/// Turns each [`NON_FINITE`] word outside a string into a string.
fn quote_non_finite(line: &str) -> String {
    let (mut rest, mut quoted) = (line, String::new());
    let (mut in_string, mut is_escaped) = (false, false);
    while let Some(next) = rest.chars().next() {
        let word = NON_FINITE.into_iter().find(|it| !in_string && rest.starts_with(it));
        match word {
            Some(word) => quoted.extend(["\"", word, "\""]),
            None => quoted.push(next),
        }
        in_string ^= next == '"' && !is_escaped;
        is_escaped = next == '\\' && !is_escaped;
        rest = &rest[word.map_or(next.len_utf8(), str::len)..];
    }
    quoted
}

/// Reads an object, or a table as pandas writes it: by columns or by rows. Its cells are named `COLUMN.ROW`, or `COLUMN` if there is
/// only the row 0.
fn flatten_document(text: &str, is_whole: &mut bool) -> Option<Values> {
    let rows = from_str::<Vec<Object<'_>>>(text).ok().or_else(|| {
        let object: Object<'_> = from_str(text).ok()?;
        let cells = object.iter().map(|(name, column)| {
            let column = from_str::<Object<'_>>(column.get()).ok().filter(|it| it.len() == 1)?;
            Some((name.clone(), *column.get("0")?))
        });
        Some(vec![cells.collect::<Option<_>>().unwrap_or(object)])
    })?;
    let mut values = Values::new();
    for (index, row) in rows.iter().enumerate() {
        for (name, value) in row {
            let name = if rows.len() == 1 { name.clone() } else { format!("{name}.{index}") };
            *is_whole &= flatten(name, value.get(), &mut values);
        }
    }
    Some(values)
}

/// Adds a value, or the members of an object. Returns whether nothing was lost.
fn flatten(name: String, text: &str, values: &mut Values) -> bool {
    // Most values are numbers, and failing to parse one as something else is slow.
    if text.starts_with(|it: char| it == '-' || it.is_ascii_digit()) {
        return values.insert(name, Some(text.to_owned())).is_none();
    }
    // Escapes would hide a secret from the masking, so only a list without them stays text.
    let list = from_str::<Vec<&RawValue>>(text).ok().filter(|_| text.contains('\\'));
    let items = list.map(|it| (0..).map(|index: u32| index.to_string()).zip(it).into_map());
    let Some(members) = items.or_else(|| from_str(text).ok()) else {
        let value = from_str(text).unwrap_or_else(|_| Some(text.lines().map(str::trim).collect()));
        return values.insert(name, value).is_none();
    };
    let is_lost =
        |(key, it): &(String, &RawValue)| !flatten(format!("{name}.{key}"), it.get(), values);
    name.len() <= MAX_PREFIX && members.into_iter().filter(is_lost).count() == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> (String, Option<String>) {
        let mut results = parse(text.as_bytes());
        fit(&mut results, SUBJECT, "");
        assert!(results.size() <= Results::MAX_SIZE);
        (
            Vec::from_iter(results.values.iter().map(|(name, it)| format!("{name}={it}")))
                .join(" "),
            results.error,
        )
    }

    /// Parsing numbers would round large integers (microsoft/vscode#147621).
    #[test]
    fn what_python_and_pandas_write_is_read() {
        for (text, expected) in [
            (
                r#"{"id": 100020003000400011222, "lr": 1e-05, "x": 0.10, "ok": true, "s": "a\"b", "n": null}"#,
                r#"id=100020003000400011222 lr=1e-05 ok=true s=a"b x=0.10"#,
            ),
            (
                r#"{"a": NaN, "b": -Infinity, "c": "\" NaN \\", "d": Infinity}"#,
                r#"a=NaN b=-Infinity c=" NaN \ d=Infinity"#,
            ),
            (
                "\u{feff}{\"val\": {\"f1\": [1,\n 2], \"top\": {\"5\": 3}}}",
                "val.f1=[1,2] val.top.5=3",
            ),
            ("{\"a\": 1, \"b\": 1, \"c\": 1}\r\n{\"a\": 2}{\"c\": null}\n", "a=2 b=1"),
            (r#"{"a":{"0":1},"b":{"0":2}}"#, "a=1 b=2"),
            ("\u{feff}{\"a\": 1}\n\u{feff}{\"b\": NaN}", "a=1 b=NaN"),
            (r#"[{"a":1,"b":2}]"#, "a=1 b=2"),
            (r#"{"a":{"0":1,"1":2}}"#, "a.0=1 a.1=2"),
            (r#"[{"a":1},{"a":2}]"#, "a.0=1 a.1=2"),
            (r#"{"a": ["s\u00e9cret"]}"#, "a.0=sécret"),
        ] {
            assert_eq!(read(text), (expected.to_owned(), None));
        }
    }

    #[test]
    fn a_bad_part_is_reported_and_the_others_are_kept() {
        let large = format!(r#"{{"a": "{}", "b": 1}}"#, "x".repeat(Results::MAX_SIZE));
        let deep = format!(r#"{{"b": 1, "a": {}1{}}}"#, r#"{"":"#.repeat(5000), "}".repeat(5000));
        for (text, values, problem) in [
            ("", "", "is not a JSON object"),
            ("[1]", "", "is not a JSON object"),
            (r#"{"a": 1, "b": "#, "", "is not a JSON object (line 1)"),
            ("{\"a\": 1}\n{\"a\": 2, \"b\": 0.", "a=1", "(line 2)"),
            ("{\"a\": 1}\n\n{\"a\": 2,\n{\"b\": 3}", "a=1 b=3", "(line 3)"),
            ("\n{\n \"a\": 1,\n \"b\": .25,\n \"c\": 3\n}", "", "(line 4)"),
            (r#"{"a": nan}"#, "", "(line 1)"),
            (r#"{"a": NaNs}"#, "", "(line 1)"),
            (r#"{"a": , "b": 1}"#, "", "(line 1)"),
            ("{a: 1}", "", "(line 1)"),
            ("{\"a\": 1}\n{\"b\": \"cu\n{\"c\": NaN}", "a=1 c=NaN", "(line 2)"),
            (r#"{"a": {"b": 1}, "a.b": 2}"#, "a.b=2", "names are taken"),
            (&deep, "b=1", "too long"),
            (&large, "b=1", "is larger than the limit of 4K"),
        ] {
            let (found, error) = read(text);
            assert_eq!(found, values);
            assert!(error.as_ref().is_some_and(|it| it.contains(problem)), "{error:?}");
        }
    }

    #[test]
    fn a_truncated_file_gives_only_values_that_were_written() {
        let text = r#"{"a": 1234, "b": {"c": "x,y", "d": 56}, "e": [7, 8], "f": -Infinity}"#;
        let whole = parse(text.as_bytes()).values;
        for end in 0..text.len() {
            let Results { values, error } = parse(&text.as_bytes()[..end]);
            assert!(
                error.is_some() && values.iter().all(|(name, it)| whole[name] == *it),
                "{values:?}"
            );
        }
    }
}
