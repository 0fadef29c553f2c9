//! Adds commands to the start-up of bash.
//!
//! The only hook is the file that `BASH_ENV` names, and a login profile can overwrite that variable, as Lmod's does. So bash is
//! started with `--noprofile`, and the hook reads the profile itself, in the order that bash(1) gives under "Invocation".

/// Reads the files of a login shell.
const READ_PROFILE: &str = "\
if [ -e /etc/profile ]; then . /etc/profile; fi
if [ -e ~/.bash_profile ]; then . ~/.bash_profile
elif [ -e ~/.bash_login ]; then . ~/.bash_login
elif [ -e ~/.profile ]; then . ~/.profile; fi
";
/// Reads the file that `BASH_ENV` names. Bash expands that value, and does not search `PATH` for it.
const READ_BASH_ENV: &str = r#"eval "_drigs_file=\"${BASH_ENV-}\""
case $_drigs_file in /*) ;; '~/'*) _drigs_file=~/${_drigs_file#??} ;; *) _drigs_file=./$_drigs_file ;; esac
if [ -e "$_drigs_file" ] && [ ! -d "$_drigs_file" ]; then . "$_drigs_file"; fi
unset _drigs_file
"#;
/// The long options that do not change which files a non-interactive bash reads.
const NEUTRAL_OPTIONS: [&str; 3] = ["--norc", "--noediting", "--verbose"];

/// A command line that starts bash, directly or through `env`.
#[derive(Debug)]
pub struct Bash {
    words: Vec<String>,
    /// The position of bash's first argument in `words`.
    first_argument: usize,
    skips_profile: bool,
    pub is_login: bool,
    /// Whether bash is certain to read `BASH_ENV`. An interactive, privileged or POSIX shell does not.
    pub reads_bash_env: bool,
}

impl Bash {
    /// Returns `None` if `command` starts another program. `variable` reads the command's environment.
    pub fn parse(command: &[String], variable: &dyn Fn(&str) -> Option<String>) -> Option<Bash> {
        let is_named = |word: &String, name: &str| word.rsplit('/').next() == Some(name);
        let mut words = command.to_vec();
        let program = usize::from(is_named(words.first()?, "env"));
        // A `#!` line passes `-S bash -l` as one argument.
        let joined = command.get(program)?.strip_prefix("-S").filter(|_| program == 1);
        if let Some(joined) = joined.filter(|it| !it.contains(['"', '\'', '\\', '$', '#'])) {
            words.splice(1..2, joined.split_whitespace().map(str::to_owned));
        }
        words.get(program).filter(|word| is_named(word, "bash"))?;
        let is_special = |name: &str| name == "posix" || name == "privileged";
        let mut is_plain = variable("POSIXLY_CORRECT").is_none()
            && !variable("SHELLOPTS").is_some_and(|names| names.split(':').any(is_special));
        let (mut is_login, mut skips_profile) = (false, false);
        let mut rest = words[program + 1..].iter().map(String::as_str).peekable();
        while let Some(option) = rest.next_if(|word| word.starts_with(['-', '+'])) {
            match option {
                "-" | "--" => break,
                "--login" => is_login = true,
                "--noprofile" => skips_profile = true,
                _ if option.starts_with("--") => is_plain &= NEUTRAL_OPTIONS.contains(&option),
                _ => {
                    is_login |= option.contains('l');
                    is_plain &= !option.contains(['i', 'p', 's']);
                    for _ in option.matches(['o', 'O']) {
                        is_plain &= !rest.next().is_some_and(is_special);
                    }
                }
            }
        }
        // Without a script or command, bash is interactive on a terminal.
        let reads_bash_env = is_plain && rest.next().is_some();
        Some(Bash { words, first_argument: program + 1, skips_profile, is_login, reads_bash_env })
    }

    /// Returns the command to run instead, and the text for its `BASH_ENV` file. That text reads the files that the original
    /// command would read, given that `own` is its `BASH_ENV`. The caller adds its commands before or after the text.
    pub fn with_hook(mut self, own: Option<&str>) -> (Vec<String>, String) {
        let mut text = match own {
            Some(own) => format!("BASH_ENV='{}'\n", own.replace('\'', r"'\''")),
            None => String::from("unset BASH_ENV\n"),
        };
        if self.is_login && self.reads_bash_env && !self.skips_profile {
            self.words.insert(self.first_argument, String::from("--noprofile"));
            text += READ_PROFILE;
        }
        (self.words, text + READ_BASH_ENV)
    }
}

/// Returns the value of `BASH_ENV` that names the file `path`.
pub fn bash_env(path: &str) -> String {
    path.replace('\\', r"\\").replace('$', r"\$").replace('`', r"\`").replace('"', "\\\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_profile_is_replaced_only_if_bash_reads_the_hook() {
        for (command, expected) in [
            ("/bin/bash|-el|job", Some("/bin/bash|--noprofile|-el|job")),
            ("bash|-o|pipefail|-lc|ls -i", Some("bash|--noprofile|-o|pipefail|-lc|ls -i")),
            ("/usr/bin/env|-S bash --login|job", Some("/usr/bin/env|bash|--noprofile|--login|job")),
            ("bash|--noprofile|-l|job", Some("bash|--noprofile|-l|job")),
            ("bash|job|-l", Some("bash|job|-l")),
            ("bash|-l", Some("bash|-l")),
            ("bash|-lic|ls", Some("bash|-lic|ls")),
            ("bash|--posix|-l|job", Some("bash|--posix|-l|job")),
            ("bash|-lo|posix|job", Some("bash|-lo|posix|job")),
            ("/usr/bin/perl|-l|job", None),
            ("env", None),
        ] {
            let words: Vec<String> = command.split('|').map(str::to_owned).collect();
            let hooked = Bash::parse(&words, &|_| None).map(|it| it.with_hook(None).0.join("|"));
            assert_eq!(hooked.as_deref(), expected, "{command}");
        }
        let words = ["bash", "-l", "job"].map(String::from);
        assert!(!Bash::parse(&words, &|_| Some(String::new())).unwrap().reads_bash_env);
    }
}
