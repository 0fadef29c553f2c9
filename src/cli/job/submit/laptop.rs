//! Keeps a laptop's paths out of its jobs. `python/drigs/laptop.py` has the same rules.

use std::{
    env,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use super::files::possible_paths;
use crate::context::platform::NO_EXPORT_ALL;
use drigs_client::spec::{self, Draft, InputError, Span, SubmitContext};
use drigs_core::model::submit_context::{
    self, Export, PROJECT_PATH, SCRIPT, STDIN_SCRIPT, SUBMIT_DIR,
};
use drigs_core::model::{
    JobSpec,
    exports::{self, LeftBehind},
    own_directory::project_path,
};

const SEND_FILES: &str = "to send this directory, add --project or --files .; to use files that the workers have, name their directory with --chdir";

/// The paths of this machine that a job must not name.
#[derive(Clone, Debug)]
pub struct Laptop {
    directory: PathBuf,
    /// The home directory and the active Python environments.
    private_dirs: Vec<String>,
    /// The value of `PATH`.
    search_path: Option<String>,
}

/// Makes the path of a submitted script relative to `directory`. A script outside it counts as one without a file.
pub fn with_relative_script(mut draft: Draft, directory: &str) -> Draft {
    let leaves_directory = |path: &&mut String| path.starts_with('/') || path.contains("../");
    if let Some(path) = draft.env.get_mut(SCRIPT).filter(leaves_directory) {
        let absolute = spec::absolute(path, Some(directory)).unwrap_or_default();
        let inside = Path::new(&absolute).strip_prefix(directory).ok();
        *path = inside.map_or_else(|| STDIN_SCRIPT.to_owned(), |it| format!("./{}", it.display()));
    }
    draft
}

/// Builds the job's spec without the submitter's directory. The draft's files must be selected already.
///
/// # Errors
/// A setting is invalid, or depends on this machine's directory or environment.
pub fn finish(mut draft: Draft, context: &SubmitContext) -> Result<JobSpec, InputError> {
    let error = |field, message: &str| {
        Err(draft.places.get(field).unwrap_or(&Span::new(field)).error(message))
    };
    let is_relative = |path: &Option<String>| path.as_ref().is_some_and(|it| !it.starts_with('/'));
    if draft.export == Some(Export::All) {
        return error("export", NO_EXPORT_ALL);
    }
    if is_relative(&draft.working_dir) {
        let message = "a relative path is on this laptop; give an absolute path on the workers";
        return error("working_dir", message);
    }
    let is_synced = [draft.remote.checkpoint_sync, draft.remote.resumable].contains(&Some(true));
    if is_relative(&draft.checkpoint.dir) && !is_synced {
        let message = "a relative path is on this laptop; add --checkpoint-sync, or give an absolute path on the workers";
        return error("checkpoint_dir", message);
    }
    // Workers find a script's neighbours through this variable, and Slurm scripts change to it.
    let start = match draft.remote.files {
        Some(_) => Some(String::from(".")),
        None => draft.working_dir.clone().filter(|_| draft.container.image.is_none()),
    };
    if let Some(start) = start {
        draft.env.entry(SUBMIT_DIR.to_owned()).or_insert(start);
    }
    draft.finish(&SubmitContext { directory: None, ..context.clone() })
}

/// Records what the leader cannot know without the submitter's directory: the project's path, or that the job has no directory.
pub fn record_directory(spec: &mut JobSpec, directory: &str) {
    if spec.has_files() {
        let depth = spec.subdirectory().map_or(0, |it| it.split('/').count());
        let top =
            Path::new(directory).ancestors().nth(depth).and_then(Path::to_str).unwrap_or(directory);
        spec.env.entry(PROJECT_PATH.to_owned()).or_insert_with(|| project_path(top));
    } else if spec.host_directory().is_none() && !spec.uses_container() && !spec.may_have_own_dir()
    {
        spec.leave_directory_later();
    }
}

impl Laptop {
    /// Describes this process, whose working directory is `directory`.
    pub fn current(directory: &str) -> Laptop {
        let dirs = ["HOME", "VIRTUAL_ENV", "CONDA_PREFIX"].into_iter().flat_map(env::var);
        let dirs = dirs.map(|it| it.trim_end_matches('/').to_owned());
        Laptop {
            directory: PathBuf::from(directory),
            private_dirs: dirs.filter(|it| it.starts_with('/')).collect(),
            search_path: env::var("PATH").ok().filter(|it| !it.is_empty()),
        }
    }

    /// Checks a finished job. Returns a warning if it has neither files nor a directory.
    ///
    /// # Errors
    /// The job names a path of this machine, or a file that it will not get.
    pub fn check(&self, spec: &JobSpec) -> Result<Option<String>, InputError> {
        // Many tools export a path in the home directory, which the job never uses.
        let mut named = spec.clone();
        if LeftBehind::of(&spec.env).is_some() {
            exports::take(&mut named.env);
        }
        let (mut job, stdio) = (spec::to_job_file(&named), &spec.batch().stdio);
        job["execution"]["entrypoint"] = json!(submit_context::display_command(spec));
        job["#SBATCH"] = json!([stdio.stdin, stdio.stdout, stdio.stderr]);
        self.check_setting("", &job)?;
        let captured = submit_context::captured(&spec.env).find(|(name, _)| name == "PATH");
        let search_path = spec.env.get("PATH").or(captured.as_ref().map(|(_, value)| value));
        if search_path.zip(self.search_path.as_ref()).is_some_and(|(it, own)| it.contains(own)) {
            let message = "this laptop's value does not fit a worker; leave the variable out, or give the workers' directories";
            return Err(Span::new("PATH").error(message));
        }
        // Slurm's options resolve relative paths against the working directory.
        let mut mounts = spec.container.iter().flat_map(|it| it.volumes.keys().chain([&it.image]));
        if let Some(path) = mounts.find(|it| self.contains(Path::new(it))) {
            let message = format!("`{path}` is a path on this laptop; give a path on the workers");
            return Err(Span::new("the container").error(message));
        }
        let has_directory = spec.env.contains_key(SUBMIT_DIR)
            || spec.uses_container()
            || (spec.has_empty_directory() && !spec.misses_directory());
        if has_directory && !spec.has_files() {
            return Ok(None);
        }
        let error = |message| Err(Span::new("the command").error(message));
        match self.named_files(spec).find(|it| !has_directory || it.starts_with('/')) {
            Some(file) if has_directory => error(format!(
                "`{file}` is a path on this laptop; give it relative to the current directory"
            )),
            Some(file) => error(format!("`{file}` is a file on this laptop; {SEND_FILES}")),
            None if has_directory => Ok(None),
            None => Ok(Some(format!("the job gets no files from this laptop; {SEND_FILES}"))),
        }
    }

    /// Checks the strings in `value`, which is the part of a job file at `key`.
    fn check_setting(&self, key: &str, value: &Value) -> Result<(), InputError> {
        match value {
            Value::String(text) => match self.private_dirs.iter().find(|it| names(text, it)) {
                Some(dir) => Err(Span::new(key.trim_start_matches('.')).error(format!(
                    "`{dir}` is a directory of this laptop; use --project and relative paths, or a path on the workers"
                ))),
                None => Ok(()),
            },
            Value::Array(items) => items.iter().try_for_each(|it| self.check_setting(key, it)),
            Value::Object(members) => members.iter().try_for_each(|(name, it)| {
                self.check_setting(key, &json!(name))?;
                self.check_setting(&format!("{key}.{name}"), it)
            }),
            Value::Null | Value::Bool(_) | Value::Number(_) => Ok(()),
        }
    }

    /// Whether an absolute path is in the working directory. The root directory does not count, because workers have it too.
    fn contains(&self, path: &Path) -> bool {
        self.directory.parent().is_some() && path.starts_with(&self.directory)
    }

    /// Returns the words of the command that are files below the working directory, except the job's script and artifacts.
    fn named_files<'a>(&'a self, spec: &'a JobSpec) -> impl Iterator<Item = &'a str> {
        let script = spec.env.get(SCRIPT).map(String::as_str);
        let words = submit_context::display_command(spec).into_iter();
        let words = words.filter(move |it| Some(*it) != script).flat_map(possible_paths);
        words.filter(move |word| {
            let path = self.directory.join(word);
            let mut artifacts = spec.remote().artifacts.iter();
            word.contains(['.', '/'])
                && (!word.starts_with('/') || self.contains(&path))
                && path.is_file()
                && !artifacts.any(|it| path.starts_with(self.directory.join(it)))
        })
    }
}

/// Whether `text` has the path `dir`, or one below it.
fn names(text: &str, dir: &str) -> bool {
    let continues_name = |c: char| c.is_alphanumeric() || "._-+".contains(c);
    text.match_indices(dir).any(|(at, _)| {
        !text[..at].ends_with(continues_name) && !text[at + dir.len()..].starts_with(continues_name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_paths_match() {
        let found = |text| names(text, "/Users/ann");
        assert_eq!(
            ["/Users/ann", "--data=/Users/ann/x", "/bin:/Users/ann:/x"].map(found),
            [true; 3]
        );
        assert_eq!(["/Users/anna", "/mnt/Users/ann", "Users/ann"].map(found), [false; 3]);
    }
}
