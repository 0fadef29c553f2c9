//! Completes a job that runs a project: its default flags, its files and its dependency file.

use std::path::Path;

use drigs_client::spec::{Draft, InputError, Span, SpecFlags, dependency_file};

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
    Ok(draft.over(defaults))
}

/// If the job is a project that has no uploaded files yet, selects the directory and finds its dependency file.
pub fn select(draft: &mut Draft, directory: &str) -> Result<(), InputError> {
    if !draft.is_project() || draft.remote.files.is_some() {
        return Ok(());
    }
    let dir = Path::new(directory);
    let span = dependency_file::complete(draft, dir)?;
    let file = draft.project.file.clone();
    let lock = file.as_ref().and_then(|file| dependency_file::lock_of(dir, file));
    // Git often ignores lock files and the pinned Python version.
    let python = Some(String::from(".python-version")).filter(|name| dir.join(name).is_file());
    let needed = [file, lock, python];
    draft.files.extend([String::from(".")].into_iter().chain(needed.into_iter().flatten()));
    draft.places.entry("files").or_insert(span);
    Ok(())
}
