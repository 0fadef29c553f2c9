//! Parses job scripts with `#DRIGS` or `#SBATCH` directives. The script is stored in the job, so it needs no shared file system
//! and later edits have no effect.

use crate::spec::{
    Draft, InputError, MAX_TEXT, Span, SpecFlags,
    builder::Environment,
    names::Ids,
    sbatch::{
        Mode, Opt, Support,
        directives::{self, Directive},
        flags::translate,
        getopt::Setting,
    },
    slurm::{self, Slurm},
};
use drigs_core::model::{
    Bytes, JobSpec,
    submit_context::script::{ScriptCommand, normalize},
};

/// Maximum number of words in all directives of a script, counting each `#DRIGS` or `#SBATCH` too.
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
    read_script_with(file, text, args, environment, &mut |_, _| true)
}

/// Parses a job script like [`read_script`], but lets the caller handle some `#SBATCH` options itself. The callback `select`
/// receives each option with its location, and returns whether this function should still translate it to DRIGS flags.
pub fn read_script_with(
    file: &str,
    text: &str,
    args: &[String],
    environment: Environment<'_>,
    select: &mut dyn FnMut(&Setting, &Span) -> bool,
) -> Result<Script, InputError> {
    read(file, text, args, environment, select, None)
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
    read(file, text, args, environment, &mut |_, _| true, Some(ids))
}

fn read(
    file: &str,
    text: &str,
    args: &[String],
    environment: Environment<'_>,
    select: &mut dyn FnMut(&Setting, &Span) -> bool,
    mut ids: Option<Ids<'_>>,
) -> Result<Script, InputError> {
    if text.len() > MAX_TEXT.min(JobSpec::MAX_WORD) {
        let size = Bytes(text.len() as u64);
        return Err(Span::new(file).error(format!("the script is {size}; the limit is 128K")));
    }
    let text = &normalize(text);
    let name = file.rsplit('/').next().unwrap_or(file);
    let mut script = Script { draft: Draft::default(), warnings: Vec::new() };
    let mut slurm: Option<Slurm> = None;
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
        let words = if let Some(rest) = drigs_directive(line) {
            let words = shlex::split(rest).ok_or_else(|| span.error("unclosed quote"))?;
            count(words.len())?;
            let warnings = SpecFlags::parse(&words, &span, ids.is_some())?.warnings().into_iter();
            script.warnings.extend(warnings.map(|warning| format!("{span}: {warning}")));
            words
        } else if let Some(mut directive) = Directive::parse(line, &span, Mode::Drigs)? {
            count(directive.word_count)?;
            directive.settings.retain(|setting| select(setting, &span));
            to_flags(directive, &span, slurm.get_or_insert_default(), &mut script.warnings)
        } else {
            continue;
        };
        let flags = match ids.as_mut().filter(|_| drigs_directive(line).is_some()) {
            Some(ids) => SpecFlags::parse(&words, &span, true)?.with_ids(ids),
            None => SpecFlags::from_directive(&words, &span)?,
        };
        let at = |flag: &'static str| Span::new(format!("{span}: {flag}"));
        // As in Slurm, a later directive overrides an earlier one.
        script.draft = flags.into_draft(environment, at)?.over(script.draft);
    }
    if let Some(slurm) = &mut slurm {
        slurm.reads_tasks = ["SLURM_NTASKS", "SLURM_NTASKS_PER_NODE"]
            .iter()
            .any(|name| slurm::reads_variable(text, name));
        let warnings = slurm::warnings(text).into_iter();
        script.warnings.extend(warnings.map(|(line, warning)| format!("{file}:{line}: {warning}")));
    }
    script.draft.slurm = slurm;
    script.draft.name.get_or_insert_with(|| name.to_owned());
    script.draft.command = Some(ScriptCommand { name, text, args }.encode());
    script.draft.places.insert("command", Span::new(file));
    Ok(script)
}

/// Translates an `sbatch` option that has a DRIGS flag. Also returns warnings about the parts of its value that are ignored.
pub fn read_sbatch_option(
    setting: &Setting,
    span: &Span,
) -> Result<(Draft, Vec<String>), InputError> {
    let translated = translate(setting).unwrap_or_default();
    let flags = SpecFlags::from_directive(&translated.flags, span)?;
    Ok((flags.into_draft(&|_| None, |_| span.clone())?, translated.warnings))
}

/// Returns the flags of a `#DRIGS` line, or `None` for any other line.
pub fn drigs_directive(line: &str) -> Option<&str> {
    line.strip_prefix("#DRIGS").filter(|rest| rest.is_empty() || rest.starts_with([' ', '\t']))
}

/// Returns the flags for an `#SBATCH` line. Records its task counts in `slurm`, and adds a warning for each option without a flag.
fn to_flags(
    directive: Directive,
    span: &Span,
    slurm: &mut Slurm,
    warnings: &mut Vec<String>,
) -> Vec<String> {
    warnings.extend(directive.warnings);
    let mut flags = Vec::new();
    for setting in &directive.settings {
        if let Some(translated) = translate(setting) {
            flags.extend(translated.flags);
            warnings.extend(translated.warnings.iter().map(|warning| format!("{span}: {warning}")));
            continue;
        }
        match setting.option {
            Opt::Ntasks => slurm.tasks = setting.value.parse().ok(),
            Opt::NtasksPerNode => slurm.tasks_per_node = setting.value.parse().ok(),
            _ => {}
        }
        let reason = match setting.option.definition().support {
            Support::Accepted => continue,
            Support::Used => "submit the script with `drigs slurm sbatch` to apply it",
            Support::Warned(reason) | Support::Refused(reason) => reason,
        };
        warnings.push(format!("{span}: `--{}` is ignored: {reason}", setting.option.name()));
    }
    flags
}
