//! Finds the commands in a script without running it, to tell whether and how it calls a program such as `srun`.
//!
//! The syntax is that of the POSIX shell (<https://pubs.opengroup.org/onlinepubs/9799919799/utilities/V3_chap02.html>). Comments
//! and strings are not commands, unless the script runs a string through a variable, `eval`, `trap` or another shell.

use std::collections::BTreeMap;

use drigs_core::model::submit_context::script::ScriptCommand;

/// Maximum nesting of command substitutions and of strings that are run. Deeper ones are read as text.
const MAX_DEPTH: usize = 16;
/// Maximum number of bytes that variables and strings that are run may add to a script. Further ones are read as text.
const MAX_EXPANSION: usize = 1 << 20;
/// The words that can come before a command's program.
const PREFIXES: [&str; 16] = [
    "!", "{", "command", "do", "elif", "else", "env", "exec", "if", "nice", "nohup", "then",
    "time", "timeout", "until", "while",
];
const PRINTERS: [&str; 3] = ["echo", "print", "printf"];
pub(super) const SHELLS: [&str; 5] = ["bash", "dash", "ksh", "sh", "zsh"];
/// In a language such as Python, the text that comes before a string with a program to run.
const LAUNCHERS: [&str; 8] =
    ["[", "call(", "open(", "output(", "run(", "split(", "system(", "system2("];

/// The simple commands of a script.
#[derive(Debug, Default)]
pub struct Commands(Vec<Command>);

#[derive(Debug, Default)]
pub struct Command {
    pub line: usize,
    words: Vec<Word>,
}

#[derive(Debug, Default)]
struct Word {
    /// The word without its quotes. A part that is known only when the script runs starts with `$`.
    text: String,
    is_quoted: bool,
    /// Whether the word is a part of a variable's value other than the first.
    is_continued: bool,
}

impl Word {
    fn quoted(text: &str) -> Word {
        Word { text: text.to_owned(), is_quoted: true, is_continued: false }
    }
}

impl Commands {
    /// Reads a script in the language that its `#!` line names.
    pub fn parse(text: &str) -> Commands {
        if !(ScriptCommand { name: "", text, args: &[] }).interpreter_name().ends_with("sh") {
            return Commands(string_literals(text));
        }
        let mut reader = Reader { budget: MAX_EXPANSION, ..Reader::default() };
        reader.read_commands(&mut Input { rest: text, line: 1 }, None);
        Commands(reader.commands)
    }

    /// Reads one command that is already split into words. If it gives code to a shell, the result has those commands too.
    pub fn of_words(words: &[impl AsRef<str>]) -> Commands {
        Commands::parse(&shlex::try_join(words.iter().map(AsRef::as_ref)).unwrap_or_default())
    }

    pub fn iter(&self) -> impl Iterator<Item = &Command> {
        self.0.iter()
    }

    /// Returns the line of the first command that runs `program`, or has it as an unquoted argument, as `xargs srun` does.
    pub fn first_call(&self, program: &str) -> Option<usize> {
        let in_bin = format!("/bin/{program}");
        let is_argument = |word: &Word| {
            let value = word.text.rsplit('=').next().unwrap_or_default();
            !word.is_quoted && (value == program || value.ends_with(&in_bin))
        };
        self.find(|it| it.program() == program || it.words.iter().any(is_argument))
    }

    /// Returns the first line with a string that starts with `program` and is not printed, and so may be run in some other way.
    pub fn first_string(&self, program: &str) -> Option<usize> {
        let starts = |word: &Word| {
            let value = assignment(&word.text).map_or(word.text.as_str(), |(_, value)| value);
            !word.is_continued && value.split_whitespace().next() == Some(program)
        };
        self.find(|command| command.words.iter().any(starts))
    }

    fn find(&self, matches: impl Fn(&Command) -> bool) -> Option<usize> {
        let found = self.iter().filter(|it| !PRINTERS.contains(&it.program()) && matches(it));
        found.map(|command| command.line).min()
    }
}

impl Command {
    /// Returns the file name of the command's program, which is empty if the command only assigns variables.
    pub fn program(&self) -> &str {
        self.invocation().first().map_or("", |word| file_name(&word.text))
    }

    /// Returns the program's arguments. A part that is known only when the script runs starts with `$`.
    pub fn args(&self) -> Vec<String> {
        self.invocation().iter().skip(1).map(|word| word.text.clone()).collect()
    }

    /// Returns the program as it is written, and its arguments.
    pub fn words(&self) -> Vec<&str> {
        self.invocation().iter().map(|word| word.text.as_str()).collect()
    }

    /// Returns the words from the program on.
    fn invocation(&self) -> &[Word] {
        let is_prefix = |word: &&Word| {
            let text = word.text.as_str();
            PREFIXES.contains(&text)
                || assignment(text).is_some()
                // An option or a duration of the prefix, as in `timeout -k 5 1h`.
                || (text.starts_with(|it: char| it == '-' || it.is_ascii_digit()) && !text.contains('/'))
        };
        &self.words[self.words.iter().take_while(is_prefix).count()..]
    }

    /// Returns the shell code that the command runs from its arguments.
    fn code(&self) -> Option<String> {
        let is_shell = |word: &Word| SHELLS.contains(&file_name(&word.text));
        match self.program() {
            "eval" => Some(self.args().join(" ")),
            "trap" => self.args().into_iter().next(),
            program if PRINTERS.contains(&program) => None,
            _ => {
                let is_flag = |word: &Word| word.text.starts_with('-') && word.text.ends_with('c');
                let shell = self.words.iter().skip_while(|word| !is_shell(word));
                shell.skip_while(|word| !is_flag(word)).nth(1).map(|word| word.text.clone())
            }
        }
    }
}

/// The unread part of a piece of shell code.
struct Input<'a> {
    rest: &'a str,
    line: usize,
}

impl<'a> Input<'a> {
    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length);
        (self.rest, self.line) = (rest, self.line + taken.matches('\n').count());
        taken
    }

    fn take_while(&mut self, accepts: impl Fn(char) -> bool) -> &'a str {
        self.take(self.rest.find(|letter| !accepts(letter)).unwrap_or(self.rest.len()))
    }

    fn take_char(&mut self) -> Option<char> {
        let letter = self.rest.chars().next()?;
        self.take(letter.len_utf8());
        Some(letter)
    }

    /// Consumes `prefix` if the input starts with it, and returns whether it did.
    fn skip(&mut self, prefix: &str) -> bool {
        self.rest.starts_with(prefix) && !self.take(prefix.len()).is_empty()
    }

    /// Returns the text before the next `end`, and consumes both.
    fn take_until(&mut self, end: &str) -> &'a str {
        let text = self.take(self.rest.find(end).unwrap_or(self.rest.len()));
        self.skip(end);
        text
    }
}

/// A here-document, whose text follows the line of its command.
struct Document {
    delimiter: Word,
    is_code: bool,
}

#[derive(Default)]
struct Reader {
    commands: Vec<Command>,
    variables: BTreeMap<String, String>,
    arrays: BTreeMap<String, Vec<String>>,
    depth: usize,
    /// What is left of [`MAX_EXPANSION`].
    budget: usize,
}

impl Reader {
    /// Reads commands up to the character `end` of a command substitution, or to the end of the input.
    fn read_commands(&mut self, input: &mut Input<'_>, end: Option<char>) {
        let (mut command, mut documents) = (Command::default(), Vec::new());
        let (mut open_parentheses, mut is_pattern) = (0_usize, false);
        // The `NAME=` or `NAME+=` of the array whose elements are being read. They also count as a command, which may be run.
        let mut array = None::<String>;
        loop {
            input.take_while(|letter| letter.is_whitespace() && letter != '\n');
            let Some(letter) = input.rest.chars().next() else { break };
            if command.words.is_empty() {
                command.line = input.line;
            }
            if input.skip("\\\n") || (array.is_some() && input.skip("\n")) {
                continue;
            }
            match letter {
                '#' => _ = input.take_while(|letter| letter != '\n'),
                '<' | '>' => documents.extend(self.read_redirection(input, &mut command, end)),
                // Arithmetic, in which `<<` starts no here-document.
                '(' if input.skip("((") => _ = input.take_until("))"),
                '(' | ')' | '|' if is_pattern => is_pattern = input.take(1) != ")",
                _ if Some(letter) == end && open_parentheses == 0 => {
                    input.take(1);
                    break;
                }
                ';' | '&' | '|' | '(' | ')' | '\n' => {
                    is_pattern |= input.rest.starts_with(";;");
                    input.take(1);
                    if let Some(target) = array.take() {
                        self.assign_array(&target, &command.words);
                    }
                    let last = command.words.last().filter(|it| it.text.ends_with('='));
                    array = last.filter(|_| letter == '(').map(|word| word.text.clone());
                    self.finish(std::mem::take(&mut command));
                    match letter {
                        '(' => open_parentheses += 1,
                        ')' => open_parentheses = open_parentheses.saturating_sub(1),
                        '\n' => documents.drain(..).for_each(|it| self.read_document(input, &it)),
                        _ => {}
                    }
                }
                // A backtick that ends nothing, because a parenthesis is still open.
                _ if Some(letter) == end => _ = input.take(1),
                _ => {
                    let words = self.read_word(input, end);
                    if is_pattern {
                        is_pattern = words[0].text != "esac";
                        continue;
                    }
                    let is_in = words[0].text == "in";
                    command.words.extend(words);
                    is_pattern = is_in
                        && command.words.iter().rev().nth(2).is_some_and(|it| it.text == "case");
                    if is_pattern {
                        self.finish(std::mem::take(&mut command));
                    }
                }
            }
        }
        self.finish(command);
    }

    fn assign_array(&mut self, target: &str, words: &[Word]) {
        let Some((name, _)) = assignment(target) else { return };
        let elements = self.arrays.entry(name.to_owned()).or_default();
        if !target.ends_with("+=") {
            elements.clear();
        }
        elements.extend(words.iter().map(|word| word.text.clone()));
    }

    /// Reads `"${NAME[@]}"`, with or without the quotes, if the array is known and has elements.
    fn read_array(&mut self, input: &mut Input<'_>) -> Option<Vec<Word>> {
        let quote = if input.rest.starts_with('"') { "\"" } else { "" };
        let inner = input.rest[quote.len()..].strip_prefix("${")?;
        let (name, after) = inner.split_at(inner.find(|letter| !is_name_part(letter))?);
        let after = after.strip_prefix("[@]}")?.strip_prefix(quote)?;
        let elements = self.arrays.get(name).filter(|it| !it.is_empty() && self.budget > 0)?;
        let size = elements.iter().map(|it| it.len() + size_of::<Word>()).sum();
        self.budget = self.budget.saturating_sub(size);
        input.take(input.rest.len() - after.len());
        Some(elements.iter().map(|it| Word::quoted(it)).collect())
    }

    /// Reads one word. Returns several if it is an array, or has an unquoted variable whose value has spaces.
    fn read_word(&mut self, input: &mut Input<'_>, end: Option<char>) -> Vec<Word> {
        if let Some(elements) = self.read_array(input) {
            return elements;
        }
        let (mut words, mut word) = (Vec::new(), Word::default());
        let is_end = |it: char| it.is_whitespace() || ";&|()<>".contains(it) || Some(it) == end;
        while !input.rest.starts_with(is_end)
            && let Some(letter) = input.take_char()
        {
            word.is_quoted |= matches!(letter, '\'' | '"' | '\\');
            match letter {
                '\\' => word.text.extend(input.take_char().filter(|it| *it != '\n')),
                '\'' => word.text.push_str(input.take_until("'")),
                '"' => self.read_string(input, Some('"'), &mut word.text),
                '$' if input.skip("'") => {
                    word.is_quoted = true;
                    while let Some(letter) = input.take_char().filter(|it| *it != '\'') {
                        word.text.extend(if letter == '\\' {
                            input.take_char()
                        } else {
                            Some(letter)
                        });
                    }
                }
                '$' | '`' => {
                    let value = self.read_expansion(letter, input);
                    if assignment(&word.text).is_some() {
                        word.is_quoted = true;
                        word.text.push_str(&value);
                        continue;
                    }
                    let mut fields = value.split_whitespace();
                    word.text.extend(fields.next());
                    for field in fields {
                        let next = Word { is_continued: true, ..Word::quoted(field) };
                        words.push(std::mem::replace(&mut word, next));
                    }
                }
                _ => word.text.push(letter),
            }
        }
        words.push(word);
        words
    }

    /// Appends to `text` the input up to `end`, read as between double quotes.
    fn read_string(&mut self, input: &mut Input<'_>, end: Option<char>, text: &mut String) {
        while let Some(letter) = input.take_char().filter(|it| Some(*it) != end) {
            match letter {
                '\\' => text.extend(input.take_char().filter(|it| *it != '\n')),
                '$' | '`' => text.push_str(&self.read_expansion(letter, input)),
                _ => text.push(letter),
            }
        }
    }

    /// Reads what follows a `$` or a backtick, and returns its value. An unknown value is `$`.
    fn read_expansion(&mut self, first: char, input: &mut Input<'_>) -> String {
        if first == '$' && input.skip("((") {
            input.take_until("))");
        } else if first == '`' || input.skip("(") {
            self.read_nested(input, Some(if first == '`' { '`' } else { ')' }));
        } else {
            let (name, default) = match input.skip("{") {
                true => {
                    let inner = input.take_until("}");
                    inner.split_once(":-").or(inner.split_once(":=")).unwrap_or((inner, ""))
                }
                false => (input.take_while(is_name_part), ""),
            };
            let value = self.variables.get(name).map_or(default, String::as_str);
            if !value.is_empty() && value.len() <= self.budget {
                self.budget -= value.len();
                return value.to_owned();
            }
        }
        String::from("$")
    }

    /// Reads a redirection with its target, which is no argument of the command.
    fn read_redirection(
        &mut self,
        input: &mut Input<'_>,
        command: &mut Command,
        end: Option<char>,
    ) -> Option<Document> {
        let operator = input.take_while(|letter| "<>&-".contains(letter));
        input.take_while(|letter| letter == ' ' || letter == '\t');
        let delimiter = self.read_word(input, end).swap_remove(0);
        let is_code = |command: &Command| {
            command.words.iter().take(16).any(|it| SHELLS.contains(&file_name(&it.text)))
        };
        matches!(operator, "<<" | "<<-").then(|| Document { delimiter, is_code: is_code(command) })
    }

    fn read_document(&mut self, input: &mut Input<'_>, document: &Document) {
        let (first_line, mut text) = (input.line, String::new());
        while !input.rest.is_empty() {
            let (line, content) = (input.line, input.take_until("\n"));
            if content.trim_start_matches('\t') == document.delimiter.text {
                break;
            }
            text.extend([content, "\n"]);
            self.commands.push(string(line, content));
        }
        if document.is_code {
            self.read_code(&text, first_line);
        } else if !document.delimiter.is_quoted {
            self.read_string(
                &mut Input { rest: &text, line: first_line },
                None,
                &mut String::new(),
            );
        }
    }

    fn read_nested(&mut self, input: &mut Input<'_>, end: Option<char>) {
        if self.depth < MAX_DEPTH {
            self.depth += 1;
            self.read_commands(input, end);
            self.depth -= 1;
        }
    }

    fn read_code(&mut self, code: &str, line: usize) {
        if let Some(left) = self.budget.checked_sub(code.len()) {
            self.budget = left;
            self.read_nested(&mut Input { rest: code, line }, None);
        }
    }

    /// Records a command and the variables that it sets, and reads the code that it runs.
    fn finish(&mut self, command: Command) {
        if ["", "declare", "export", "local", "readonly"].contains(&command.program()) {
            let has_srun = |value: &str| value.split_whitespace().any(|it| file_name(it) == "srun");
            for Word { text, .. } in &command.words {
                let Some((name, value)) = assignment(text) else { continue };
                if text[name.len()..].starts_with('+') {
                    let unknown = || String::from("$");
                    self.variables.entry(name.to_owned()).or_insert_with(unknown).push_str(value);
                } else if has_srun(value)
                    || !self.variables.get(name).is_some_and(|it| it.len() < 4096 && has_srun(it))
                {
                    // Either assignment may be the one that runs, as in the branches of an `if`, so a value with `srun` stays.
                    self.variables.insert(name.to_owned(), value.to_owned());
                }
            }
        }
        let (code, line) = (command.code(), command.line);
        self.commands.extend(Some(command).filter(|it| !it.words.is_empty()));
        if let Some(code) = code {
            self.read_code(&code, line);
        }
    }
}

/// Reads a script that is not shell code. Each string after one of the [`LAUNCHERS`] counts as a command without arguments.
fn string_literals(text: &str) -> Vec<Command> {
    let (mut commands, mut previous) = (Vec::new(), "");
    for (line, code) in (1..).zip(text.lines().map(str::trim)) {
        if code.starts_with('#') {
            continue;
        }
        for (at, _) in code.match_indices(['"', '\'', '`']) {
            let before = code[..at].strip_suffix('f').unwrap_or(&code[..at]).trim_end();
            let before = if before.is_empty() { previous } else { before };
            let first = code[at + 1..].split([' ', '"', '\'', '`']).next().unwrap_or_default();
            let is_index = before.strip_suffix('[').is_some_and(|it| it.ends_with(is_name_part));
            if !is_index && LAUNCHERS.iter().any(|launcher| before.ends_with(launcher)) {
                commands.push(Command { line, words: vec![Word::quoted(first)] });
            } else if !before.ends_with("print(") {
                commands.push(string(line, first));
            }
        }
        previous = code;
    }
    commands
}

/// Returns a command that only holds a string, as an argument of the shell's `:`.
fn string(line: usize, text: &str) -> Command {
    Command { line, words: [":", text].map(Word::quoted).into() }
}

/// Splits a word of the form `NAME=VALUE` or `NAME+=VALUE`.
fn assignment(word: &str) -> Option<(&str, &str)> {
    // The limit keeps the time for a long word with many variables linear.
    let length = word.chars().take(256).take_while(|it| is_name_part(*it)).count();
    let (name, rest) = word.split_at(length);
    Some((name, rest.strip_prefix("+=").or(rest.strip_prefix('='))?)).filter(|_| length > 0)
}

fn is_name_part(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_found() {
        for text in [
            "srun python train.py",
            "cd x && time srun -l hostname",
            "A='a b' \"$SLURM/srun\" x",
            "xargs -n1 srun <list",
            "echo $(srun hostname)",
            "echo \"nodes: $(srun hostname | sort)\"",
            "echo \"`srun hostname`\"",
            "while read a; do :; done < <(srun hostname)",
            "echo ${#A} a#b $#; srun x",
            "echo it\\'s $'it\\'s' $((1 << 2)); ((a << 2)); srun x",
            "# it's\nsrun x",
            "cat <<-END\n\tit's\n\tEND\nsrun x",
            "cat <<END\n$(srun hostname)\nEND",
            "bash <<'END'\nsrun x\nEND",
            "case $1 in a|b) srun x;; esac",
            "case $1 in\n(a) ;;\nesac\nsrun x",
            "f() { srun x; }",
            "LAUNCH=\"srun --wait=60\"\n$LAUNCH x",
            "if a; then L='srun -l'; else L=mpirun; fi; timeout 5 ${L} x",
            "CMD=(srun -l); \"${CMD[@]}\"",
            "${LAUNCHER:-srun} x",
            "export CMD=\"cd a; srun x\"; eval \"$CMD\"",
            "conda run bash -lc 'cd a && srun x'",
            "trap 'srun cleanup' EXIT",
            "#!/bin/tcsh\nsrun x",
            "#!/usr/bin/python3\nrun([\n    'srun', 'x'])",
            "#!/usr/bin/python3\nos.system(f\"srun {x}\")",
        ] {
            assert!(Commands::parse(text).first_call("srun").is_some(), "{text}");
        }
    }

    #[test]
    fn strings_and_comments_are_not_calls() {
        for text in [
            "echo \"starting; srun is not used\"",
            "echo 'a | srun b' '$(srun c)' \"\\$(srun d)\"",
            "echo no srun here",
            "logger \"first line\nsrun second line\"",
            "python train.py --note 'do not use srun'",
            "NOTE='do not use srun'; log $NOTE; echo \"$NOTE\"",
            "# srun x\nls\t# srun\nls;# srun",
            "cat <<END\nuse srun\nEND",
            "cat <<'END'\n$(srun x)\nEND",
            "case $1 in\nsrun|mpirun) a;;\nsrun) b;;\nesac",
            "./my-srun srun.log >srun",
            "bash -c 'echo \"a; srun b\"'",
            "#!/usr/bin/python3\n'''Replaces srun.'''\n# run(['srun'])\nprint('srun is not used')",
        ] {
            let commands = Commands::parse(text);
            assert_eq!(
                (commands.first_call("srun"), commands.first_string("srun")),
                (None, None),
                "{text}"
            );
        }
    }

    #[test]
    fn a_string_that_may_be_run_is_reported_with_its_line() {
        for text in [
            "\nparallel 'srun x' ::: 1 2",
            "\nexport LAUNCHER=\"srun -l\"",
            "cat >inner.sh <<END\nsrun x\nEND",
            "#!/usr/bin/python3\ncommand = 'srun x'",
            "#!/usr/bin/python3\nsettings['srun'] = False",
        ] {
            let commands = Commands::parse(text);
            assert_eq!(
                (commands.first_call("srun"), commands.first_string("srun")),
                (None, Some(2)),
                "{text}"
            );
        }
    }

    #[test]
    fn arguments_have_the_values_of_known_variables() {
        let text = "ARGS=\"-l \\\n --mpi=pmix\"\nsrun $ARGS \\\n  -J \"a $ARGS\" -w $(pick) --time=$T x >log # y";
        let commands = Commands::parse(text);
        let call = commands.iter().find(|it| it.program() == "srun").unwrap();
        let args = ["-l", "--mpi=pmix", "-J", "a -l  --mpi=pmix", "-w", "$", "--time=$", "x"];
        assert_eq!((call.line, call.args()), (3, args.map(String::from).to_vec()));
    }

    #[test]
    fn arguments_have_the_elements_of_known_arrays() {
        let text = "A=(x)\nA=(\n -J 'a b' # c\n -l\n)\nA+=(-n$N); E=()\nsrun \"${A[@]}\" ${E[@]} \"${B[@]}\"";
        let commands = Commands::parse(text);
        let call = commands.iter().find(|it| it.program() == "srun").unwrap();
        assert_eq!((call.line, call.args().join("|").as_str()), (7, "-J|a b|-l|-n$|$|$"));
    }

    #[test]
    fn nesting_and_expansion_are_bounded() {
        let doubling = format!("A=aa;{}", "A=$A$A;".repeat(100));
        let arrays = format!("A=(a);{}", "A+=(${A[@]});".repeat(100));
        for text in
            ["$(".repeat(50_000), "eval ".repeat(20_000), "\"`(".repeat(30_000), doubling, arrays]
        {
            let commands =
                Commands::parse(&format!("srun x\nB='eval $B;eval $B'; eval $B\n{text}"));
            assert_eq!(commands.first_call("srun"), Some(1));
            let words = commands.iter().flat_map(|command| &command.words);
            assert!(words.map(|word| word.text.len()).sum::<usize>() < 3 * MAX_EXPANSION);
        }
    }
}
