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
    if draft.project.file.is_some() {
        defaults.project.enabled = None;
    }
    defaults.project.enabled.get_or_insert(true);
    defaults.places.entry("project").or_insert(span);
    Ok(draft.over_defaults(defaults))
}

/// If the job is a project that has no uploaded files yet, selects the directory and finds its dependency file. Returns warnings.
pub fn select(draft: &mut Draft, directory: &str) -> Result<Vec<String>, InputError> {
    if !draft.is_project() || draft.remote.files.is_some() {
        return Ok(Vec::new());
    }
    let dir = Path::new(directory);
    let span = dependency_file::complete(draft, dir)?;
    let file = draft.project.file.clone();
    let lock = file.as_ref().and_then(|file| dependency_file::lock_of(dir, file));
    // Git often ignores lock files and the pinned Python version.
    let python = Some(String::from(".python-version")).filter(|name| dir.join(name).is_file());
    let unlocked = file.as_deref().filter(|_| lock.is_none());
    let warnings = unlocked.map(|file| outside_files(dir, file)).unwrap_or_default();
    let needed = [file, lock, python];
    draft.files.extend([String::from(".")].into_iter().chain(needed.into_iter().flatten()));
    draft.places.entry("files").or_insert(span);
    Ok(warnings)
}

/// Warns about the files above `dir`, up to the root of its Git repository, that uv would use here but not on a worker.
fn outside_files(dir: &Path, file: &str) -> Vec<String> {
    let names: &[&str] = match DependencyFormat::of(file) {
        Some(DependencyFormat::UvProject) => &["uv.lock", "uv.toml", ".python-version"],
        Some(DependencyFormat::Script | DependencyFormat::Requirements) => {
            &["uv.toml", ".python-version"]
        }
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
