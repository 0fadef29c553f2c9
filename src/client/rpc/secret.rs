//! Reads an access token from `--token`, `--token-file` or their environment variables.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, ensure};
use clap::{ArgMatches, Args, Command, Error, FromArgMatches, parser::ValueSource};

use drigs_core::model::text;

/// The `--token` and `--token-file` flags. A flag overrides the environment; giving both flags or both variables is an error. If
/// `GLOBAL` is true, the flags are also accepted after a subcommand.
#[derive(Clone, Default)]
pub struct Secret<const GLOBAL: bool = false>(Source);

#[derive(Clone, Default)]
enum Source {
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
            Source::Nothing => Ok(None),
            Source::Token(token) => Ok(Some(token.clone())),
            Source::File(file) => read_file(file).map(Some),
            Source::Invalid(reason) => Err(anyhow!("{reason}")),
        }
    }
}

/// Reads an access token from a file.
///
/// # Errors
/// The token file is unreadable or empty.
pub fn read_file(file: &Path) -> anyhow::Result<String> {
    let context = || format!("cannot read the token in {}", file.display());
    let text = text::decode(&std::fs::read(file).with_context(context)?);
    let text = text.map_err(|error| anyhow!("the token file {} {error}", file.display()))?;
    let token = text.trim();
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
        let is_flag = |name| matches.value_source(name) == Some(ValueSource::CommandLine);
        Ok(Secret(choose_source(flags, is_flag("token"), is_flag("token_file"))))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn choose_source(
    Flags { token, token_file }: Flags,
    token_is_flag: bool,
    file_is_flag: bool,
) -> Source {
    let token = token.map(|token| token.trim().to_owned());
    if token_is_flag && token.as_ref().is_some_and(String::is_empty) {
        return Source::Invalid("--token is empty: omit the flag or pass a token");
    }
    // Scripts use an empty variable to mean unset.
    let token = token.filter(|token| !token.is_empty());
    let file = token_file.filter(|file| !file.as_os_str().is_empty());
    match (token, file) {
        (None, None) => Source::Nothing,
        (Some(token), None) => Source::Token(token),
        (None, Some(file)) => Source::File(file),
        (Some(token), Some(file)) => match (token_is_flag, file_is_flag) {
            (true, false) => Source::Token(token),
            (false, true) => Source::File(file),
            (true, true) => {
                Source::Invalid("--token and --token-file conflict: pass only one of them")
            }
            (false, false) => Source::Invalid(
                "DRIGS_TOKEN and DRIGS_TOKEN_FILE are both set: unset one of them, or pass --token-file",
            ),
        },
    }
}

/// Debug output omits the token, to keep it out of logs.
impl<const GLOBAL: bool> fmt::Debug for Secret<GLOBAL> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Source::Nothing => f.write_str("Nothing"),
            Source::Token(_) => f.write_str("Token(…)"),
            Source::File(file) => f.debug_tuple("File").field(file).finish(),
            Source::Invalid(reason) => f.debug_tuple("Invalid").field(reason).finish(),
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
        assert_eq!(
            format!("{:?}", Secret::<false>(choose_source(flags, token.1, file.1))),
            expected
        );
    }

    #[test]
    fn a_flag_overrides_a_variable() {
        let (flag, variable) = (true, false);
        check(("", variable), ("", variable), "Nothing");
        check((" ", variable), ("", variable), "Nothing");
        check(("s3cret", variable), ("", variable), "Token(…)");
        check(("s3cret", variable), ("f", flag), "File(\"f\")");
        check(("s3cret", flag), ("f", variable), "Token(…)");
        check((" ", variable), ("f", variable), "File(\"f\")");
    }

    #[test]
    fn conflicting_sources_are_rejected() {
        let both = "--token and --token-file conflict: pass only one of them";
        check(("s3cret", true), ("f", true), &format!("Invalid({both:?})"));
        let both = "DRIGS_TOKEN and DRIGS_TOKEN_FILE are both set: unset one of them, or pass --token-file";
        check(("s3cret", false), ("f", false), &format!("Invalid({both:?})"));
        let empty = "--token is empty: omit the flag or pass a token";
        check((" ", true), ("", false), &format!("Invalid({empty:?})"));
    }
}
