//! Reads an access token from `--token`, `--token-file` or their environment variables.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, ensure};
use clap::{ArgMatches, Args, Command, Error, FromArgMatches, parser::ValueSource};

/// The token flags of a program. A flag overrides the environment; giving both flags or both variables is an error. `GLOBAL`
/// flags are also accepted after a subcommand.
#[derive(Clone, Default)]
pub struct Secret<const GLOBAL: bool = false>(Said);

#[derive(Clone, Default)]
enum Said {
    #[default]
    Nothing,
    Token(String),
    File(PathBuf),
    Invalid(&'static str),
}

#[derive(Args)]
struct Flags {
    /// Access token or cluster secret. Prefer --token-file or DRIGS_TOKEN: other users can see command lines
    #[arg(long, env = "DRIGS_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    token: Option<String>,
    /// File that contains the access token or cluster secret
    #[arg(long, env = "DRIGS_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
}

impl<const GLOBAL: bool> Secret<GLOBAL> {
    /// Returns the token, if one was given.
    ///
    /// # Errors
    /// The flags conflict, or the token file is unreadable or empty.
    pub fn read(&self) -> anyhow::Result<Option<String>> {
        match &self.0 {
            Said::Nothing => Ok(None),
            Said::Token(token) => Ok(Some(token.clone())),
            Said::File(file) => read_file(file).map(Some),
            Said::Invalid(why) => Err(anyhow!("{why}")),
        }
    }
}

/// # Errors
/// The token file is unreadable or empty.
pub fn read_file(file: &Path) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(file)
        .with_context(|| format!("cannot read the token in {}", file.display()))?;
    // Some editors write a byte order mark.
    let token = text.trim_start_matches('\u{feff}').trim();
    ensure!(!token.is_empty(), "the token file {} is empty", file.display());
    Ok(token.to_owned())
}

impl<const GLOBAL: bool> Args for Secret<GLOBAL> {
    fn augment_args(command: Command) -> Command {
        let global = |arg: clap::Arg| arg.global(GLOBAL);
        Flags::augment_args(command).mut_arg("token", global).mut_arg("token_file", global)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const GLOBAL: bool> FromArgMatches for Secret<GLOBAL> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let flags = Flags::from_arg_matches(matches)?;
        let typed = |name| matches.value_source(name) == Some(ValueSource::CommandLine);
        Ok(Secret(said(flags, typed("token"), typed("token_file"))))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn said(Flags { token, token_file }: Flags, token_typed: bool, file_typed: bool) -> Said {
    let token = token.map(|token| token.trim().to_owned());
    if token_typed && token.as_ref().is_some_and(String::is_empty) {
        return Said::Invalid("--token is empty: omit the flag or pass a token");
    }
    // Scripts use an empty variable to mean unset.
    let token = token.filter(|token| !token.is_empty());
    let file = token_file.filter(|file| !file.as_os_str().is_empty());
    match (token, file) {
        (None, None) => Said::Nothing,
        (Some(token), None) => Said::Token(token),
        (None, Some(file)) => Said::File(file),
        (Some(token), Some(file)) => match (token_typed, file_typed) {
            (true, false) => Said::Token(token),
            (false, true) => Said::File(file),
            (true, true) => {
                Said::Invalid("--token and --token-file conflict: pass only one of them")
            }
            (false, false) => Said::Invalid(
                "DRIGS_TOKEN and DRIGS_TOKEN_FILE are both set: unset one of them, or pass --token-file",
            ),
        },
    }
}

/// Omits the token, to keep it out of logs.
impl<const GLOBAL: bool> fmt::Debug for Secret<GLOBAL> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Said::Nothing => f.write_str("Nothing"),
            Said::Token(_) => f.write_str("Token(…)"),
            Said::File(file) => f.debug_tuple("File").field(file).finish(),
            Said::Invalid(why) => f.debug_tuple("Invalid").field(why).finish(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(token: (&str, bool), file: (&str, bool), expected: &str) {
        let flags = Flags {
            token: (token != ("", false)).then(|| token.0.to_owned()),
            token_file: (!file.0.is_empty()).then(|| PathBuf::from(file.0)),
        };
        assert_eq!(format!("{:?}", Secret::<false>(said(flags, token.1, file.1))), expected);
    }

    #[test]
    fn a_flag_holds_against_a_variable() {
        let (flag, variable) = (true, false);
        check(("", variable), ("", variable), "Nothing");
        check((" ", variable), ("", variable), "Nothing");
        check(("s3cret", variable), ("", variable), "Token(…)");
        check(("s3cret", variable), ("f", flag), "File(\"f\")");
        check(("s3cret", flag), ("f", variable), "Token(…)");
        check((" ", variable), ("f", variable), "File(\"f\")");
    }

    #[test]
    fn two_at_once_are_refused() {
        let both = "--token and --token-file conflict: pass only one of them";
        check(("s3cret", true), ("f", true), &format!("Invalid({both:?})"));
        let both = "DRIGS_TOKEN and DRIGS_TOKEN_FILE are both set: unset one of them, or pass --token-file";
        check(("s3cret", false), ("f", false), &format!("Invalid({both:?})"));
        let empty = "--token is empty: omit the flag or pass a token";
        check((" ", true), ("", false), &format!("Invalid({empty:?})"));
    }
}
