//! The regular expressions of `--results-pattern`, which find values in printed lines.

use std::{borrow::Cow, collections::BTreeMap};

use regex_automata::{PatternID, meta::Regex, util::syntax};

#[derive(Clone, Debug)]
pub struct Patterns {
    all: Vec<Regex>,
    colors: Regex,
}

const EXAMPLE: &str = r"name a group for each value, as in 'loss: (?P<loss>\S+)'";

impl Patterns {
    /// # Errors
    /// A pattern is invalid, or has no named group.
    pub fn new(texts: &[String]) -> Result<Patterns, String> {
        let compile = |text: &str| {
            let built = Regex::builder()
                .syntax(syntax::Config::new().unicode(false).utf8(false))
                .build(text);
            built.map_err(|error| {
                let cause =
                    error.syntax_error().map_or_else(|| error.to_string(), ToString::to_string);
                format!(
                    "`{text}` is no regular expression: {}",
                    cause.rsplit("error: ").next().unwrap_or_default()
                )
            })
        };
        let all = texts.iter().map(|text| {
            let regex = compile(text)?;
            let has_name =
                regex.group_info().pattern_names(PatternID::ZERO).flatten().any(|it| it != "key");
            has_name.then_some(regex).ok_or_else(|| format!("`{text}` names no value; {EXAMPLE}"))
        });
        Ok(Patterns {
            all: all.collect::<Result<_, _>>()?,
            colors: compile(r"\x1b\[[0-9;?]*[A-Za-z]")?,
        })
    }

    /// Returns the text of each named group in `line`. A pattern with the groups `key` and `value` takes the name from the line too.
    pub fn values(&self, line: &str) -> BTreeMap<String, String> {
        let mut line = Cow::Borrowed(line);
        for found in Vec::from_iter(self.colors.find_iter(line.as_bytes())).into_iter().rev() {
            line.to_mut().replace_range(found.range(), "");
        }
        let mut values = BTreeMap::new();
        for regex in self.all.iter().filter(|it| it.is_match(line.as_bytes())) {
            for groups in regex.captures_iter(line.as_bytes()) {
                let names = regex.group_info().pattern_names(PatternID::ZERO).flatten();
                let text = |name| {
                    Some(line.get(groups.get_group_by_name(name)?.range())?.trim().to_owned())
                };
                let mut found = BTreeMap::from_iter(
                    names.filter_map(|name| Some((name.to_owned(), text(name)?))),
                );
                if let (Some(key), Some(value)) = (text("key"), text("value")) {
                    found.retain(|name, _| name != "key" && name != "value");
                    found.insert(key, value);
                }
                values.extend(found);
            }
        }
        values
    }
}
