//! Stores a submitted script inside a job's command line, and extracts it again.
//!
//! The command contains the script's text and can be run as it is. If the job also records the script's path
//! ([`SCRIPT`](super::SCRIPT)), the worker extracts the text and runs it from a file instead.

use std::path::{Path, PathBuf};

/// The path recorded for a submitted script that has no file, such as one read from standard input.
pub const STDIN_SCRIPT: &str = "-";

/// Shell code that runs a script without leaving a file behind. It writes the script's text (`$1`) to a temporary file, opens
/// that as descriptor 3, deletes it, and executes the remaining arguments.
const FROM_DELETED_FILE: &str = r#"f=$(mktemp) && printf %s "$1" >"$f" && exec 3<"$f" && rm -f "$f" && shift && exec "$@" || exit 126"#;

/// Shells that can run a script's text directly, as in `sh -c TEXT NAME ARGS`.
const SHELLS: [&str; 6] = ["sh", "bash", "dash", "ksh", "zsh", "ash"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScriptCommand<'a> {
    /// The script's file name, without a directory.
    pub name: &'a str,
    pub text: &'a str,
    pub args: &'a [String],
}

impl<'a> ScriptCommand<'a> {
    pub fn encode(&self) -> Vec<String> {
        let ScriptCommand { name, text, args } = *self;
        let words = if self.is_shell() {
            [self.interpreter(), vec!["-c", text, name]].concat()
        } else {
            let bootstrap = vec!["/bin/sh", "-c", FROM_DELETED_FILE, name, text];
            [bootstrap, self.interpreter(), vec!["/dev/fd/3"]].concat()
        };
        words.into_iter().map(str::to_owned).chain(args.iter().cloned()).collect()
    }

    /// Extracts a submitted script from a job command built by [`encode`](Self::encode). Returns `None` for any other command.
    pub fn decode(command: &'a [String]) -> Option<Self> {
        // Positions of name, text and arguments in both forms, with and without an interpreter option.
        [(3, 4, 7), (3, 4, 8), (3, 2, 4), (4, 3, 5)].into_iter().find_map(|(name, text, args)| {
            let script = ScriptCommand {
                name: command.get(name)?,
                text: command.get(text)?,
                args: command.get(args..)?,
            };
            (!script.name.contains('/') && script.encode() == command).then_some(script)
        })
    }

    /// The `#!` line as the kernel reads it: a program, and the rest of the line as one argument.
    pub fn interpreter(&self) -> Vec<&'a str> {
        let line = self.text.strip_prefix("#!").and_then(|rest| rest.lines().next());
        let line = line.unwrap_or_default().trim();
        match line.split_once([' ', '\t']) {
            Some((program, argument)) => vec![program, argument.trim()],
            None if line.is_empty() => vec!["/bin/sh"],
            None => vec![line],
        }
    }

    /// Returns the file name of the script's interpreter, skipping `env` and `env -S`: `#!/usr/bin/env python3` gives `python3`.
    pub fn interpreter_name(&self) -> &'a str {
        let file_name = |path: &'a str| path.rsplit('/').next().unwrap_or_default();
        let interpreter = self.interpreter();
        match (file_name(interpreter[0]), interpreter.get(1)) {
            ("env", Some(rest)) => {
                let rest = rest.strip_prefix("-S").unwrap_or(rest);
                file_name(rest.split_whitespace().next().unwrap_or_default())
            }
            (name, _) => name,
        }
    }

    pub fn is_shell(&self) -> bool {
        SHELLS.contains(&self.interpreter_name())
    }
}

/// Resolves the script path that the user typed at submission to a path on this worker. For a job submitted with `--files`, the
/// result is inside the directory of the unpacked files.
pub fn original_path(
    typed: &str,
    submit_dir: Option<&String>,
    files: Option<&str>,
) -> Option<PathBuf> {
    let submit_dir = Path::new(submit_dir.filter(|_| typed != STDIN_SCRIPT)?);
    let path: PathBuf = submit_dir.join(typed).components().collect();
    let Some(files) = files else { return Some(path) };
    let inside = path.strip_prefix(submit_dir).ok().filter(|it| it.iter().all(|part| part != ".."));
    Some(Path::new(files).join(inside.or(path.file_name().map(Path::new))?))
}

/// Converts a script's line endings to LF. CRLF is always converted. A lone CR is converted only if
/// the script's first line ends with one; otherwise it is assumed to be part of the script's content.
pub fn normalize(text: &str) -> String {
    let text = text.replace("\r\n", "\n");
    match text.chars().find(|c| matches!(c, '\r' | '\n')) {
        Some('\r') => text.replace('\r', "\n"),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_round_trips() {
        let args = ["-c", "a b", "", "/dev/fd/3", "x"].map(String::from);
        for text in
            ["ls", "#!/bin/bash -e\n", "#!/usr/bin/perl\n", "#!/usr/bin/env -S python3 -u\n"]
        {
            for count in 0..=args.len() {
                let script = ScriptCommand { name: "job", text, args: &args[..count] };
                assert_eq!(ScriptCommand::decode(&script.encode()), Some(script));
            }
        }
        assert_eq!(ScriptCommand::decode(&args), None);
    }

    #[test]
    fn line_endings_are_normalized_and_data_is_kept() {
        for text in ["a\r\nb\r\n", "a\rb\r", "a\nb\r\n"] {
            assert_eq!(normalize(text), "a\nb\n");
        }
        assert_eq!(normalize("a\nprintf '\r'\n"), "a\nprintf '\r'\n");
    }
}
