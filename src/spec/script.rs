//! Parses job scripts with `#DRIGS` or `#SBATCH` directives. The script is stored in the job, so it needs no shared file system
//! and later edits have no effect.

use crate::model::{
    Bytes, JobSpec,
    submit_context::script::{ScriptCommand, normalize},
};
use crate::spec::{
    Draft, InputError, MAX_TEXT, Span, SpecFlags,
    builder::Environment,
    sbatch,
    slurm::{self, Slurm},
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
    read_script_with(file, text, args, environment, &mut |words, _| words)
}

/// Parses a job script like [`read_script`], but lets the caller handle some `#SBATCH` options itself. The callback `select`
/// receives the words of each `#SBATCH` line, and returns the words that this function should still translate to DRIGS flags.
pub fn read_script_with(
    file: &str,
    text: &str,
    args: &[String],
    environment: Environment<'_>,
    select: &mut dyn FnMut(Vec<String>, &Span) -> Vec<String>,
) -> Result<Script, InputError> {
    if text.len() > MAX_TEXT.min(JobSpec::MAX_WORD) {
        let size = Bytes(text.len() as u64);
        return Err(Span::new(file).error(format!("the script is {size}; the limit is 128K")));
    }
    let text = &normalize(text);
    let name = file.rsplit('/').next().unwrap_or(file);
    let mut script = Script { draft: Draft::default(), warnings: Vec::new() };
    let mut slurm: Option<Slurm> = None;
    for (span, kind, words) in split_directives(file, text)? {
        let words = match kind {
            Directive::Drigs => {
                let warnings = SpecFlags::from_directive(&words, &span)?.warnings().into_iter();
                script.warnings.extend(warnings.map(|warning| format!("{span}: {warning}")));
                words
            }
            Directive::Sbatch => {
                let translated = sbatch::translate(&select(words, &span));
                let slurm = slurm.get_or_insert_default();
                slurm.tasks = translated.tasks.or(slurm.tasks);
                slurm.tasks_per_node = translated.tasks_per_node.or(slurm.tasks_per_node);
                let warnings = translated.warnings.into_iter();
                script.warnings.extend(warnings.map(|warning| format!("{span}: {warning}")));
                translated.flags
            }
        };
        let flags = SpecFlags::from_directive(&words, &span)?;
        let at = |flag: &'static str| Span::new(format!("{span}: {flag}"));
        // As in Slurm, a later directive overrides an earlier one.
        script.draft = flags.into_draft(environment, at)?.over(script.draft);
    }
    if let Some(slurm) = &mut slurm {
        slurm.reads_tasks = slurm::reads_tasks(text);
        let warnings = slurm::warnings(text).into_iter();
        script.warnings.extend(warnings.map(|(line, warning)| format!("{file}:{line}: {warning}")));
    }
    script.draft.slurm = slurm;
    script.draft.name.get_or_insert_with(|| name.to_owned());
    script.draft.command = Some(ScriptCommand { name, text, args }.encode());
    script.draft.places.insert("command", Span::new(file));
    Ok(script)
}

/// Translates `sbatch` options that have a DRIGS flag. Also returns warnings about the options and values that are ignored.
pub fn read_sbatch_options(
    words: &[String],
    span: &Span,
) -> Result<(Draft, Vec<String>), InputError> {
    let translated = sbatch::translate(words);
    let flags = SpecFlags::from_directive(&translated.flags, span)?;
    Ok((flags.into_draft(&|_| None, |_| span.clone())?, translated.warnings))
}

enum Directive {
    Drigs,
    Sbatch,
}

/// Splits the directives into words, with shell quoting and comments.
fn split_directives(
    file: &str,
    text: &str,
) -> Result<Vec<(Span, Directive, Vec<String>)>, InputError> {
    let mut count = 0;
    let split = |(number, kind, rest)| {
        let span = Span::new(format!("{file}:{number}"));
        let words = shlex::split(rest).ok_or_else(|| span.error("unclosed quote"))?;
        count += 1 + words.len();
        if count > MAX_DIRECTIVE_WORDS {
            return Err(span.error(format!(
                "the script's directives have more than {MAX_DIRECTIVE_WORDS} words; move long lists into a job file"
            )));
        }
        Ok((span, kind, words))
    };
    directives(text).map(split).collect()
}

/// Returns the directives with their line numbers. As in Slurm, directives after the first command are ignored.
fn directives(text: &str) -> impl Iterator<Item = (usize, Directive, &str)> {
    let head = text.lines().enumerate().take_while(|(_, line)| {
        let line = line.trim_start();
        line.is_empty() || line.starts_with('#')
    });
    head.filter_map(|(number, line)| {
        let directive = |name| {
            let rest: &str = line.strip_prefix(name)?;
            (rest.is_empty() || rest.starts_with([' ', '\t'])).then_some(rest)
        };
        let drigs = directive("#DRIGS").map(|rest| (number + 1, Directive::Drigs, rest));
        drigs.or_else(|| Some((number + 1, Directive::Sbatch, directive("#SBATCH")?)))
    })
}
