//! Parses job scripts and their `#DRIGS` directives. The script is stored in the job, so it needs no shared file system
//! and later edits have no effect.

use crate::spec::{
    Draft, InputError, MAX_TEXT, Span, SpecFlags,
    builder::Environment,
    names::Ids,
    sbatch::{directives, getopt::Setting, mail},
};
use drigs_core::model::{
    Bytes, JobSpec,
    submit_context::script::{ScriptCommand, normalize},
};

/// Maximum number of words in all directives of a script, counting each `#DRIGS` too.
const MAX_DIRECTIVE_WORDS: usize = 2000;

/// A parsed job script, with warnings for the user.
#[derive(Clone, Debug)]
pub struct Script {
    pub draft: Draft,
    pub warnings: Vec<String>,
}

/// Parses a job script that will run with `args`. `file` is the name used in errors.
///
/// # Errors
/// The script is too large, or a directive is invalid.
pub fn read_script(
    file: &str,
    text: &str,
    args: &[String],
    environment: Environment<'_>,
) -> Result<Script, InputError> {
    read(file, text, args, environment, None)
}

/// Like [`read_script`], and accepts the names of jobs in `#DRIGS` lines.
///
/// # Errors
/// The same as for [`read_script`].
pub fn read_script_with_ids(
    file: &str,
    text: &str,
    args: &[String],
    environment: Environment<'_>,
    ids: Ids<'_>,
) -> Result<Script, InputError> {
    read(file, text, args, environment, Some(ids))
}

fn read(
    file: &str,
    text: &str,
    args: &[String],
    environment: Environment<'_>,
    mut ids: Option<Ids<'_>>,
) -> Result<Script, InputError> {
    if text.len() > MAX_TEXT.min(JobSpec::MAX_WORD) {
        let size = Bytes(text.len() as u64);
        return Err(Span::new(file).error(format!("the script is {size}; the limit is 128K")));
    }
    let text = &normalize(text);
    let name = file.rsplit('/').next().unwrap_or(file);
    let mut script = Script { draft: Draft::default(), warnings: Vec::new() };
    let mut word_count = 0;
    for (number, line) in directives::header(text) {
        let span = Span::new(format!("{file}:{number}"));
        let mut count = |words: usize| {
            word_count += 1 + words;
            match word_count > MAX_DIRECTIVE_WORDS {
                true => Err(span.error(format!(
                    "the script's directives have more than {MAX_DIRECTIVE_WORDS} words; move long lists into a job file"
                ))),
                false => Ok(()),
            }
        };
        let Some(rest) = drigs_directive(line) else { continue };
        let words = shlex::split(rest).ok_or_else(|| span.error("unclosed quote"))?;
        count(words.len())?;
        let flags = SpecFlags::parse(&words, &span, ids.is_some())?;
        script
            .warnings
            .extend(flags.warnings().into_iter().map(|warning| format!("{span}: {warning}")));
        let flags = match ids.as_mut() {
            Some(ids) => flags.with_ids(ids),
            None => SpecFlags::from_directive(&words, &span)?,
        };
        let at = |flag: &'static str| Span::new(format!("{span}: {flag}"));
        // As in Slurm, a later directive overrides an earlier one.
        script.draft = flags.into_draft(environment, at)?.over(script.draft);
    }
    script.draft.name.get_or_insert_with(|| name.to_owned());
    script.draft.command = Some(ScriptCommand { name, text, args }.encode());
    script.draft.places.insert("command", Span::new(file));
    Ok(script)
}

/// Translates one of the mail options of `sbatch`. Also returns warnings about the parts of its value that are ignored.
pub fn read_mail_option(
    setting: &Setting,
    span: &Span,
) -> Result<(Draft, Vec<String>), InputError> {
    let translated = mail::translate(setting);
    let flags = SpecFlags::from_directive(&translated.flags, span)?;
    Ok((flags.into_draft(&|_| None, |_| span.clone())?, translated.warnings))
}

/// Returns the flags of a `#DRIGS` line, or `None` for any other line.
pub fn drigs_directive(line: &str) -> Option<&str> {
    line.strip_prefix("#DRIGS").filter(|rest| rest.is_empty() || rest.starts_with([' ', '\t']))
}
