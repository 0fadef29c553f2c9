//! Decides where an attempt's working directory and checkpoints are on this machine, and records what must be uploaded.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::{
    glob,
    user::{self, WorkingDir},
};
use crate::agent::driver::path_text;
use crate::data::attempt_dir::{AttemptDir, CHECKPOINTS};
use crate::data::project_dir::ProjectDir;
use crate::data::settings::{checkpoints::Checkpoints, setup::LogSettings};
use crate::system::account::Account;
use drigs_client::blob::{self, Origin};
use drigs_core::model::{Assignment, Collect as _, JobSpec};

pub const PLAN_FILE: &str = "staging.json";
/// The path under which a container sees checkpoints that are in the attempt's directory.
const CONTAINER_ROOT: &str = "/drigs-job";

/// What the worker must know to upload an attempt's artifacts and checkpoints. Saved to disk to survive a restart, so fields may be
/// added but never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The Unix user as which the job's files are accessed; `None` for the worker daemon's own user.
    pub account: Option<Account>,
    /// The host path of the working directory; `None` if it exists only inside a container, or is chosen when the job starts.
    pub working_dir: Option<PathBuf>,
    /// Another path under which the job sees its working directory: in its container, or as the start of `$DRIGS_CHECKPOINT_DIR`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alias: Option<PathBuf>,
    /// The [path](ProjectDir::path) at which the job sees its private working directory, unless that is the host path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project_path: Option<PathBuf>,
    pub artifacts: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub optional_artifacts: bool,
    /// The host path of the checkpoint directory, if checkpoints are uploaded.
    pub checkpoint_dir: Option<PathBuf>,
    /// This worker's index among the attempt's nodes.
    pub node: u32,
    pub nodes: u32,
    /// Whether the nodes store one snapshot and one set of artifacts together.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_coordinated: bool,
    /// Whether `checkpoint_dir` is the whole working directory, of which snapshots have the output files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_resumable: bool,
    /// The job's `--input` arguments.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inputs: Vec<String>,
    /// The ID of the cluster, if the job has an upload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The hash of the job's `--setup`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setup: Option<String>,
}

/// The directories of an attempt as the job sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Directories {
    /// Whether the job's working directory is newly created for it, inside the attempt's directory.
    pub is_private: bool,
    pub checkpoint_dir: Option<String>,
    /// Additional bind mounts of a container, from host path to container path.
    pub volumes: BTreeMap<String, String>,
    pub project: Option<ProjectDir>,
    /// The checkpoint directory that a [resumable](Plan::is_resumable) job has named, relative to its working directory.
    pub named_checkpoint_dir: Option<PathBuf>,
}

impl Directories {
    /// Returns the host path of the job's `$DRIGS_CHECKPOINT_DIR`, if that is synced.
    pub fn checkpoint_host(&self, plan: &Plan) -> Option<PathBuf> {
        let synced = plan.checkpoint_dir.clone()?;
        if plan.is_resumable {
            Some(synced.join(self.named_checkpoint_dir.as_ref()?))
        } else {
            Some(synced)
        }
    }
}

/// Whether a job must be staged before it starts. Staging downloads the job's files, inputs and secrets. It also records the job's
/// directories on this worker, which later uploads and `drigs cp` need.
pub fn needs_staging(spec: &JobSpec) -> bool {
    // `drigs cp` reads a container's directory with the rights of an account that only the plan records.
    let has_container_dir = spec.uses_container() && spec.working_dir.is_some();
    spec.has_files()
        || moves_data(spec)
        || needs_secrets(spec)
        || has_container_dir
        || needs_empty_dir(spec)
        || !spec.project().datasets.is_empty()
}

/// Whether the job has no other directory to run in. A container has that of its image.
fn needs_empty_dir(spec: &JobSpec) -> bool {
    spec.has_empty_directory() || !spec.uses_container() && spec.host_directory().is_none()
}

/// Whether the worker must fetch secret values for the job: the user's secrets, or the access token of a job with steps.
pub fn needs_secrets(spec: &JobSpec) -> bool {
    !spec.remote().secrets.is_empty() || spec.batch().steps.is_some()
}

/// Whether the job has inputs, artifacts or synced checkpoints.
fn moves_data(spec: &JobSpec) -> bool {
    let remote = spec.remote();
    !remote.artifacts.is_empty()
        || !remote.inputs.is_empty()
        || remote.checkpoint_sync
        || remote.resume.is_some()
}

impl Plan {
    /// Chooses an attempt's working and checkpoint directories. Fails with a message for the user if inputs or artifacts would be in a directory
    /// that exists only inside the container.
    pub fn new(
        assignment: &Assignment,
        account: Option<Account>,
        dir: &AttemptDir,
    ) -> Result<(Plan, Directories), String> {
        let Assignment { spec, node, nodes, .. } = assignment;
        let remote = spec.remote();
        let container = spec.container.as_ref().filter(|_| spec.uses_container());
        let checkpoints = Checkpoints::of(assignment).filter(|_| remote.checkpoint_sync);
        let named = checkpoints.and_then(|it| it.dir).map(PathBuf::from);
        let needs_host_dir = !remote.artifacts.is_empty() || !remote.inputs.is_empty();
        let needs_dir = match container {
            Some(_) => needs_host_dir || named.as_ref().is_some_and(|dir| dir.is_relative()),
            None => moves_data(spec),
        };
        let existing = spec.working_dir.as_ref().or(spec.host_directory()).map(PathBuf::from);
        let is_private = spec.has_files()
            || spec.project().links_datasets()
            || remote.depends_on_output_files()
            || needs_empty_dir(spec)
            || (needs_dir && existing.is_none());
        let inside = if is_private { Some(dir.files()) } else { existing };
        let on_host = |path: &Path| match container {
            Some(container) if !path.starts_with(dir.path()) => host_path(path, &container.volumes),
            Some(_) | None => Some(path.to_owned()),
        };

        let working_dir = inside.as_deref().and_then(on_host);
        if needs_host_dir && working_dir.is_none() {
            return Err(String::from(
                "--artifacts and --input cannot reach a working directory that exists only inside the container; remove --chdir, or mount the directory with --volume",
            ));
        }
        let alias = inside.clone().filter(|it| Some(it) != working_dir.as_ref());
        let mut plan = Plan {
            account,
            working_dir,
            alias,
            project_path: None,
            artifacts: artifacts_of(assignment),
            optional_artifacts: remote.optional_artifacts,
            checkpoint_dir: None,
            node: *node,
            nodes: *nodes,
            is_coordinated: assignment.is_coordinated,
            is_resumable: remote.resumable,
            inputs: remote.inputs.iter().map(ToString::to_string).collect(),
            cluster: None,
            setup: spec.project().setup.as_ref().map(|it| blake3::hash(it.as_bytes()).to_string()),
        };
        let mut directories = Directories { is_private, ..Directories::default() };
        if remote.resumable {
            plan.checkpoint_dir = Some(dir.files());
            directories.checkpoint_dir = named.as_ref().map(|it| path_text(&dir.files().join(it)));
            directories.named_checkpoint_dir = named;
        } else if remote.checkpoint_sync {
            let private = dir.path().join(CHECKPOINTS);
            let seen = named.map_or(private.clone(), |it| inside.unwrap_or_default().join(it));
            let mut seen: PathBuf = seen.components().collect();
            let host = on_host(&seen).unwrap_or_else(|| private.clone());
            // The attempt's own path changes with each attempt. Native jobs get a constant one from `TaskDir`.
            if let Some(below) = container.and(seen.strip_prefix(dir.path()).ok()) {
                if host != private {
                    let files = format!("{CONTAINER_ROOT}/files");
                    plan.alias = Some(PathBuf::from(&files));
                    directories.volumes.insert(path_text(&dir.files()), files);
                }
                seen = Path::new(CONTAINER_ROOT).join(below);
            }
            // Docker follows links as root, so never mount a path that the job's files can replace.
            if container.is_some() && host == private {
                directories.volumes.insert(path_text(&private), path_text(&seen));
            }
            directories.checkpoint_dir = Some(path_text(&seen));
            plan.checkpoint_dir = Some(host);
        }
        Ok((plan, directories))
    }

    /// Returns the other paths under which the job sees its working directory.
    pub fn aliases(&self) -> Vec<PathBuf> {
        self.alias.iter().chain(&self.project_path).cloned().collect()
    }

    /// Returns the path of the working directory as the job sees it.
    pub fn seen_dir(&self) -> Option<&PathBuf> {
        self.project_path.as_ref().or(self.working_dir.as_ref())
    }

    /// Makes the job see its private working directory as `project` says.
    pub fn show_as(&mut self, project: ProjectDir, directories: &mut Directories) {
        let path = self.project_path.insert(project.path.clone());
        directories.project = Some(project);
        if let Some(named) = &directories.named_checkpoint_dir {
            directories.checkpoint_dir = Some(path_text(&path.join(named)));
        }
    }

    /// Gives a running attempt other artifacts, and returns its new plan. Blocks.
    pub fn replace_artifacts(dir: &AttemptDir, artifacts: Vec<String>) -> io::Result<Plan> {
        let (mut plan, launch) = (Plan::read(dir)?.unwrap_or_default(), dir.prepared()?.launch);
        if plan.working_dir.is_none() && !launch.is_contained() {
            let preferred = launch.preferred_dir.filter(|it| Path::new(it).is_dir());
            plan.working_dir = Some(preferred.unwrap_or(launch.working_dir).into());
            plan.account = launch.account;
        }
        (plan.artifacts, plan.nodes) = (artifacts, plan.nodes.max(1));
        // Without the record, a restarted agent only adds them again.
        let _ = dir.write_record(PLAN_FILE, &plan);
        Ok(plan)
    }

    /// Reads an attempt's `staging.json`, which says where its files are and what to upload. Returns `None` if there is no such
    /// file, as for a job that transfers no files.
    pub fn read(dir: &AttemptDir) -> io::Result<Option<Plan>> {
        match fs::read(dir.path().join(PLAN_FILE)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the inodes of the artifacts and checkpoints that a finished attempt has in its own directories. Blocks.
    pub fn declared_inodes(&self, dir: &AttemptDir) -> blob::Result<BTreeSet<u64>> {
        let checkpoints = dir.path().join(CHECKPOINTS).symlink_metadata();
        let mut inodes = checkpoints.iter().map(|it| it.ino()).into_set();
        let Some(used) = self.working_dir.as_ref().filter(|_| dir.files().exists()) else {
            return Ok(inodes);
        };
        let names = [self.aliases(), vec![used.clone()]].concat();
        let top = WorkingDir { dir: user::open_dir(&dir.files())?, names };
        let inside = self.declared_paths(&top)?;
        let found = inside.iter().filter_map(|it| dir.files().join(it).symlink_metadata().ok());
        inodes.extend(found.map(|it| it.ino()));
        Ok(inodes)
    }

    /// Returns the real paths of the artifacts and checkpoints in the working directory `top`. Blocks.
    pub fn declared_paths(&self, top: &WorkingDir) -> blob::Result<Vec<PathBuf>> {
        let mut paths = Vec::from_iter(self.checkpoint_dir.clone().filter(|_| !self.is_resumable));
        for pattern in &self.artifacts {
            paths.extend(glob::expand(top.root(), Path::new(pattern))?);
        }
        Ok(paths.iter().filter_map(|it| top.root().resolve(it).ok().flatten()).collect())
    }

    /// Returns the path of the checkpoint directory in the working directory `top`, if it is there. Blocks.
    pub fn inner_checkpoint_dir(&self, top: &WorkingDir) -> Option<PathBuf> {
        top.root().resolve(self.checkpoint_dir.as_deref()?).ok().flatten()
    }

    /// Whether an attempt that continues from `origin` gets a [replay](crate::data::attempt_dir::given::replay). A new setup is meant for
    /// the restored files.
    pub fn replays(&self, origin: &Origin) -> bool {
        self.setup.is_some()
            && self.setup == origin.setup
            && (self.is_resumable || self.checkpoint_dir.is_none())
    }

    /// Whether the job has artifacts or checkpoints to upload.
    pub fn has_results(&self) -> bool {
        !self.artifacts.is_empty() || self.checkpoint_dir.is_some()
    }
}

/// Returns the patterns of the attempt's artifacts, with its sweep values.
pub fn artifacts_of(Assignment { spec, attempt, .. }: &Assignment) -> Vec<String> {
    let all = spec.remote().artifacts.iter();
    match &spec.sweep {
        Some(sweep) => all
            .map(|it| sweep.path(it, attempt.task.index, drigs_core::model::escape_glob))
            .collect(),
        None => all.cloned().collect(),
    }
}

/// Returns where the attempt's logs are. A staged attempt has a `plan`.
pub fn logs_of(Assignment { spec, attempt, .. }: &Assignment, plan: Option<&Plan>) -> LogSettings {
    let remote = spec.remote();
    let has_default_dir = spec.checkpoint.as_ref().is_some_and(|it| it.dir.is_none());
    LogSettings {
        named: remote.results.as_ref().map(|it| match &spec.sweep {
            Some(sweep) => sweep.path(it, attempt.task.index, drigs_core::model::escape_glob),
            None => it.clone(),
        }),
        patterns: remote.results_patterns.clone(),
        continues: attempt.number > 1 || remote.resume.is_some(),
        resumes: remote.resume.is_some()
            || attempt.number > 1 && (spec.checkpoint.is_some() || remote.resumable),
        owns_checkpoint_dir: remote.checkpoint_sync && has_default_dir,
        working_dir: plan.filter(|_| spec.uses_container()).and_then(|it| it.working_dir.clone()),
    }
}

/// Maps a path inside a container to the host, through the innermost volume that contains it.
pub fn host_path(path: &Path, volumes: &BTreeMap<String, String>) -> Option<PathBuf> {
    let covering = volumes.iter().filter_map(|(source, target)| {
        // A target may end in options, such as `:ro`.
        Some((Path::new(source), path.strip_prefix(target.split(':').next()?).ok()?))
    });
    let (source, rest) = covering.min_by_key(|(_, rest)| rest.components().count())?;
    source.is_absolute().then(|| source.join(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_stable() {
        let golden = r#"{"account":null,"working_dir":"/w","artifacts":["out"],"checkpoint_dir":"/c","node":1,"nodes":2}"#;
        let plan: Plan = serde_json::from_str(golden).unwrap();
        assert!(plan.has_results());
        assert_eq!(serde_json::to_string(&plan).unwrap(), golden);
    }

    #[test]
    fn a_container_path_maps_through_the_innermost_volume() {
        let volumes = [("/a", "/data:rw"), ("/b", "/data/runs"), ("named", "/cache")];
        let volumes = volumes.map(|(source, target)| (source.to_owned(), target.to_owned())).into();
        let host = |path: &str| host_path(Path::new(path), &volumes);
        assert_eq!(host("/data/x"), Some("/a/x".into()));
        assert_eq!(host("/data/runs/7"), Some("/b/7".into()));
        assert_eq!((host("/database"), host("/cache/x")), (None, None));
    }
}
