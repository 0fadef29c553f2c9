//! Parameter sweeps: job arrays with one task for each combination of values.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The values of each parameter of a sweep. Each array task gets one combination; as the task index rises, the alphabetically last
/// parameter changes fastest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sweep(pub BTreeMap<String, Vec<String>>);

impl Sweep {
    /// Returns the number of combinations of values, saturating.
    pub fn combinations(&self) -> u64 {
        self.0.values().fold(1, |count, values| count.saturating_mul(values.len() as u64))
    }

    /// Returns the value of each parameter in the task with this index.
    pub fn values(&self, index: u32) -> BTreeMap<String, String> {
        let (mut rest, mut chosen) = (index as usize, BTreeMap::new());
        for (name, values) in self.0.iter().rev().filter(|(_, values)| !values.is_empty()) {
            chosen.insert(name.clone(), values[rest % values.len()].clone());
            rest /= values.len();
        }
        chosen
    }

    /// Returns the command of the task with this index, in which each `{NAME}` is replaced by the parameter's value.
    pub fn command(&self, command: &[String], index: u32) -> Vec<String> {
        let values = self.values(index);
        command.iter().map(|word| substitute(word, &values)).collect()
    }

    /// Returns the name of a sweep parameter whose `{NAME}` placeholder will not be replaced, so that the user can be warned.
    /// [`Sweep::command`] skips placeholders in arguments that may be scripts, as after `sh -c`, because the inserted value would
    /// run as code.
    pub fn ignored_placeholder(&self, command: &[String]) -> Option<&str> {
        self.0.keys().map(String::as_str).find(|name| {
            let mut texts = command.iter().filter(|word| is_program_text(word));
            let placeholder = format!("{{{name}}}");
            texts.any(|text| {
                text.match_indices(&placeholder).any(|(at, _)| !text[..at].ends_with('$'))
            })
        })
    }
}

/// Whether a command argument may be a script, such as the text after `sh -c`. Any argument with whitespace counts. Sweep
/// parameters must not be substituted into a script, because their values would run as code.
fn is_program_text(word: &str) -> bool {
    word.contains(char::is_whitespace)
}

/// Replaces the `{NAME}` placeholders in one command argument. Inserted values are not expanded again, and a shell's `${NAME}` is
/// left alone.
fn substitute(word: &str, values: &BTreeMap<String, String>) -> String {
    if is_program_text(word) {
        return word.to_owned();
    }
    let mut parts = word.split('{');
    let mut previous = parts.next().unwrap_or_default();
    let mut result = previous.to_owned();
    for part in parts {
        let placeholder = part.split_once('}').filter(|_| !previous.ends_with('$'));
        match placeholder.and_then(|(name, rest)| Some((values.get(name)?, rest))) {
            Some((value, rest)) => result.extend([value.as_str(), rest]),
            None => result.extend(["{", part]),
        }
        previous = part;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn the_last_parameter_changes_fastest() {
        let sweep =
            Sweep([("a".into(), texts(&["1", "2"])), ("b".into(), texts(&["x", "y", "z"]))].into());
        let all: Vec<_> =
            (0..6).flat_map(|index| sweep.command(&texts(&["{a}{b}"]), index)).collect();
        assert_eq!(all, ["1x", "1y", "1z", "2x", "2y", "2z"]);
        assert_eq!(sweep.combinations(), 6);
    }

    #[test]
    fn values_never_become_code_or_placeholders() {
        let sweep =
            Sweep([("a".into(), texts(&["{b} $(id)"])), ("b".into(), texts(&["1e-3"]))].into());
        let command = texts(&["--a={a}", "{{b}}", "{c}", "${b}", "echo {b}", "{"]);
        assert_eq!(
            sweep.command(&command, 0),
            ["--a={b} $(id)", "{1e-3}", "{c}", "${b}", "echo {b}", "{"]
        );
        assert_eq!(sweep.ignored_placeholder(&command), Some("b"));
        assert_eq!(sweep.ignored_placeholder(&texts(&["echo ${b}", "{a}"])), None);
    }
}
