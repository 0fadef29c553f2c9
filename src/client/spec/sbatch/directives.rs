//! Reads the `#SBATCH` lines of a script.

use super::getopt::{self, Setting};
use super::table::Program;
use crate::spec::{InputError, Span};

/// One `#SBATCH` line.
#[derive(Debug, Default)]
pub struct Directive {
    pub settings: Vec<Setting>,
    /// The warnings about the line, each with its location.
    pub warnings: Vec<String>,
}

/// Returns the numbered lines before a script's first command. As in Slurm, only those can be directives.
pub fn header(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let is_header = |line: &str| line.trim_start().chars().next().is_none_or(|first| first == '#');
    (1..).zip(text.lines()).take_while(move |(_, line)| is_header(line))
}

impl Directive {
    pub const MARKER: &str = "#SBATCH";

    /// Parses a line of the [`header`]. Returns `None` if it is not an `#SBATCH` line.
    ///
    /// # Errors
    /// A quote is not closed, or a word is not an option.
    pub fn parse(line: &str, span: &Span) -> Result<Option<Directive>, InputError> {
        let Some(text) = line.strip_prefix(Self::MARKER) else { return Ok(None) };
        let (words, is_cut) = split(text).ok_or_else(|| span.error("a quote is not closed"))?;
        let mut directive = Directive::default();
        let mut warn = |message: String| directive.warnings.push(span.error(message).to_string());
        if let Some(word) = words.last().filter(|_| is_cut) {
            warn(format!("the `#` after `{word}` starts a comment; quote a value that has a `#`"));
        }
        let mut rest = words.as_slice();
        while let Some(word) = rest.first().filter(|_| rest != ["--"]) {
            let settings = getopt::next(Program::Sbatch, &mut rest)
                .unwrap_or_else(|| Err(not_an_option(word)));
            directive.settings.extend(settings.map_err(|problem| span.error(problem))?);
        }
        Ok(Some(directive))
    }
}

fn not_an_option(word: &str) -> String {
    match word {
        "hetjob" | "packjob" | ":" => String::from(
            "heterogeneous jobs (`hetjob`) are not supported: submit each component as a separate job",
        ),
        _ => format!("`{word}` is not an option; quote a value that has spaces"),
    }
}

/// Splits a directive into words. As in Slurm, a `#` that is neither quoted nor escaped starts a comment, even within a word. Also
/// returns whether a comment cut the last word short. Returns `None` if a quote is not closed.
fn split(line: &str) -> Option<(Vec<String>, bool)> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let (mut letters, mut is_cut) = (line.chars(), false);
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (_, '\\') => word.get_or_insert_default().extend(letters.next()),
            (Some(open), _) if open == letter => quote = None,
            (None, '"' | '\'') => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (None, '#') => {
                is_cut = word.is_some() && letters.next().is_some_and(|it| !it.is_whitespace());
                break;
            }
            (None, _) if letter.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    quote.is_none().then_some((words, is_cut))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes the settings and warnings of a line, or its error.
    fn parse(line: &str) -> String {
        match Directive::parse(&format!("#SBATCH{line}"), &Span::new("2")) {
            Ok(directive) => {
                let Directive { settings, warnings, .. } = directive.unwrap();
                let settings =
                    settings.iter().map(|it| format!("{}={}", it.option.name(), it.value));
                settings.chain(warnings).collect::<Vec<_>>().join("|")
            }
            Err(error) => format!("error {error}"),
        }
    }

    #[test]
    fn words_are_read_as_slurm_does() {
        for (line, expected) in [
            (" -J 'a b' -c1 # it's", "job-name=a b|cpus-per-task=1"),
            (
                " -J a#b",
                "job-name=a|2: the `#` after `a` starts a comment; quote a value that has a `#`",
            ),
            (" -J a# note", "job-name=a"),
            (r##" -J a\#b --comment="c #d" -x ''"##, "job-name=a#b|comment=c #d|exclude="),
            (r" -J 'it\'s'", "job-name=it's"),
            ("--job-n=a -Hc4 --", "job-name=a|hold=|cpus-per-task=4"),
            ("\t--acctg-freq=task=60,energy=30", "acctg-freq=task=60,energy=30"),
            (" -J 'a", "error 2: a quote is not closed"),
        ] {
            assert_eq!(parse(line), expected);
        }
    }

    #[test]
    fn a_word_that_is_not_an_option_is_an_error_or_a_warning() {
        for (words, expected) in [
            ("simulation", "`simulation` is not an option; quote a value that has spaces"),
            ("hetjob", "heterogeneous jobs"),
            ("--tiem 5", "unrecognized option '--tiem'; did you mean '--time'?"),
        ] {
            let line = format!(" -J big {words} -c2");
            assert!(parse(&line).starts_with(&format!("error 2: {expected}")));
        }
    }

    #[test]
    fn the_equals_sign_after_a_short_option_is_part_of_the_value() {
        assert_eq!(parse(" -J=a"), "job-name==a");
    }

    #[test]
    fn directives_end_at_the_first_command() {
        let text =
            "#!/bin/sh\n#SBATCH -n1\n\n##SBATCH -n2\n #SBATCH -n3\n#SBATCH -n4\nls\n#SBATCH -n5";
        let is_directive = |line| Directive::parse(line, &Span::new("")).unwrap();
        let found = header(text).filter_map(|(number, line)| is_directive(line).map(|_| number));
        assert_eq!(found.collect::<Vec<_>>(), [2, 6]);
    }
}
