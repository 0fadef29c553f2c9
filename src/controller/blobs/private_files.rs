//! The files of a job's trees that were uploaded, that its owner has not named, or that can hold its variables or secrets. The
//! job's [readers](drigs_core::model::Readers) do not get them.

use std::path::{Path, PathBuf};

use drigs_client::blob::{
    SNAPSHOT_ARTIFACTS, SNAPSHOT_MANIFEST, SNAPSHOT_OTHER, SNAPSHOT_RESULTS, relative_path,
};
use drigs_core::model::{
    BlobKind, JobSpec, TaskId,
    submit_context::{SCRIPT, SUBMIT_DIR, script::original_path},
};

/// The private files of one tree. The default value has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PrivateFiles {
    has_results: bool,
    /// The paths that the job's submitted script can have in the tree.
    scripts: Vec<PathBuf>,
    /// Set for a tree of files that the owner has not named. Only those below these directories are not private.
    named: Option<Vec<PathBuf>>,
    /// Set if the tree can have [uploaded paths](super::uploaded_paths): its task and kind.
    pub uploads: Option<(TaskId, BlobKind)>,
}

impl PrivateFiles {
    pub fn of(spec: &JobSpec, task: TaskId, kind: BlobKind) -> PrivateFiles {
        let remote = spec.remote();
        let has_uploads =
            (spec.has_files() || remote.resume.is_some() || !remote.inputs.is_empty())
                && matches!(kind, BlobKind::Artifacts | BlobKind::Checkpoint);
        PrivateFiles {
            uploads: has_uploads.then_some((task, kind)),
            ..PrivateFiles::in_spec(spec, kind)
        }
    }

    fn in_spec(spec: &JobSpec, kind: BlobKind) -> PrivateFiles {
        let is_named = |path: &PathBuf| {
            spec.remote()
                .artifacts
                .iter()
                .any(|it| relative_path(Path::new(it)).is_ok_and(|it| it == *path))
        };
        let artifact = script_below(spec, "").filter(|it| !is_named(it));
        match kind {
            BlobKind::Artifacts => {
                PrivateFiles { scripts: Vec::from_iter(artifact), ..PrivateFiles::default() }
            }
            BlobKind::Output => PrivateFiles { named: Some(Vec::new()), ..PrivateFiles::default() },
            BlobKind::Checkpoint if spec.remote().resumable => {
                let dir = spec.checkpoint.iter().flat_map(|it| &it.dir);
                let named = dir
                    .chain(&spec.remote().artifacts)
                    .filter_map(|it| relative_path(Path::new(it)).ok());
                PrivateFiles {
                    has_results: true,
                    scripts: Vec::from_iter(artifact),
                    named: Some(named.collect()),
                    uploads: None,
                }
            }
            BlobKind::Checkpoint => {
                let own =
                    spec.checkpoint.as_ref().and_then(|it| script_below(spec, it.dir.as_ref()?));
                let artifact = artifact.map(|it| Path::new(SNAPSHOT_ARTIFACTS).join(it));
                PrivateFiles {
                    has_results: true,
                    scripts: own.into_iter().chain(artifact).collect(),
                    named: None,
                    uploads: None,
                }
            }
            BlobKind::Files | BlobKind::Log => PrivateFiles::default(),
        }
    }

    /// Whether `path` is private for another reason than that it was uploaded.
    pub fn contains(&self, path: &Path) -> bool {
        let path = path.strip_prefix(SNAPSHOT_OTHER).unwrap_or(path);
        // A worker can also run a hidden copy beside the script.
        let is_copy_of = |script: &Path| {
            let [own, name] =
                [path, script].map(|it| it.file_name().unwrap_or_default().as_encoded_bytes());
            own.starts_with(b".drigs-") && own.ends_with(name) && path.parent() == script.parent()
        };
        // The manifest names files and the targets of links.
        let has_manifest = self.uploads.is_some_and(|(_, kind)| kind == BlobKind::Checkpoint);
        (self.has_results && path.starts_with(SNAPSHOT_RESULTS))
            || (has_manifest && path == Path::new(SNAPSHOT_MANIFEST))
            || self.named.as_ref().is_some_and(|all| !all.iter().any(|it| path.starts_with(it)))
            || self.scripts.iter().any(|it| path == it || is_copy_of(it))
    }
}

/// Returns the path of the job's script below `dir`, which is absolute or relative to the job's working directory.
fn script_below(spec: &JobSpec, dir: &str) -> Option<PathBuf> {
    let (typed, submit_dir) = (spec.env.get(SCRIPT)?, spec.env.get(SUBMIT_DIR)?);
    // The submitter's directory stands for one that the worker creates.
    let named = spec.working_dir.as_ref().filter(|_| !spec.has_files());
    let script =
        original_path(typed, Some(submit_dir), named.is_none().then_some(submit_dir.as_str()))?;
    Some(script.strip_prefix(Path::new(named.unwrap_or(submit_dir)).join(dir)).ok()?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_script_and_the_results_file_are_private() {
        let private = |typed: &str, artifact: &str, kind| {
            let env = [(SCRIPT.into(), typed.into()), (SUBMIT_DIR.into(), "/p".into())].into();
            let mut spec = JobSpec { env, ..JobSpec::default() };
            spec.remote_mut().artifacts.push(artifact.into());
            let paths = "run.sh a/run.sh a/.drigs-1-run.sh a/model .drigs-results/results.json .drigs-artifacts/a/run.sh .drigs-other/.drigs-artifacts/a/run.sh";
            let files = PrivateFiles::in_spec(&spec, kind);
            Vec::from_iter(paths.split(' ').filter(|it| files.contains(Path::new(it)))).join(" ")
        };
        for typed in ["a/run.sh", "./a/run.sh", "/p/a/run.sh"] {
            assert_eq!(private(typed, ".", BlobKind::Artifacts), "a/run.sh a/.drigs-1-run.sh");
            assert_eq!(private(typed, "./a/run.sh", BlobKind::Artifacts), "");
            assert_eq!(
                private(typed, "a", BlobKind::Checkpoint),
                ".drigs-results/results.json .drigs-artifacts/a/run.sh .drigs-other/.drigs-artifacts/a/run.sh"
            );
        }
        assert_eq!(private("../run.sh", ".", BlobKind::Artifacts), "run.sh");
    }
}
