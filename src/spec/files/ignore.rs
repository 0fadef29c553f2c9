//! `.drigsignore`: patterns for files that `--files` leaves out, in the syntax of `.gitignore` without backslash escapes.

use std::{fs, io, path::Path};

use crate::model::text;

#[derive(Debug, Default)]
pub struct Ignore(Vec<Rule>);

#[derive(Debug)]
struct Rule {
    /// The ignore rule's glob, as one pattern per path component. `None` stands for `**`.
    components: Vec<Option<Vec<Option<CharSet>>>>,
    is_negated: bool,
    only_directories: bool,
}

/// The set of characters that one position of a glob pattern matches. It comes from a literal character, `?` or `[…]`.
#[derive(Debug)]
struct CharSet {
    ranges: Vec<(char, char)>,
    is_negated: bool,
}

impl Ignore {
    /// Reads the `.drigsignore` of a directory, if it has one.
    pub fn read(directory: &Path) -> Result<Option<Ignore>, String> {
        let path = directory.join(".drigsignore");
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| format!("cannot read `{}`: {error}", path.display()))?,
        };
        let text = text::decode(&bytes).map_err(|error| format!("`{}` {error}", path.display()))?;
        Ok(Some(Ignore::parse(&text)))
    }

    /// Whether the last rule that matches the relative `path` excludes it. Does not consider its parent directories.
    pub fn excludes(&self, path: &Path, is_directory: bool) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let names: Vec<Vec<char>> =
            path.iter().map(|name| name.to_string_lossy().chars().collect()).collect();
        let rule = self.0.iter().rev().find(|rule| {
            (is_directory || !rule.only_directories)
                && matches(&rule.components, &names, |pattern, name| {
                    matches(pattern, name, CharSet::contains)
                })
        });
        rule.is_some_and(|rule| !rule.is_negated)
    }

    fn parse(text: &str) -> Ignore {
        let lines = text.trim_start_matches('\u{feff}').split(['\r', '\n']).map(str::trim);
        Ignore(
            lines
                .filter(|line| !line.is_empty() && !line.starts_with('#'))
                .map(Rule::parse)
                .collect(),
        )
    }
}

impl Rule {
    fn parse(line: &str) -> Rule {
        let pattern = line.strip_prefix('!').unwrap_or(line).trim_end_matches('/');
        let mut parts: Vec<&str> =
            pattern.split('/').filter(|part| !["", "."].contains(part)).collect();
        if !pattern.contains('/') {
            parts.insert(0, "**");
        }
        if parts.last() == Some(&"**") {
            parts.push("*");
        }
        Rule {
            components: parts
                .into_iter()
                .map(|part| (part != "**").then(|| parse_name(part)))
                .collect(),
            is_negated: line.starts_with('!'),
            only_directories: line.ends_with('/'),
        }
    }
}

impl CharSet {
    /// Parses a character class of an ignore pattern, such as `a-z` or `!0-9`, without its square brackets.
    fn parse(text: &str) -> CharSet {
        let chars: Vec<char> = text.strip_prefix('!').unwrap_or(text).chars().collect();
        let (mut rest, mut ranges) = (&chars[..], Vec::new());
        loop {
            let (range, len) = match *rest {
                [first, '-', last, ..] => ((first, last), 3),
                [single, ..] => ((single, single), 1),
                [] => return CharSet { ranges, is_negated: text.starts_with('!') },
            };
            ranges.push(range);
            rest = &rest[len..];
        }
    }

    fn contains(&self, character: &char) -> bool {
        self.ranges.iter().any(|&(first, last)| (first..=last).contains(character))
            != self.is_negated
    }
}

/// Parses the glob for one path component into a set of allowed characters per position. `None` stands for `*`.
fn parse_name(text: &str) -> Vec<Option<CharSet>> {
    let (mut chars, mut pattern) = (text.chars(), Vec::new());
    while let Some(character) = chars.next() {
        pattern.push(match (character, chars.as_str().split_once(']')) {
            ('*', _) => None,
            ('?', _) => Some(CharSet { ranges: Vec::new(), is_negated: true }),
            ('[', Some((set, rest))) => {
                chars = rest.chars();
                Some(CharSet::parse(set))
            }
            _ => Some(CharSet { ranges: vec![(character, character)], is_negated: false }),
        });
    }
    pattern
}

/// Whether a glob pattern matches a sequence of items, such as the characters of a name or the components of a path. A `None` in
/// the pattern is a wildcard for any number of items. For other pattern elements, `accepts` decides whether an item matches.
fn matches<P, T>(pattern: &[Option<P>], items: &[T], accepts: impl Fn(&P, &T) -> bool) -> bool {
    let (mut in_pattern, mut in_items, mut retry) = (0, 0, None);
    while in_items < items.len() {
        match (pattern.get(in_pattern), retry) {
            (Some(None), _) => {
                retry = Some((in_pattern, in_items + 1));
                in_pattern += 1;
            }
            (Some(Some(one)), _) if accepts(one, &items[in_items]) => {
                (in_pattern, in_items) = (in_pattern + 1, in_items + 1);
            }
            (_, Some(position)) => (in_pattern, in_items) = position,
            (_, None) => return false,
        }
    }
    pattern[in_pattern..].iter().all(Option::is_none)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_work_as_in_gitignore() {
        for (text, excluded, kept) in [
            ("\u{feff}.env\r\n#a\r\n", "a/.env", "#a"),
            ("*.pyc\r.env\r", ".env", "env"),
            ("*.py[cod]", "a/b.py.pyc", "a/b.py"),
            ("/data", "data", "src/data"),
            ("logs/", "a/logs/", "logs"),
            ("a/*.pt", "a/x.pt", "a/b/x.pt"),
            ("a/**/x?", "a/b/c/xé", "a/x"),
            ("a/**", "a/b", "a/"),
            ("*.pt\n!best.pt", "last.pt", "best.pt"),
            ("v[!0-9][", "vx[", "v5["),
        ] {
            let ignore = Ignore::parse(text);
            let results =
                [excluded, kept].map(|path| ignore.excludes(Path::new(path), path.ends_with('/')));
            assert_eq!(results, [true, false], "{text}");
        }
    }
}
