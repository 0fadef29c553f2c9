//! Parses job flags from the command line and from `#DRIGS` lines. [`fields`](super::fields) declares the flags.

use std::collections::BTreeMap;

use clap::{ArgMatches, Args, Command, FromArgMatches, error::ErrorKind, parser::ValueSource};

use crate::spec::{
    Draft, InputError, Span,
    builder::{Environment, Flag},
    fields::FIELDS,
    names::{self, Ids},
    value,
};

/// The values of the job flags that a user gave, by flag name.
#[derive(Clone, Debug, Default)]
pub struct SpecFlags(BTreeMap<&'static str, Vec<String>>);

/// Returns every job flag, paired with the name of the job setting that it sets.
fn flags() -> impl Iterator<Item = (&'static str, &'static Flag<Draft>)> {
    FIELDS.iter().flat_map(|field| field.flags.iter().map(|flag| (field.name, flag)))
}

/// Adds the job flags to `command`. With `allows_names`, they may name jobs; see [`SpecFlags::with_ids`].
fn add_flags(command: Command, allows_names: bool) -> Command {
    command.args(flags().map(|(_, flag)| {
        // Only checks the syntax: the submitter's environment is not known until `into_draft`.
        let check = move |text: &str| {
            let replaced = names::replace(flag.name, text, &mut |_| String::from("1"));
            let text = replaced.as_deref().filter(|_| allows_names).unwrap_or(text);
            (flag.set)(&mut Draft::default(), text, &|_| Some(String::new()))
        };
        flag.arg.clone().value_parser(check)
    }))
}

impl Args for SpecFlags {
    fn augment_args(command: Command) -> Command {
        add_flags(command, true)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SpecFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = SpecFlags::default();
        flags.update_from_arg_matches(matches).map(|()| flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for (_, Flag { name, .. }) in flags() {
            if matches.value_source(name) == Some(ValueSource::CommandLine) {
                let values = matches.get_raw(name).into_iter().flatten();
                self.0.insert(name, values.map(|it| it.to_string_lossy().into_owned()).collect());
            }
        }
        Ok(())
    }
}

impl SpecFlags {
    /// Parses the flags on one directive line of a job script, such as `#DRIGS --gpus 2`. `span` is the line's location, for
    /// errors.
    pub fn from_directive(words: &[String], span: &Span) -> Result<SpecFlags, InputError> {
        SpecFlags::parse(words, span, false)
    }

    /// Like [`Self::from_directive`]. With `allows_names`, the flags may name jobs.
    pub(super) fn parse(
        words: &[String],
        span: &Span,
        allows_names: bool,
    ) -> Result<SpecFlags, InputError> {
        add_flags(Command::new("drigs").no_binary_name(true).disable_help_flag(true), allows_names)
            .try_get_matches_from(words)
            .and_then(|matches| Self::from_arg_matches(&matches))
            .map_err(|error| span.error(one_line_error(&error)))
    }

    /// Replaces the names of jobs by their IDs.
    pub fn with_ids(&self, ids: Ids<'_>) -> SpecFlags {
        let mut flags = self.clone();
        for (flag, values) in &mut flags.0 {
            for text in values {
                *text = names::replace(flag, text, ids).unwrap_or_else(|| std::mem::take(text));
            }
        }
        flags
    }

    /// Returns a warning for each size that is so small that its unit is probably missing.
    pub fn warnings(&self) -> Vec<String> {
        let sizes = flags()
            .filter(|(_, flag)| flag.arg.get_value_names().is_some_and(|it| it[0] == "SIZE"));
        let warning = |name: &str| value::missing_unit(name, self.0.get(name)?.last()?);
        sizes.filter_map(|(_, flag)| warning(flag.name)).collect()
    }

    /// Converts the flags to job settings, in the order in which the flags are declared. `span` returns a flag's location for
    /// errors.
    ///
    /// # Errors
    /// A variable that `--env` or `--export` should copy is not set.
    pub fn into_draft(
        self,
        environment: Environment<'_>,
        span: impl Fn(&'static str) -> Span,
    ) -> Result<Draft, InputError> {
        let mut draft = Draft::default();
        for (field, flag) in flags() {
            for text in self.0.get(flag.name).into_iter().flatten() {
                let span = span(flag.name);
                (flag.set)(&mut draft, text, environment).map_err(|message| span.error(message))?;
                draft.places.insert(field, span);
            }
        }
        Ok(draft)
    }
}

/// Formats a clap error as one line, with the flag, the problem and any suggestion.
pub fn one_line_error(error: &clap::Error) -> String {
    use clap::error::{ContextKind, ContextValue};
    let flag = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(flag)) => {
            flag.split([' ', '=']).next().map(|it| it.trim_matches(['<', '>', '[', ']', '.']))
        }
        _ => None,
    };
    if let (ErrorKind::ValueValidation, Some(flag), Some(source)) =
        (error.kind(), flag, std::error::Error::source(error))
    {
        return format!("{flag}: {source}");
    }
    if let (ErrorKind::InvalidValue, Some(flag), Some(ContextValue::Strings(known))) =
        (error.kind(), flag, error.get(ContextKind::ValidValue))
        && !known.is_empty()
    {
        let known = known.join(", ");
        return match error.get(ContextKind::InvalidValue) {
            Some(ContextValue::String(value)) if !value.is_empty() => {
                format!("{flag}: `{value}` is not one of {known}")
            }
            _ => format!("{flag}: expected one of {known}"),
        };
    }
    let rendered = error.to_string();
    let mut lines = rendered.lines().map(str::trim).filter(|line| !line.is_empty());
    let first = lines.next().unwrap_or_default().trim_start_matches("error: ").to_owned();
    let named: Vec<&str> = rendered
        .lines()
        .skip(1)
        .take_while(|line| !line.trim().is_empty())
        .map(str::trim)
        .collect();
    let first = match first.ends_with(':') && !named.is_empty() {
        true => format!("{first} {}", named.join(", ")),
        false => first,
    };
    let tips = rendered.lines().filter_map(|line| line.trim().strip_prefix("tip: "));
    let tips = tips.filter(|tip| !tip.starts_with("to pass"));
    tips.fold(first, |all, tip| format!("{all}; {tip}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Schedulers disagree on the unit of a bare number (CoBrALab/qbatch#245).
    #[test]
    fn a_small_size_without_a_unit_causes_a_warning() {
        for (line, expected) in [
            ("--gpu-mem 24", &["24G"][..]),
            ("--mem=16 --shm-size 0.5", &["16G", "0.5G"]),
            ("--mem 4000 --gpu-mem 24M --shm-size 1G -c 4", &[]),
            ("--gpu-mem 0", &[]),
        ] {
            let words = Vec::from_iter(line.split(' ').map(String::from));
            let warnings =
                SpecFlags::from_directive(&words, &Span::new("test")).unwrap().warnings();
            let hints =
                warnings.iter().filter_map(|it| it.split_once("mean ")?.1.split('?').next());
            assert_eq!(Vec::from_iter(hints), expected, "{line}");
        }
    }
}
