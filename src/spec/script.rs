//! Parses job scripts with `#DRIGS` or `#SBATCH` directives. The script is stored in the job, so it needs no shared file system
//! and later edits have no effect.

mod sbatch;
mod slurm;

pub use self::slurm::Slurm;
use crate::model::{
    Bytes, JobSpec,
    submit_context::script::{ScriptCommand, normalize},
};
use crate::spec::{Draft, Fault, MAX_TEXT, Place, SpecFlags, flags::Environment};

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
) -> Result<Script, Fault> {
    if text.len() > MAX_TEXT.min(JobSpec::MAX_WORD) {
        let size = Bytes(text.len() as u64);
        return Err(Place::new(file).fault(format!("the script is {size}; the limit is 128K")));
    }
    let text = &normalize(text);
    let name = file.rsplit('/').next().unwrap_or(file);
    let mut script = Script { draft: Draft::default(), warnings: Vec::new() };
    let mut slurm: Option<Slurm> = None;
    for (number, line) in directives(text) {
        let place = Place::new(format!("{file}:{number}"));
        let words = match line {
            Line::Drigs(rest) => words_of(rest, &place)?,
            Line::Sbatch(rest) => {
                let translated = sbatch::translate(&words_of(rest, &place)?);
                let slurm = slurm.get_or_insert_default();
                slurm.tasks = translated.tasks.or(slurm.tasks);
                slurm.tasks_per_node = translated.tasks_per_node.or(slurm.tasks_per_node);
                let warnings = translated.warnings.into_iter();
                script.warnings.extend(warnings.map(|warning| format!("{place}: {warning}")));
                translated.flags
            }
        };
        let flags = SpecFlags::from_directive(&words, &place)?;
        let at = |flag: &'static str| Place::new(format!("{place}: {flag}"));
        // As in Slurm, a later directive overrides an earlier one.
        script.draft = flags.into_draft(environment, at)?.over(script.draft);
    }
    if let Some(slurm) = &mut slurm {
        slurm.reads_tasks = slurm::reads_tasks(text);
        let missed = slurm::missed(text).into_iter();
        script.warnings.extend(missed.map(|(line, what)| format!("{file}:{line}: {what}")));
    }
    script.draft.slurm = slurm;
    script.draft.name.get_or_insert_with(|| name.to_owned());
    script.draft.command = Some(ScriptCommand { name, text, args }.encode());
    script.draft.places.insert("command", Place::new(file));
    Ok(script)
}

enum Line<'a> {
    Drigs(&'a str),
    Sbatch(&'a str),
}

/// Returns the directives with their line numbers. As in Slurm, directives after the first command are ignored.
fn directives(text: &str) -> impl Iterator<Item = (usize, Line<'_>)> {
    let head = text.lines().enumerate().take_while(|(_, line)| {
        let line = line.trim_start();
        line.is_empty() || line.starts_with('#')
    });
    head.filter_map(|(number, line)| {
        let directive = |name| {
            let rest: &str = line.strip_prefix(name)?;
            (rest.is_empty() || rest.starts_with([' ', '\t'])).then_some(rest)
        };
        let line = directive("#DRIGS").map(Line::Drigs);
        let line = line.or_else(|| directive("#SBATCH").map(Line::Sbatch))?;
        Some((number + 1, line))
    })
}

/// Splits a directive into words, with shell quoting and comments.
fn words_of(rest: &str, place: &Place) -> Result<Vec<String>, Fault> {
    shlex::split(rest).ok_or_else(|| place.fault("unclosed quote"))
}
