//! Reads the `#SBATCH` lines of a script.

use crate::cli::Failure;
use crate::cli::slurm::options::{INVALID_OPTION, Options, Program, Source};

/// Returns the options in the `#SBATCH` lines before the script's first command. `file` is the script's name in errors.
pub fn parse(file: &str, text: &str) -> Result<Options, Failure> {
    let mut options = Options::new(Program::Sbatch);
    for (number, line) in lines(text, "#SBATCH") {
        let source = Source::Directive(format!("{file}:{number}"));
        let invalid = |message: String| Failure::new(INVALID_OPTION, source.locate(message));
        let words = split(line).ok_or_else(|| invalid(String::from("a quote is not closed")))?;
        let mut rest = words.as_slice();
        while options.parse_next(&mut rest, &source)? {}
        match rest.first().map(String::as_str) {
            None => {}
            Some("hetjob" | "packjob" | ":") => {
                return Err(invalid(String::from(
                    "heterogeneous jobs (`hetjob`) are not supported: submit each component as a separate job",
                )));
            }
            Some(word) => {
                return Err(invalid(format!(
                    "`{word}` is not an option; quote a value that has spaces"
                )));
            }
        }
    }
    Ok(options)
}

/// Returns the number and the rest of each line that starts with `marker` and comes before the script's first command.
pub fn lines<'a>(text: &'a str, marker: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
    let is_header = |line: &str| line.trim_start().chars().next().is_none_or(|first| first == '#');
    let header = (1..).zip(text.lines()).take_while(move |(_, line)| is_header(line));
    header.filter_map(move |(number, line)| Some((number, line.strip_prefix(marker)?)))
}

/// Splits a directive into words. As in Slurm, a `#` that is neither quoted nor escaped starts a comment, even within a word.
/// Returns `None` if a quote is not closed.
fn split(line: &str) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (_, '\\') => word.get_or_insert_default().extend(letters.next()),
            (Some(open), _) if open == letter => quote = None,
            (None, '"' | '\'') => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (None, '#') => break,
            (None, _) if letter.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::slurm::options::Opt;

    #[test]
    fn directives_end_at_the_first_command() {
        let text = "#!/bin/sh\n#SBATCH -J 'a b' -c1#it's\n\n##SBATCH -n2\n #SBATCH -n3\n#SBATCH --comment a\\#b -x '' -c 2\nls\n#SBATCH -n4";
        let options = parse("job.sh", text).unwrap();
        let values =
            [Opt::JobName, Opt::CpusPerTask, Opt::Comment, Opt::Ntasks].map(|it| options.text(it));
        assert_eq!(values, [Some("a b"), Some("2"), Some("a#b"), None]);
        assert_eq!(options.place(Opt::CpusPerTask), "job.sh:6: --cpus-per-task");
    }

    #[test]
    fn errors_name_their_line() {
        for (line, expected) in [
            ("-J a b", "`b` is not an option"),
            ("-J 'a", "a quote is not closed"),
            ("hetjob", "heterogeneous jobs"),
            ("--tiem=5", "unrecognized option '--tiem'; did you mean '--time'?"),
        ] {
            let message =
                parse("job.sh", &format!("#!/bin/sh\n#SBATCH {line}\n")).unwrap_err().message;
            assert!(message.starts_with(&format!("job.sh:2: {expected}")), "{message}");
        }
    }
}
