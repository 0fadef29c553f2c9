//! The working directory that a worker makes for a job: the path at which the job sees it, and where in it the command runs.

use std::path::Path;

use crate::model::{
    JobSpec, exports,
    submit_context::{
        CONDA_PREFIX, EMPTY_DIRECTORY, PROJECT_PATH, SUBDIRECTORY, SUBMIT_DIR, VIRTUAL_ENV,
    },
};

/// The directory below which all projects have their paths.
pub const PROJECTS: &str = "/run/drigs-projects";
/// The subdirectory in which a finished attempt has what its command wrote into the parent of its working directory.
pub const PARENT_FILES: &str = ".drigs-parent";
/// The value of [`EMPTY_DIRECTORY`] if the user has asked for that directory.
pub const ASKED: &str = "asked";
/// The value of [`EMPTY_DIRECTORY`] if no worker has the submitter's directory.
pub const MISSING: &str = "missing";
const MAX_NAME_CHARS: usize = 60;

/// Returns the path of the project that its submitter has at `top`. `python/drigs/directory.py` computes the same.
pub fn project_path(top: &str) -> String {
    // FNV-1a: https://www.rfc-editor.org/rfc/rfc9923
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    let hash = top.bytes().fold(0xcbf2_9ce4_8422_2325, step);
    let name = top.rsplit('/').next().unwrap_or_default().chars().take(MAX_NAME_CHARS);
    let name = String::from_iter(name.map(|it| if is_name_char(it) { it } else { '_' }));
    format!("{PROJECTS}/{hash:016x}/{}", if is_name(&name) { &name } else { "project" })
}

/// Container runtimes separate the parts of a mount option with `:` and `,`.
fn is_name_char(it: char) -> bool {
    !it.is_control() && !":,/\\\"".contains(it)
}

fn is_name(text: &str) -> bool {
    !["", ".", ".."].contains(&text) && text.len() < 256 && text.chars().all(is_name_char)
}

impl JobSpec {
    /// Returns the recorded path, if it has the form that [`project_path`] gives. Root creates mounts there.
    pub fn project_path(&self) -> Option<&Path> {
        let path = self.env.get(PROJECT_PATH)?;
        let (hash, name) = path.strip_prefix(PROJECTS)?.strip_prefix('/')?.split_once('/')?;
        let is_hash = hash.len() == 16 && hash.bytes().all(|it| it.is_ascii_hexdigit());
        (is_hash && is_name(name)).then(|| Path::new(path))
    }

    /// Returns the directory of the upload in which the command runs, unless that is its top.
    pub fn subdirectory(&self) -> Option<&str> {
        let is_inside = |it: &&str| it.split('/').all(|it| !["", ".", ".."].contains(&it));
        let path = self.env.get(SUBDIRECTORY).filter(|_| self.has_files())?;
        Some(path.strip_prefix("./").unwrap_or(path)).filter(is_inside)
    }

    /// Makes the job's paths relative to the top of its upload, if they are still relative to its subdirectory. A client marks that
    /// by a leading `./`.
    pub fn rebase_paths(&mut self) {
        let is_marked = self.env.get(SUBDIRECTORY).is_some_and(|it| it.starts_with("./"));
        let Some(dir) = self.subdirectory().filter(|_| is_marked).map(str::to_owned) else {
            return;
        };
        let rebase = |path: &mut String| match path.as_str() {
            "" | "." => path.clone_from(&dir),
            _ if path.starts_with(['/', '$']) => {}
            _ => *path = format!("{dir}/{path}"),
        };
        if let Some(remote) = &mut self.remote {
            remote.artifacts.iter_mut().chain(&mut remote.results).for_each(rebase);
            for input in &mut remote.inputs {
                rebase(input.dest.get_or_insert_with(|| format!("inputs/{}", input.job)));
            }
        }
        let datasets = self.project.iter_mut().flat_map(|it| &mut it.datasets);
        datasets.flat_map(|it| &mut it.dir).for_each(rebase);
        self.checkpoint.iter_mut().flat_map(|it| &mut it.dir).for_each(rebase);
        self.env.insert(SUBDIRECTORY.to_owned(), dir);
    }

    /// Records the path of the job's own directory, unless it has one. `fallback` stands for a project whose location is unknown.
    pub fn record_project_path(&mut self, fallback: &str) {
        if !self.may_have_own_dir() || self.project_path().is_some() {
            return;
        }
        let depth = self.subdirectory().map_or(0, |it| it.split('/').count());
        let submitted_in = self.env.get(SUBMIT_DIR).filter(|it| it.starts_with('/'));
        let top = submitted_in.and_then(|it| Path::new(it).ancestors().nth(depth)?.to_str());
        let path = project_path(top.unwrap_or(&format!("{fallback}/project")));
        self.env.insert(PROJECT_PATH.to_owned(), path);
    }

    pub fn has_empty_directory(&self) -> bool {
        self.env.contains_key(EMPTY_DIRECTORY) && !self.has_files()
    }

    /// Whether the job has an empty directory only because the submitter's is missing.
    pub fn misses_directory(&self) -> bool {
        self.has_empty_directory() && self.env[EMPTY_DIRECTORY] == MISSING
    }

    /// Tells the user that the job [misses its directory](Self::misses_directory).
    pub fn missing_directory_notice(&self) -> String {
        let path = self.env.get(SUBMIT_DIR).map_or("", String::as_str);
        format!(
            "the job runs in a new, empty directory, without your search paths and Python environment, because the worker does not have your `{path}`; to upload a copy, add `--files .`"
        )
    }

    /// Gives the job an empty directory instead of the submitter's. Its worker then calls [`leave_directory`](Self::leave_directory).
    pub fn leave_directory_later(&mut self) {
        self.env.insert(EMPTY_DIRECTORY.to_owned(), MISSING.to_owned());
    }

    /// Like [`leave_directory_later`](Self::leave_directory_later), and removes the paths of the submitter's machine.
    pub fn leave_directory(&mut self) {
        self.leave_directory_later();
        self.env.retain(|name, _| name != VIRTUAL_ENV && name != CONDA_PREFIX);
        exports::remove_paths(&mut self.env);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{BlobHash, Bytes, TreeRef};

    fn uploaded(env: &[(&str, &str)]) -> JobSpec {
        let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let mut spec = JobSpec { env: env.collect(), ..JobSpec::default() };
        spec.remote_mut().files = Some(TreeRef { root: BlobHash([0; 32]), size: Bytes(0) });
        spec
    }

    #[test]
    fn a_project_has_one_path_from_all_its_directories() {
        let path = |env: &[(&str, &str)]| {
            let mut spec = uploaded(env);
            spec.record_project_path("key");
            spec.project_path().unwrap().to_owned()
        };
        let top = path(&[(SUBMIT_DIR, "/home/ann/a:b")]);
        assert!(top.ends_with("a_b"));
        assert_eq!(path(&[(SUBMIT_DIR, "/home/ann/a:b/src"), (SUBDIRECTORY, "./src")]), top);
        assert_ne!(path(&[(SUBMIT_DIR, "/home/bob/a:b")]), top);
        for forged in
            ["/etc", "/run/drigs-projects/0123456789abcdef/..", "/run/drigs-projects/../../etc/x"]
        {
            assert!(path(&[(PROJECT_PATH, forged)]).ends_with("project"));
        }
    }

    #[test]
    fn paths_are_rebased_once() {
        let mut spec = uploaded(&[(SUBDIRECTORY, "./src")]);
        spec.remote_mut().artifacts = vec!["out".into(), ".".into()];
        spec.rebase_paths();
        spec.rebase_paths();
        assert_eq!(spec.remote().artifacts, ["src/out", "src"]);
        assert_eq!(spec.subdirectory(), Some("src"));
        assert_eq!(uploaded(&[(SUBDIRECTORY, "a/../..")]).subdirectory(), None);
    }
}
