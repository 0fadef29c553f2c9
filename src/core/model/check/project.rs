//! Validation of a job's environment, setup command and datasets, and of new datasets.

use std::path::Path;

use super::{
    Check, check_path, invalid,
    remote::{check_list, check_relative_path},
};
use crate::model::{
    DatasetSource, DatasetUse, DependencyFormat, Environment, GitHistory, JobSpec, NewDataset,
    PackageManager, Project, cluster::dataset::is_dataset_name,
};

const MAX_DATASETS: usize = 16;
/// Maximum number of extras, and of additional packages.
const MAX_PACKAGES: usize = 256;
const MAX_REQUIREMENT: usize = 1024;
/// Maximum length of a setup command or a dataset's command, in bytes.
const MAX_COMMAND: usize = 8 << 10;

impl JobSpec {
    pub(crate) fn check_project(&self) -> Check {
        let Some(project) = &self.project else { return Ok(()) };
        if let Some(environment) = &project.environment {
            if self.uses_container() {
                let message = "an environment is built on the worker, so it cannot be combined with a container; use --no-project --files . and the image's packages";
                return invalid("project", message);
            }
            if !self.has_files() {
                let message = "an environment is built from the job's files; upload them with POST /v1/files, and set `files_handle`";
                return invalid("project", message);
            }
            check_options(environment)?;
            if let Some(file) = &environment.file {
                check_relative_path("project_file", file)?;
                if DependencyFormat::of(file).is_none() {
                    let names = DependencyFormat::NAMES;
                    return invalid("project_file", format!("`{file}` is not {names}"));
                }
            }
        }
        if let Some(command) = &project.setup {
            if self.uses_container() {
                let message = "a setup command runs on the worker, so it cannot be combined with a container; put it into the image or the job's command";
                return invalid("setup", message);
            }
            check_command("setup", command)?;
        }
        project.git.iter().try_for_each(|git| check_commit(&git.commit))?;
        check_texts("files_left_out", &project.left_out, Project::MAX_LEFT_OUT, Project::MAX_NAME)?;
        let added = &project.added_files;
        check_texts("files_added", added, Project::MAX_ADDED_FILES, Project::MAX_NAME)?;
        project.git.iter().flat_map(|it| &it.history).try_for_each(check_history)?;
        let variables = Vec::from_iter(project.datasets.iter().map(DatasetUse::variable));
        let mut numbered = variables.iter().take(MAX_DATASETS).enumerate();
        if let Some((_, name)) = numbered.find(|(at, it)| variables[..*at].contains(it)) {
            let message = format!("two datasets would set ${name}; a job can use each name once");
            return invalid("datasets", message);
        }
        check_list("datasets", &variables, MAX_DATASETS)?;
        project.datasets.iter().try_for_each(|dataset| self.check_dataset_dir(dataset))
    }

    fn check_dataset_dir(&self, dataset: &DatasetUse) -> Check {
        check_name(&dataset.reference.name)?;
        let Some(dir) = &dataset.dir else { return Ok(()) };
        let variable = dataset.variable();
        let mut others = self.project().datasets.iter().filter(|it| it.variable() != variable);
        if others.any(|it| it.dir.as_ref().is_some_and(|it| Path::new(dir).starts_with(it))) {
            return invalid("datasets", format!("`{dir}` is in another dataset's directory"));
        }
        let problem = match dataset.link() {
            None if self.uses_container() && !dir.contains(':') => {
                return check_path("datasets", dir);
            }
            None => "only a container can have a dataset at an absolute path, which has no `:`",
            Some(".") => "a dataset cannot replace the working directory",
            Some(_) if self.working_dir.is_some() => {
                "a dataset's directory needs the job's own working directory, and not --chdir"
            }
            Some(link) => return check_relative_path("datasets", link),
        };
        invalid("datasets", format!("{problem}; leave out `={dir}`, and read ${variable}"))
    }
}

impl NewDataset {
    /// # Errors
    /// The name or the source is invalid.
    pub fn check(&self) -> Check {
        check_name(&self.name)?;
        if self.contents.len() > crate::model::Dataset::MAX_CONTENTS {
            return invalid(
                "contents",
                "the list of the dataset's files exceeds the limit of 64 KiB",
            );
        }
        match &self.source {
            DatasetSource::Stored { path, .. } if path.is_empty() => Ok(()),
            DatasetSource::Stored { path, .. } => check_relative_path("path", path),
            DatasetSource::Command(command) => check_command("command", command),
            DatasetSource::Path(path) if path.contains(':') => {
                invalid("path", "a container cannot mount a path with `:`; use a link to it")
            }
            DatasetSource::Path(path) => check_path("path", path),
        }
    }
}

fn check_options(environment: &Environment) -> Check {
    let Environment { file, python, extras, with, .. } = environment;
    let manager = file.as_deref().and_then(DependencyFormat::of).map(DependencyFormat::manager);
    for (field, texts) in [("python", python.as_slice()), ("extras", extras), ("with", with)] {
        check_texts(field, texts, MAX_PACKAGES, MAX_REQUIREMENT)?;
        if !texts.is_empty() && field != "with" && manager == Some(PackageManager::Pixi) {
            return invalid(
                field,
                "a conda environment has no extras, and takes its Python only from its file; change that, or choose another with --project-file",
            );
        }
        if let Some(text) = texts.iter().find(|it| it.starts_with('-')) {
            return invalid(
                field,
                format!(
                    "`{text}` is an option; set uv's options as variables, such as -e UV_INDEX=URL"
                ),
            );
        }
    }
    match extras
        .iter()
        .find(|it| !it.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)))
    {
        Some(name) => invalid(
            "extras",
            format!("`{name}` is not a name of letters, digits, `-`, `_` and `.`"),
        ),
        None => Ok(()),
    }
}

fn check_commit(commit: &str) -> Check {
    match matches!(commit.len(), 40 | 64) && commit.chars().all(|c| c.is_ascii_hexdigit()) {
        true => Ok(()),
        false => invalid("git_commit", "must be a full commit hash"),
    }
}

fn check_history(history: &GitHistory) -> Check {
    let paths = Vec::from_iter(history.submodules.keys().cloned());
    check_texts("git_history", &paths, GitHistory::MAX_SUBMODULES, Project::MAX_NAME)?;
    for (path, git) in &history.submodules {
        check_relative_path("git_history", path)?;
        check_commit(&git.commit)?;
        if git.history.as_ref().is_some_and(|it| !it.submodules.is_empty()) {
            return invalid("git_history", "list nested submodules beside their parents");
        }
        git.history.iter().try_for_each(check_history)?;
    }
    if history.commits > GitHistory::MAX_COMMITS {
        return invalid("git_history", format!("the limit is {} commits", GitHistory::MAX_COMMITS));
    }
    let names =
        Vec::from_iter(history.tags.iter().map(|it| &it.name).chain(&history.branch).cloned());
    check_texts("git_history", &names, GitHistory::MAX_TAGS + 1, Project::MAX_NAME)
}

fn check_texts(
    field: &'static str,
    texts: &[String],
    max_count: usize,
    max_length: usize,
) -> Check {
    if texts.len() > max_count {
        return invalid(field, format!("{} values exceed the limit of {max_count}", texts.len()));
    }
    match texts
        .iter()
        .any(|it| it.trim().is_empty() || it.len() > max_length || it.contains(char::is_control))
    {
        true => invalid(
            field,
            format!("a value must have 1 to {max_length} bytes, and no control characters"),
        ),
        false => Ok(()),
    }
}

fn check_name(name: &str) -> Check {
    match is_dataset_name(name) {
        true => Ok(()),
        false => invalid(
            "datasets",
            "a dataset's name has up to 63 lowercase letters, digits, `-` and `_`, and starts with a letter or digit",
        ),
    }
}

fn check_command(field: &'static str, command: &str) -> Check {
    if command.trim().is_empty() || command.contains('\0') {
        return invalid(field, "the command is empty or contains a NUL byte");
    }
    match command.len() > MAX_COMMAND {
        true => invalid(field, "the command is longer than the limit of 8K; call a script instead"),
        false => Ok(()),
    }
}
