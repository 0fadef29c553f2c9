//! Turns an `entrypoint` string into a command. A plain command runs directly; shell syntax runs in a shell.

use std::{iter::Peekable, str::CharIndices};

/// Command prefix that runs an entrypoint script with bash, or with sh if bash is missing. Either shell stops at the first
/// failure.
pub const SHELL: [&str; 4] = [
    "/bin/sh",
    "-c",
    r#"command -v bash >/dev/null && exec bash -eo pipefail -c "$@"; (set -o pipefail) 2>/dev/null && exec /bin/sh -eo pipefail -c "$@"; exec /bin/sh -ec "$@""#,
    "sh",
];
/// The `$0` of an entrypoint script. The shell prefixes its error messages with this name.
const SCRIPT_NAME: &str = "entrypoint";
/// Commands that exist only in a shell.
const BUILTINS: &[&str] =
    &[".", "!", "cd", "command", "eval", "exec", "exit", "export", "source", "ulimit", "umask"];
/// Shell keywords that start a compound command, such as `if` or `for`.
const COMPOUND: &[&str] = &["if", "for", "while", "until", "case", "select", "function", "{"];
/// Shell commands that test a condition, as in `[ -f x ] && rm x`. Their non-zero exit status must not fail the job.
const CONDITIONS: &[&str] = &["[", "[[", "test", "!", "command", "which", "type", "grep"];

/// A job file's `entrypoint` string, split into shell tokens.
///
/// This is not a full shell parser: tokens may be wrong after the first here-document, subshell or command substitution. The
/// shell receives the text, not these tokens.
pub struct Entrypoint<'a> {
    /// The job's `entrypoint` string, with each multi-line command joined into one line. Spaces replace the line breaks, so byte
    /// offsets do not change.
    text: String,
    tokens: Vec<Token<'a>>,
}

struct Token<'a> {
    kind: Kind,
    /// The token as the user wrote it, including quotes.
    text: &'a str,
    /// Byte offset of the token's end in the entrypoint text.
    end: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Literal,
    /// A shell word whose variables (`$NAME`) or command substitutions are inside double quotes.
    QuotedExpansion,
    /// A word that needs a shell to expand it: an unquoted variable, command substitution or `~`. Wildcards do not count, because
    /// job files for DRIGS 0.2 rely on patterns reaching the program unexpanded.
    Expansion,
    /// A shell operator, such as `&&`, `|` or `>`.
    Operator,
    /// `;`, or a line break that ends a command.
    Separator,
}

/// Extracts the user's script and its arguments from a job command that wraps an `entrypoint` string in a shell. Returns `None`
/// for any other command.
pub fn shell_entrypoint(command: &[String]) -> Option<(&str, &[String])> {
    match command.split_at_checked(SHELL.len())? {
        (shell, [script, _name, args @ ..]) if shell == SHELL => Some((script, args)),
        _ => None,
    }
}

impl<'a> Entrypoint<'a> {
    pub fn new(text: &'a str) -> Self {
        let mut this = Entrypoint { text: text.to_owned(), tokens: tokenize(text) };
        this.join_argument_lines();
        this
    }

    /// Repairs a multi-line `entrypoint` command that lacks backslashes at its line ends, by joining argument lines to the line
    /// before. An argument line starts with `-`, or is at the end of the text and has only `key=value` words.
    fn join_argument_lines(&mut self) {
        if self.tokens.iter().any(|token| ["<<", "case"].contains(&token.text)) {
            return;
        }
        let mut joined = vec![false; self.tokens.len()];
        let (mut line_end, mut is_last_command) = (self.tokens.len(), true);
        for index in (1..self.tokens.len()).rev().filter(|index| self.tokens[*index].text == "\n") {
            let (before, line) = (&self.tokens[index - 1], &self.tokens[index + 1..line_end]);
            line_end = index;
            let Some(first) = line.first() else { continue };
            let is_override =
                |token: &Token<'_>| token.text.contains('=') && !token.may_contain_commands();
            joined[index] =
                first.text.starts_with('-') || (is_last_command && line.iter().all(is_override));
            is_last_command &= joined[index];
            if joined[index] {
                let gap = before.end..first.end - first.text.len();
                self.text.replace_range(gap.clone(), &" ".repeat(gap.len()));
            }
        }
        let mut joined = joined.into_iter();
        self.tokens.retain(|_| joined.next() == Some(false));
    }

    /// Returns the argument vector that runs the entrypoint; the caller appends the job's `args`. Returns `None` if a command
    /// that needs no shell has an unclosed quote.
    pub fn command(&self, has_args: bool) -> Option<Vec<String>> {
        if self.needs_shell() {
            let script = self.script(has_args);
            return Some(
                SHELL
                    .into_iter()
                    .chain([script.as_str(), SCRIPT_NAME])
                    .map(str::to_owned)
                    .collect(),
            );
        }
        // Split word by word: shlex makes an empty argument of an indented line continuation.
        let words: Option<Vec<_>> =
            self.tokens.iter().map(|token| shlex::split(token.text)).collect();
        Some(words?.concat())
    }

    /// Returns a default job name for a shell command: the first `.py` or `.sh` file that it mentions, or else its first word
    /// without special characters. Returns `None` if the command needs no shell.
    pub fn job_name(&self) -> Option<String> {
        let is_plain = |name: &&str| {
            (1..=64).contains(&name.len())
                && name.chars().all(|c| c.is_alphanumeric() || "._-".contains(c))
        };
        let mut names =
            self.tokens.iter().filter_map(|token| token.text.rsplit('/').next()).filter(is_plain);
        let script = names.clone().find(|name| name.ends_with(".py") || name.ends_with(".sh"));
        script.or_else(|| names.next()).filter(|_| self.needs_shell()).map(str::to_owned)
    }

    fn needs_shell(&self) -> bool {
        let Some(first) = self.tokens.first().map(|token| token.text) else { return false };
        let is_assignment = first
            .split_once('=')
            .is_some_and(|(name, _)| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'));
        let is_shell_syntax = |(index, token): (usize, &Token<'_>)| match token.kind {
            Kind::Literal => false,
            Kind::QuotedExpansion | Kind::Expansion if is_config_interpolation(token.text) => false,
            // In `sh -c "for i in 1 2; do echo $i; done"`, the variable belongs to the inner program.
            Kind::QuotedExpansion => !expects_inline_code(&self.tokens[..index]),
            Kind::Expansion | Kind::Operator | Kind::Separator => true,
        };
        is_assignment
            || first.starts_with('(')
            || BUILTINS.contains(&first)
            || self.tokens.iter().enumerate().any(is_shell_syntax)
    }

    fn script(&self, has_args: bool) -> String {
        let mut script = self.text.clone();
        if let Some(end) = self.args_offset().filter(|_| has_args) {
            script.insert_str(end, r#" "$@""#);
        }
        for end in self.unchecked_list_ends().into_iter().rev() {
            script.insert_str(end, " || exit");
        }
        script
    }

    /// Returns the byte offset at which to insert the job's arguments into the entrypoint script: the end of its last command.
    /// Returns `None` if they must not be inserted, because the script reads them itself (`$@`, `$1`), has a here-document, or ends
    /// with a keyword such as `done`.
    fn args_offset(&self) -> Option<usize> {
        let reads_args = |token: &Token<'_>| {
            !token.text.starts_with('\'')
                && ["$@", "$*", "$1", "${@", "${1"].iter().any(|it| token.text.contains(it))
        };
        if self.tokens.iter().any(|token| reads_args(token) || token.text == "<<") {
            return None;
        }
        let command = self
            .tokens
            .rsplit(|token| token.kind == Kind::Separator)
            .find(|tokens| !tokens.is_empty())?;
        let last = command.iter().rfind(|token| token.kind != Kind::Operator)?;
        (!["done", "fi", "esac", "}"].contains(&command[0].text)).then_some(last.end)
    }

    /// Finds each `a && b` command chain in the script that is followed by more commands, and returns the byte offset of its end.
    /// An exit status check must be inserted there, because `set -e` does not stop a script when `a` fails.
    fn unchecked_list_ends(&self) -> Vec<usize> {
        let is_simple = |list: &&[Token<'_>]| {
            list.first().is_some_and(|first| !COMPOUND.contains(&first.text))
                && !list[0].text.starts_with('(')
                && list
                    .iter()
                    .all(|token| !["<<", "+e"].contains(&token.text) && !token.text.ends_with('{'))
                && is_balanced(list)
        };
        let lists = self.tokens.split_inclusive(|token| token.kind == Kind::Separator);
        let end = |list: &[Token<'_>]| {
            let [first, .., last, separator] = list else { return None };
            let is_unchecked = separator.kind == Kind::Separator
                && last.kind != Kind::Operator
                && last.text != "exit"
                && list.iter().any(|token| token.text == "&&")
                && !CONDITIONS.contains(&first.text);
            is_unchecked.then_some(last.end)
        };
        let mut ends: Vec<usize> = lists.take_while(is_simple).filter_map(end).collect();
        // The status of the last list is the script's status anyway.
        let last_word = self.tokens.iter().rfind(|token| token.kind != Kind::Separator);
        ends.retain(|end| Some(*end) != last_word.map(|token| token.end));
        ends
    }
}

impl Token<'_> {
    fn may_contain_commands(&self) -> bool {
        let is_quoted_text = self.kind == Kind::Literal && self.text.starts_with(['\'', '"']);
        let has_open_brace = self.text.matches("${").count() > self.text.matches('}').count();
        !is_quoted_text
            && (self.text.contains(['(', '`']) || self.text.contains("$'") || has_open_brace)
    }
}

/// Whether a word contains `$`, but only in references that start with a lowercase letter, such as `${model.name}`. Configuration
/// libraries such as Hydra resolve those themselves, so the word needs no shell to expand it.
fn is_config_interpolation(word: &str) -> bool {
    let is_key =
        |rest: &str| rest.strip_prefix('{').is_some_and(|key| key.starts_with(char::is_lowercase));
    word.contains('$') && word.split('$').skip(1).all(is_key)
}

/// Returns whether every shell substitution, such as `$(…)`, that opens in these tokens also closes in them.
fn is_balanced(list: &[Token<'_>]) -> bool {
    let count =
        |pattern: &str| list.iter().map(|token| token.text.matches(pattern).count()).sum::<usize>();
    !list.iter().any(Token::may_contain_commands)
        || (count("(") == count(")") && count("{") == count("}") && count("`") + count("$'") == 0)
}

/// Returns whether the tokens end like `bash -lc` or `python -c`, so that the next word is code for that interpreter.
fn expects_inline_code(words: &[Token<'_>]) -> bool {
    let mut words = words.iter().rev().map(|token| token.text);
    let is_flag =
        |word: &str| word.starts_with('-') && !word.starts_with("--") && word.ends_with('c');
    let is_interpreter = |word: &str| {
        let name = word.rsplit('/').next().unwrap_or(word);
        name.starts_with("python") || (name.ends_with("sh") && !name.contains('.'))
    };
    words.next().is_some_and(is_flag)
        && words
            .find(|word| !word.starts_with('-') && *word != "pipefail")
            .is_some_and(is_interpreter)
}

fn tokenize(text: &str) -> Vec<Token<'_>> {
    let mut tokens: Vec<Token<'_>> = Vec::new();
    let mut chars = text.char_indices().peekable();
    while let Some((start, first)) = chars.next() {
        let kind = match first {
            ' ' | '\t' => continue,
            '\\' if chars.next_if(|(_, c)| *c == '\n').is_some() => continue,
            '#' => {
                while chars.next_if(|(_, c)| *c != '\n').is_some() {}
                continue;
            }
            '\n' if tokens
                .last()
                .is_none_or(|last| ["\n", ";", "&&", "||", "|"].contains(&last.text)) =>
            {
                continue;
            }
            '\n' | ';' => Kind::Separator,
            '&' | '|' | '<' | '>' => {
                while chars.next_if(|(_, c)| *c == first).is_some() {}
                Kind::Operator
            }
            _ => read_word(first, &mut chars),
        };
        let end = chars.peek().map_or(text.len(), |(offset, _)| *offset);
        tokens.push(Token { kind, text: &text[start..end], end });
    }
    tokens.pop_if(|last| last.text == "\n");
    tokens
}

/// Consumes the rest of a shell word after its first character, and returns which kind of expansion it needs, if any.
fn read_word(first: char, chars: &mut Peekable<CharIndices<'_>>) -> Kind {
    let mut kind = if first == '~' { Kind::Expansion } else { Kind::Literal };
    let (mut current, mut quote) = (first, None);
    loop {
        let starts_name =
            chars.peek().is_some_and(|(_, c)| c.is_ascii_alphabetic() || "_{(@*".contains(*c));
        let expands = current == '`' || (current == '$' && starts_name);
        match (quote, current) {
            (Some(open), _) if open == current => quote = None,
            (Some('\''), _) => {}
            (_, '\\') => _ = chars.next(),
            (None, '\'' | '"') => quote = Some(current),
            (None, _) if expands => kind = Kind::Expansion,
            (Some(_), _) if expands => kind = kind.max(Kind::QuotedExpansion),
            _ => {}
        }
        match chars.next_if(|(_, c)| quote.is_some() || !" \t\n;&|<>".contains(*c)) {
            Some((_, next)) => current = next,
            None => return kind,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_plain_command_runs_without_a_shell() {
        let cases: &[(&str, &[&str])] = &[
            (
                r#"echo 'a && b' "c | d" \; '$HOME' "$100""#,
                &["echo", "a && b", "c | d", ";", "$HOME", "$100"],
            ),
            (
                "# it's a comment\npython a.py \\\n  --lr=1 # a; b\n\n",
                &["python", "a.py", "--lr=1"],
            ),
            ("train --shards *.tar", &["train", "--shards", "*.tar"]),
            ("train out=${model.name}", &["train", "out=${model.name}"]),
            ("train # why\n  --lr 3\n  a=1 b=2\n", &["train", "--lr", "3", "a=1", "b=2"]),
            ("python -c print(1)", &["python", "-c", "print(1)"]),
            ("python -c 'a\nb' ''", &["python", "-c", "a\nb", ""]),
            (r#"sh -c "i=1; echo $i""#, &["sh", "-c", "i=1; echo $i"]),
        ];
        for (text, words) in cases {
            assert_eq!(Entrypoint::new(text).command(false).unwrap(), *words);
        }
    }

    #[test]
    fn shell_syntax_runs_in_a_shell_that_stops_at_the_first_failure() {
        let cases: &[(&str, &[&str], &str, i32)] = &[
            ("echo a&&echo b", &[], "a\nb\n", 0),
            ("echo a\nsh -c 'exit 3'\necho b\n", &[], "a\n", 3),
            ("false; echo b", &[], "", 1),
            ("false | cat", &[], "", 1),
            ("false || echo b", &[], "b\n", 0),
            ("sh -c 'exit 4' &&\n echo a # why\necho b", &[], "", 4),
            ("[ -f /missing ] && echo a\necho b", &[], "b\n", 0),
            ("set +e\nfalse && echo a\necho b", &[], "b\n", 0),
            ("if false && true; then echo a; fi; echo b", &[], "b\n", 0),
            ("cat <<E\na && b\nit's\nE\n", &["x"], "a && b\nit's\n", 0),
            ("echo $(false && true; echo a); echo b", &[], "a\nb\n", 0),
            ("source /dev/null && echo a", &[], "a\n", 0),
            ("A=1 printenv A", &[], "1\n", 0),
            (r#"echo "$HOME/a""#, &[], "/home/test/a\n", 0),
            ("echo ~ /dev/nul?", &[], "/home/test /dev/null\n", 0),
            ("echo a # why\n  --lr 3\nB=b\necho $B", &[], "a --lr 3\nb\n", 0),
            (r#"echo a.py -c "$HOME""#, &[], "a.py -c /home/test\n", 0),
            ("Y=$(echo a b)\nfalse && echo a\necho b", &[], "", 1),
            ("exit 5", &[], "", 5),
            ("cd / && echo a # why\n", &["$HOME;  b"], "a $HOME;  b\n", 0),
            (r#"echo "$1"; echo b"#, &["a"], "a\nb\n", 0),
        ];
        for (text, args, stdout, code) in cases {
            let command = Entrypoint::new(text).command(!args.is_empty()).unwrap();
            assert!(shell_entrypoint(&command).is_some(), "{text}");
            let output = Command::new(&command[0])
                .args(&command[1..])
                .args(*args)
                .env("HOME", "/home/test")
                .output()
                .unwrap();
            assert_eq!(
                (&*String::from_utf8_lossy(&output.stdout), output.status.code()),
                (*stdout, Some(*code)),
                "{text}"
            );
        }
    }

    #[test]
    fn sh_stands_in_where_bash_is_missing() {
        let command = Entrypoint::new("echo a; false; echo b").command(false).unwrap();
        let output =
            Command::new(&command[0]).args(&command[1..]).env("PATH", "/missing").output().unwrap();
        assert_eq!((&output.stdout[..], output.status.code()), (&b"a\n"[..], Some(1)));
    }
}
