//! Parameter sweeps: job arrays with one task for each combination of values.

use std::collections::BTreeMap;

use crate::model::Collect as _;
use serde::{Deserialize, Serialize};

/// The values of each parameter of a sweep. Each array task gets one combination; as the task index rises, the alphabetically last
/// parameter changes fastest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sweep(pub BTreeMap<String, Vec<String>>);

impl Sweep {
    /// The size of a command in bytes at which substitution stops. Linux starts no program with more than 6 MiB of arguments.
    /// Validation allows far less, but jobs from earlier releases were not checked.
    pub const MAX_COMMAND: usize = 8 << 20;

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

    /// Returns the command of the task with this index, in which each `{NAME}` is replaced by the parameter's value. Once the
    /// command is too long for the kernel to start, the remaining placeholders are kept.
    pub fn command(&self, command: &[String], index: u32) -> Vec<String> {
        substitute(command, &self.values(index))
    }

    /// Returns `path` for the task with this index: each `{NAME}` is replaced by the parameter's value, passed through `quote`.
    pub fn path(&self, path: &str, index: u32, quote: fn(&str) -> String) -> String {
        let values = self.values(index).into_iter().map(|(name, value)| (name, quote(&value)));
        substitute_word(path, &values.into_map(), &mut 0)
    }

    /// Returns the name and values of the parameter of each placeholder in `path`.
    pub(crate) fn parameters_in<'a>(
        &'a self,
        path: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a Vec<String>)> {
        parts(path).filter_map(|(_, placeholder)| self.0.get_key_value(placeholder?.0))
    }

    /// Whether each task gets its own `path`, because it names every parameter that has several values.
    pub fn separates_tasks(&self, path: &str) -> bool {
        let named = self.parameters_in(path).map(|(name, _)| name).into_set();
        !named.is_empty() && self.0.iter().all(|(name, it)| it.len() == 1 || named.contains(name))
    }

    /// Returns `path` with the longest value of each parameter.
    pub(crate) fn longest_path(&self, path: &str) -> String {
        substitute_word(path, &self.longest_values(), &mut 0)
    }

    /// Returns the command with the longest value of each parameter.
    pub fn longest_command(&self, command: &[String]) -> Vec<String> {
        substitute(command, &self.longest_values())
    }

    fn longest_values(&self) -> BTreeMap<String, String> {
        let longest = self.0.iter().filter_map(|(name, values)| {
            Some((name.clone(), values.iter().max_by_key(|value| value.len())?.clone()))
        });
        longest.into_map()
    }
}

/// Whether a command argument may be a script, such as the text after `sh -c`. Any argument with whitespace counts. Sweep
/// parameters must not be substituted into a script, because their values would run as code.
pub(crate) fn is_program_text(word: &str) -> bool {
    word.contains(char::is_whitespace)
}

/// Returns the text after each `{` of `word`, up to the next. If it starts a placeholder, also returns the name and the rest. A
/// shell's `${NAME}` is no placeholder.
pub fn parts(word: &str) -> impl Iterator<Item = (&str, Option<(&str, &str)>)> {
    let pairs = word.split('{').zip(word.split('{').skip(1));
    pairs.map(|(previous, part)| (part, part.split_once('}').filter(|_| !previous.ends_with('$'))))
}

/// Replaces the `{NAME}` placeholders in the arguments of a command that are not program text.
fn substitute(command: &[String], values: &BTreeMap<String, String>) -> Vec<String> {
    let mut inserted = 0;
    let words = command.iter().map(|word| match is_program_text(word) {
        true => word.clone(),
        false => substitute_word(word, values, &mut inserted),
    });
    words.collect()
}

/// Replaces the `{NAME}` placeholders, until `inserted` exceeds [`Sweep::MAX_COMMAND`]. Inserted values are not expanded again.
fn substitute_word(word: &str, values: &BTreeMap<String, String>, inserted: &mut usize) -> String {
    let mut result = word.split('{').next().unwrap_or_default().to_owned();
    for (part, placeholder) in parts(word) {
        match placeholder.and_then(|(name, rest)| Some((values.get(name)?, rest))) {
            Some((value, rest)) if *inserted <= Sweep::MAX_COMMAND => {
                *inserted += value.len();
                result.extend([value.as_str(), rest]);
            }
            Some(_) | None => result.extend(["{", part]),
        }
    }
    result
}

/// Returns a wildcard pattern that matches only `text`.
pub fn escape_glob(text: &str) -> String {
    text.replace('[', "[[]").replace('*', "[*]").replace('?', "[?]")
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
    fn paths_take_values_also_with_spaces() {
        let sweep = [("a", &["1", "2"][..]), ("b", &["x", "y"]), ("c", &["z"])];
        let sweep = Sweep(sweep.map(|(name, values)| (name.to_owned(), texts(values))).into());
        assert_eq!(sweep.path("my runs/{a}-{b}/{d}", 2, str::to_owned), "my runs/2-x/{d}");
        let separates = ["{a}/{b}", "{a}/{c}", "out"].map(|path| sweep.separates_tasks(path));
        assert_eq!(separates, [true, false, false]);
    }

    #[test]
    fn substitution_stops_when_no_kernel_could_start_the_command() {
        let sweep = Sweep([("a".into(), vec!["x".repeat(60_000)])].into());
        let command = sweep.command(&vec!["{a}".repeat(40_000); 8], 0);
        let size: usize = command.iter().map(String::len).sum();
        assert!((Sweep::MAX_COMMAND..Sweep::MAX_COMMAND + (1 << 20)).contains(&size), "{size}");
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
    }
}
