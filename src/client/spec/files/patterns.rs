//! Reads ignore files, which have the syntax of `.gitignore`.

use std::{
    fs,
    path::{Path, PathBuf},
    rc::Rc,
    str::Chars,
};

use ignore::gitignore::{Gitignore, GitignoreBuilder};

use drigs_core::model::text;

pub const DRIGSIGNORE: &str = ".drigsignore";

/// The ignore files that apply in a directory, each with the directory that its patterns start from. Later ones take precedence.
#[derive(Clone, Debug, Default)]
pub struct Patterns(Vec<Rc<(PathBuf, Gitignore)>>);

impl Patterns {
    /// Adds the patterns of `file`, if it exists, for the paths below `base`. An invalid pattern in one of Git's files causes a warning, because Git skips it.
    ///
    /// # Errors
    /// The file cannot be read, or is a `.drigsignore` with an invalid pattern.
    pub fn add(
        &mut self,
        file: &Path,
        base: &Path,
        warnings: &mut Vec<String>,
    ) -> Result<(), String> {
        if !file.is_file() {
            return Ok(());
        }
        let shown = file.display();
        let bytes = fs::read(file).map_err(|error| format!("cannot read `{shown}`: {error}"))?;
        let text = match file.ends_with(DRIGSIGNORE) {
            true => loosen(&text::decode(&bytes).map_err(|error| format!("`{shown}` {error}"))?),
            false => text::decode_lossy(&bytes),
        };
        let mut builder = GitignoreBuilder::new(".");
        for (line, number) in text.split('\n').zip(1..) {
            let line = line.strip_suffix('\r').unwrap_or(line);
            if !line.starts_with('#')
                && to_glob(line).is_none_or(|glob| builder.add_line(None, &glob).is_err())
            {
                let message = format!(
                    "{shown}:{number}: `{line}` is not a valid pattern, so it leaves nothing out; correct its brackets or backslashes"
                );
                if file.ends_with(DRIGSIGNORE) {
                    return Err(message);
                }
                warnings.push(message);
            }
        }
        let matcher = builder.build().map_err(|error| format!("cannot use `{shown}`: {error}"))?;
        self.0.push(Rc::new((base.to_owned(), matcher)));
        Ok(())
    }

    /// Whether the last pattern that matches `path` excludes it. Does not consider its parent directories.
    pub fn excludes(&self, path: &Path, is_directory: bool) -> bool {
        let mut matches = self.0.iter().rev().filter_map(|file| {
            Some(file.1.matched(path.strip_prefix(&file.0).ok()?, is_directory))
        });
        matches.find(|it| !it.is_none()).is_some_and(|it| it.is_ignore())
    }
}

/// Rewrites what a `.drigsignore` accepts beyond Git's syntax: CR line ends, indentation, trailing tabs and a leading `./`.
fn loosen(text: &str) -> String {
    let text = text.replace("\r\n", "\n");
    let lines = text.split(['\r', '\n']).map(|line| {
        let line = if line.contains('\\') { line.trim_start() } else { line.trim() };
        let is_dotted = line.starts_with("./") || line.starts_with("!./");
        if is_dotted { line.replacen("./", "/", 1) } else { line.to_owned() }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Rewrites a pattern where the `ignore` crate differs from Git, in which braces are literal and `***` is `**`. Returns `None`
/// for an unfinished class or escape.
fn to_glob(pattern: &str) -> Option<String> {
    let (mut chars, mut glob) = (pattern.chars(), String::new());
    while let Some(character) = chars.next() {
        match character {
            '\\' => match chars.next()? {
                // The crate takes any backslash before a final slash or space for an escape.
                '\\' => glob.push_str(r"[\]"),
                escaped => glob.extend(['\\', escaped]),
            },
            '{' | '}' => glob.extend(['\\', character]),
            '*' if chars.as_str().starts_with("**") => {}
            '[' => glob.push_str(&to_class(&mut chars)?),
            _ => glob.push(character),
        }
    }
    Some(glob)
}

/// Rewrites the character class that follows a `[`. The `ignore` crate has no escapes in a class: it takes `]` literally at the
/// start, and `-` at the end.
fn to_class(chars: &mut Chars<'_>) -> Option<String> {
    let negation = if chars.as_str().starts_with(['!', '^']) { chars.next() } else { None };
    // No name contains NUL. It keeps an escaped `!` from coming first.
    let (mut first, mut members, mut last) = ('\0', String::new(), "");
    for index in 0.. {
        match (chars.next()?, index) {
            (']', 0) => first = ']',
            ('-', 0) => last = "-",
            (']', _) if !members.ends_with(':') || !members.contains("[:") => break,
            ('\\', _) => match chars.next()? {
                ']' => first = ']',
                '-' => last = "-",
                escaped => members.push(escaped),
            },
            (member, _) => members.push(member),
        }
    }
    Some(format!("[{}{first}{members}{last}]", String::from_iter(negation)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(name: &str, text: &str) -> (Patterns, Vec<String>) {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(name), text).unwrap();
        let (mut patterns, mut warnings) = (Patterns::default(), Vec::new());
        patterns.add(&dir.path().join(name), Path::new(""), &mut warnings).unwrap();
        (patterns, warnings)
    }

    #[test]
    fn patterns_work_as_in_git() {
        for (name, text, excluded, kept) in [
            (".gitignore", "\u{feff}.env\r\n#a[\r\n", "a/.env", "#a["),
            (".gitignore", "Icon\r\r\n", "Icon\r", "Icon"),
            (".gitignore", " a", " a", "a"),
            (".gitignore", "data/*", "data/a", "src/data/a"),
            (".gitignore", "*.{a,b}", "x.{a,b}", "x.a"),
            (".gitignore", "a/***/x", "a/b/c/x", "b/x"),
            (".gitignore", r"a\\/", r"a\/", r"a\"),
            (".gitignore", r"a\\ ", r"a\", r"a\ "),
            (DRIGSIGNORE, "*.pyc\r.env\r", ".env", "env"),
            (DRIGSIGNORE, "  ./data\t", "data", "src/data"),
            (DRIGSIGNORE, "logs/", "a/logs/", "logs"),
            (DRIGSIGNORE, "*.pt\n!best.pt", "last.pt", "best.pt"),
            (DRIGSIGNORE, "fold[^0-9]", "foldx", "fold1"),
            (DRIGSIGNORE, "fold[[:digit:]x]", "fold1", "foldy"),
            (DRIGSIGNORE, r"[\!a\-c\]]", "]", "b"),
            (DRIGSIGNORE, r"\#a\ ", "#a ", "#a"),
        ] {
            let (patterns, warnings) = read(name, text);
            let results = [excluded, kept]
                .map(|path| patterns.excludes(Path::new(path), path.ends_with('/')));
            assert_eq!((results, warnings), ([true, false], Vec::new()), "{text}");
        }
    }

    #[test]
    fn an_invalid_pattern_is_refused_unless_git_would_skip_it() {
        let (patterns, warnings) = read(".gitignore", "v[\ndata\\\n[z-a]\n.env");
        assert_eq!(warnings.len(), 3);
        assert!(warnings[1].contains(".gitignore:2: `data\\` is not a valid"), "{warnings:?}");
        assert!(patterns.excludes(Path::new(".env"), false));

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(DRIGSIGNORE);
        fs::write(&path, ".env\nv[").unwrap();
        let error = Patterns::default().add(&path, Path::new(""), &mut Vec::new()).unwrap_err();
        assert!(error.contains(".drigsignore:2: `v[` is not a valid"), "{error}");
    }
}
