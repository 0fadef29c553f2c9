//! Completes a job that runs a project: its default flags, its files and its dependency file.

use std::path::Path;

use drigs_client::spec::{Draft, InputError, Span, SpecFlags, dependency_file};
use drigs_core::model::DependencyFormat;

/// Adds the flags of the directory's `[tool.drigs]` table below those of `draft`. The table also turns `--project` on.
pub fn with_defaults(draft: Draft, directory: &str) -> Result<Draft, InputError> {
    let span = Span::new("pyproject.toml, [tool.drigs]");
    let words =
        dependency_file::default_flags(Path::new(directory)).map_err(|it| span.error(it))?;
    let Some(words) = words else { return Ok(draft) };
    let environment = |name: &str| std::env::var(name).ok();
    let flags = SpecFlags::from_directive(&words, &span)?;
    let mut defaults = flags.into_draft(&environment, |_| span.clone())?;
    if draft.is_project() {
        defaults.project.enabled = None;
    }
    defaults.project.enabled.get_or_insert(true);
    defaults.remote.optional_artifacts = (!defaults.remote.artifacts.is_empty()).then_some(true);
    defaults.places.entry("project").or_insert(span);
    Ok(draft.over_defaults(defaults))
}

/// If the job is a project that has no uploaded files yet, selects the directory and finds its dependency file. Returns a note
/// on that choice, and warnings.
pub fn select(
    draft: &mut Draft,
    directory: &str,
) -> Result<Option<(String, Vec<String>)>, InputError> {
    if !draft.is_project() || draft.remote.files.is_some() {
        return Ok(None);
    }
    let dir = Path::new(directory);
    let choice = dependency_file::complete(draft, dir)?;
    let file = draft.project.file.clone();
    let lock = file.as_ref().and_then(|file| dependency_file::lock_of(dir, file));
    // Git often ignores lock files and the pinned Python version.
    let python = Some(String::from(".python-version")).filter(|name| dir.join(name).is_file());
    let unlocked = file.as_deref().filter(|_| lock.is_none());
    let mut warnings = unlocked.map(|file| outside_files(dir, file)).unwrap_or_default();
    if dependency_file::Manifest::read(dir, "").is_ok_and(|it| it.has_version_root_above()) {
        warnings.push(String::from("the package takes its version from a repository above this directory, which the worker does not get; submit from there, and name this directory with --project-file"));
    }
    let note = choice.to_string();
    draft.files.extend([String::from(".")].into_iter().chain(choice.used).chain(python));
    draft.places.entry("files").or_insert(choice.span);
    Ok(Some((note, warnings)))
}

/// Warns about the files above `dir`, up to the root of its Git repository, that uv would use here but not on a worker.
fn outside_files(dir: &Path, file: &str) -> Vec<String> {
    let names: &[&str] = match DependencyFormat::of(file) {
        Some(DependencyFormat::UvProject) => &["uv.lock", "uv.toml", ".python-version"],
        Some(
            DependencyFormat::Script
            | DependencyFormat::Requirements
            | DependencyFormat::Setuptools,
        ) => &["uv.toml", ".python-version"],
        _ => &[],
    };
    let depth = dir.ancestors().position(|it| it.join(".git").exists());
    let searched = dir.ancestors().take(depth.map_or(usize::MAX, |it| it + 1));
    let warning = |name: &&str| {
        let above = searched.clone().find(|it| it.join(name).is_file()).filter(|it| *it != dir)?;
        let (unused, file) = (above.join(name), dir.strip_prefix(above).ok()?.join(file));
        Some(format!(
            "{} is outside this directory, so the worker does not get it; to use it, submit from there with --project-file {}",
            unused.display(),
            file.display()
        ))
    };
    names.iter().filter_map(warning).collect()
}
