//! Parses YAML or JSON into a tree whose nodes record their line and column.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, SeqAccess, Visitor},
};
use serde_saphyr::{Location, Spanned};

use crate::spec::{InputError, Span};
use drigs_core::model::{Bytes, JobSpec, text::normalize};

#[derive(Clone, Debug)]
pub struct Node {
    pub span: Span,
    pub value: Value,
}

#[derive(Clone, Debug)]
pub enum Value {
    Null,
    Boolean(bool, String),
    /// A number in its source form: `1e3` stays `1e3`.
    Number(String),
    Text(String),
    List(Vec<Node>),
    Table(Vec<(String, Span, Node)>),
}

/// Maximum size of a job file or script, in bytes.
pub const MAX_TEXT: usize = JobSpec::MAX_SIZE;
/// Maximum nesting depth of a job file. Controllers parse untrusted files, and each level uses stack space.
const MAX_DEPTH: usize = 16;
/// Limit on how much YAML aliases (`*name`) may expand, in parser events (about one per value). Without it, a small file of
/// nested aliases could exhaust memory.
const MAX_ALIAS_EVENTS: usize = 10_000;
/// Maximum number of keys and values in a job file, and of items that one list expands to. Each takes a few hundred bytes.
const MAX_VALUES: usize = 50_000;
/// Maximum combined size of a job file's keys and values in bytes, counting every use of an alias.
const MAX_EXPANDED: usize = 2 * MAX_TEXT;

type Parser = fn(&str, serde_saphyr::Options) -> Result<Vec<Spanned<Raw>>, serde_saphyr::Error>;

/// The error message of [`parse`] for a text that needs [`parse_all`].
pub const SEVERAL_DOCUMENTS: &str =
    "the file contains several YAML documents, separated by `---`; put each in a file of its own";

/// Parses one YAML document. `file` is the name used in errors.
pub fn parse(file: &str, text: &str) -> Result<Node, InputError> {
    let one =
        |text: &str, options| serde_saphyr::from_str_with_options(text, options).map(|it| vec![it]);
    Ok(parse_with(file, text, one)?.remove(0))
}

/// Parses all YAML documents that are not empty. The limits apply to the whole text.
pub fn parse_all(file: &str, text: &str) -> Result<Vec<Node>, InputError> {
    parse_with(file, text, |text, options| serde_saphyr::from_multiple_with_options(text, options))
}

fn parse_with(file: &str, text: &str, documents: Parser) -> Result<Vec<Node>, InputError> {
    if text.len() > MAX_TEXT {
        let size = Bytes(text.len() as u64);
        return Err(Span::new(file).error(format!("the file is {size}; the limit is 1M")));
    }
    let text = normalize(text);
    // A final `---` would start a second, empty document.
    let text =
        text.trim_end().strip_suffix("---").filter(|rest| rest.ends_with('\n')).unwrap_or(&text);
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_depth: MAX_DEPTH,
            flow_nesting_limit: MAX_DEPTH,
            max_nodes: MAX_VALUES,
            max_documents: MAX_VALUES,
            max_total_scalar_bytes: MAX_EXPANDED,
            max_recorded_anchor_events: MAX_VALUES,
            max_recorded_anchor_bytes: MAX_EXPANDED,
        },
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: MAX_ALIAS_EVENTS },
    };
    let documents = documents(text, options).map_err(|error| parse_error(file, &error))?;
    Ok(documents.into_iter().map(|it| Source { file, text }.node(it)).collect())
}

/// Looks for copy-and-paste mistakes, such as typographic quotes or no-break spaces, in an invalid job file. The YAML parser's
/// own error would not explain them.
pub fn copy_paste_error(file: &str, text: &str) -> Option<InputError> {
    (1u32..).zip(normalize(text).lines()).find_map(|(number, line)| {
        let content = line.trim_start_matches([' ', '\t']);
        let message = if content.starts_with('#') {
            return None;
        } else if content.starts_with("//") || content.starts_with("/*") {
            "JSON and YAML have no `//` or `/*` comments; remove the comment, or start it with `#`"
        } else if content.starts_with('\u{a0}') || content.contains(":\u{a0}") {
            "the line contains a no-break space (U+00A0); replace it with an ordinary space"
        } else if content.contains("”:") {
            "the line contains typographic quotes; replace them with straight quotes"
        } else {
            return None;
        };
        Some(Span::new(format!("{file}:{number}")).error(message))
    })
}

/// Converts a YAML parser error into an error with a location in `file`.
pub fn parse_error(file: &str, error: &serde_saphyr::Error) -> InputError {
    let span = error.location().map_or_else(|| Span::new(file), |it| span(file, it));
    span.error(message_of(error))
}

/// Returns the YAML parser's message without its location.
fn message_of(error: &serde_saphyr::Error) -> String {
    let text = error.without_snippet().to_string();
    let line = text.lines().next().unwrap_or_default();
    if ["budget breached", "recursion limit", "alias replay"].iter().any(|it| line.contains(it)) {
        return format!(
            "the file has more than {MAX_VALUES} values, is nested too deeply or expands too many YAML aliases"
        );
    }
    if line.contains("multiple YAML documents") {
        return String::from(SEVERAL_DOCUMENTS);
    }
    // Cut off the location and hints about parser options.
    let end = [" at line ", ", set DuplicateKeyPolicy"].iter().filter_map(|it| line.find(it)).min();
    let end = end.unwrap_or(line.len());
    let line = line[..end].trim_end_matches([',', ':', ' ']);
    line.strip_prefix("error: ").unwrap_or(line).to_owned()
}

fn span(file: &str, location: Location) -> Span {
    Span::new(format!("{file}:{}:{}", location.line(), location.column()))
}

impl Node {
    /// Returns a scalar's text as it was written.
    pub fn text(&self) -> Result<String, InputError> {
        match &self.value {
            Value::Text(text) | Value::Number(text) | Value::Boolean(_, text) => Ok(text.clone()),
            Value::Null | Value::List(_) | Value::Table(_) => Err(self.expected("a single value")),
        }
    }

    pub fn parse<T>(&self, parse: fn(&str) -> Result<T, String>) -> Result<T, InputError> {
        parse(self.text()?.trim()).map_err(|message| self.span.error(message))
    }

    /// Parses a value that may be one string (`a,b`) or a YAML list of such strings, and collects all the items.
    pub fn parse_all<C, T>(&self, parse: fn(&str) -> Result<C, String>) -> Result<C, InputError>
    where
        C: IntoIterator<Item = T> + FromIterator<T>,
    {
        let mut all = Vec::new();
        for item in self.items() {
            all.extend(item.parse(parse)?);
            if all.len() > MAX_VALUES {
                let message =
                    format!("the list expands to more than {MAX_VALUES} items; shorten it");
                return Err(item.span.error(message));
            }
        }
        Ok(all.into_iter().collect())
    }

    pub fn boolean(&self) -> Result<bool, InputError> {
        match &self.value {
            Value::Boolean(value, _) => Ok(*value),
            Value::Text(text) if text.eq_ignore_ascii_case("true") => Ok(true),
            Value::Text(text) if text.eq_ignore_ascii_case("false") => Ok(false),
            _ => Err(self.expected("true or false")),
        }
    }

    /// Returns a list's items. Any other node counts as a list of one.
    pub fn items(&self) -> &[Node] {
        if let Value::List(items) = &self.value { items } else { std::slice::from_ref(self) }
    }

    pub fn texts(&self) -> Result<Vec<String>, InputError> {
        let Value::List(items) = &self.value else { return Err(self.expected("a list")) };
        items.iter().map(Node::text).collect()
    }

    pub fn entries(&self) -> Result<&[(String, Span, Node)], InputError> {
        let Value::Table(entries) = &self.value else { return Err(self.expected("a mapping")) };
        Ok(entries)
    }

    /// Reads a YAML mapping with arbitrary keys and string values, such as `env` or `labels`.
    pub fn pairs(&self) -> Result<BTreeMap<String, String>, InputError> {
        let pair = |(name, _, node): &(String, Span, Node)| match node.value {
            Value::Null => Err(node
                .span
                .error(format!("`{name}` has no value; write \"\" for an empty string"))),
            _ => Ok((name.clone(), node.text()?)),
        };
        self.entries()?.iter().map(pair).collect()
    }

    fn expected(&self, expected: &str) -> InputError {
        let found = match self.value {
            Value::Null => "null",
            Value::Boolean(..) => "a boolean",
            Value::Number(_) => "a number",
            Value::Text(_) => "a string",
            Value::List(_) => "a list",
            Value::Table(_) => "a mapping",
        };
        self.span.error(format!("expected {expected}, found {found}"))
    }
}

/// A YAML value as the parser returns it, before its positions are converted to `file:line:column` locations.
enum Raw {
    Null,
    Boolean(bool),
    Number,
    Text(String),
    List(Vec<Spanned<Raw>>),
    Table(Vec<(Spanned<String>, Spanned<Raw>)>),
}

struct Source<'a> {
    file: &'a str,
    text: &'a str,
}

impl Source<'_> {
    fn node(&self, spanned: Spanned<Raw>) -> Node {
        let span = span(self.file, spanned.referenced);
        let source_text = || self.source_text(spanned.defined);
        let value = match spanned.value {
            Raw::Null => Value::Null,
            Raw::Boolean(value) => Value::Boolean(value, source_text()),
            Raw::Number => Value::Number(source_text()),
            Raw::Text(text) => Value::Text(text),
            Raw::List(items) => {
                Value::List(items.into_iter().map(|item| self.node(item)).collect())
            }
            Raw::Table(entries) => Value::Table(
                entries.into_iter().map(|(key, value)| self.entry(key, value)).collect(),
            ),
        };
        Node { span, value }
    }

    fn entry(&self, key: Spanned<String>, value: Spanned<Raw>) -> (String, Span, Node) {
        (key.value, span(self.file, key.referenced), self.node(value))
    }

    /// Returns a YAML number or boolean exactly as the user wrote it.
    fn source_text(&self, location: Location) -> String {
        let bytes = location.span().byte_offset().zip(location.span().byte_len());
        let text =
            bytes.and_then(|(start, len)| self.text.get(start as usize..(start + len) as usize));
        text.unwrap_or_default().trim().to_owned()
    }
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(RawVisitor)
    }
}

struct RawVisitor;

impl<'de> Visitor<'de> for RawVisitor {
    type Value = Raw;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Raw, E> {
        Ok(Raw::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Raw, E> {
        Ok(Raw::Boolean(value))
    }

    fn visit_i64<E>(self, _: i64) -> Result<Raw, E> {
        Ok(Raw::Number)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Raw, E> {
        Ok(Raw::Number)
    }

    fn visit_i128<E>(self, _: i128) -> Result<Raw, E> {
        Ok(Raw::Number)
    }

    fn visit_u128<E>(self, _: u128) -> Result<Raw, E> {
        Ok(Raw::Number)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Raw, E> {
        Ok(Raw::Number)
    }

    fn visit_str<E>(self, text: &str) -> Result<Raw, E> {
        Ok(Raw::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Raw, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(Raw::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Raw, A::Error> {
        let mut table = Vec::new();
        while let Some(entry) = entries.next_entry()? {
            table.push(entry);
        }
        Ok(Raw::Table(table))
    }
}
