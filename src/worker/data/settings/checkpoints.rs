//! Sets the environment variables that a job uses to save checkpoints and to resume.

use std::{collections::BTreeMap, fs, io::ErrorKind, path::Path};

use serde::{Deserialize, Serialize};

use crate::data::checkpoint_dir::hint;
use crate::system::env::env_var;
use drigs_core::model::{Assignment, Millis, Notice};

/// A job's checkpoint settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoints {
    pub interval: Millis,
    /// The checkpoint directory as the job sees it.
    pub dir: Option<String>,
    /// The host path of the checkpoint directory; `None` if there is none, or if it exists only inside the container.
    pub outside: Option<String>,
    pub notice: Option<Notice>,
}

/// Names of the environment variables that tell a job which checkpoint and training step to resume from. They are set only if a
/// checkpoint exists.
pub const RESTORE: [&str; 2] = ["DRIGS_RESTORE_CHECKPOINT", "DRIGS_RESTORE_STEP"];
/// Name of a variable in a launch's environment that holds messages for the job, such as those about the restored snapshot, one per
/// line. The shim prints them, and removes the variable.
pub(crate) const NOTICES: &str = "DRIGS_CHECKPOINT_NOTICES";
/// Likewise for the line that says which files the attempt continues from, which is no warning.
pub(crate) const SOURCE: &str = "DRIGS_CHECKPOINT_SOURCE";

impl Checkpoints {
    pub fn of(assignment: &Assignment) -> Option<Checkpoints> {
        let spec = assignment.spec.checkpoint.as_ref()?;
        let task_dir = |dir: &String| assignment.spec.task_dir(dir, assignment.attempt.task.index);
        let dir = spec.dir.as_ref().map(task_dir);
        Some(Checkpoints {
            interval: spec.interval,
            outside: dir.clone(),
            dir,
            notice: spec.notice,
        })
    }

    /// Sets the host path of a container job's checkpoint directory, by finding the mount in `volumes` that contains it.
    pub fn within(self, volumes: &BTreeMap<String, String>) -> Checkpoints {
        let dir = Path::new(self.dir.as_deref().unwrap_or_default());
        let covering = volumes
            .iter()
            .filter_map(|(outside, inside)| Some((outside, dir.strip_prefix(inside).ok()?)));
        let nearest = covering.min_by_key(|(_, rest)| rest.components().count());
        let outside = nearest.map(|(outside, rest)| Path::new(outside).join(rest));
        Checkpoints { outside: outside.map(|path| path.to_string_lossy().into_owned()), ..self }
    }

    /// Returns the environment variables that tell a job where and how often to save checkpoints.
    pub fn env(&self) -> impl Iterator<Item = (String, String)> + '_ {
        let seconds = (self.interval.0 / 1000).max(1).to_string();
        let dir = self.dir.iter().map(|dir| ("DRIGS_CHECKPOINT_DIR", dir.clone()));
        dir.chain([("DRIGS_CHECKPOINT_INTERVAL", seconds)]).map(env_var)
    }

    /// Creates the checkpoint directory; call it as the job's user. Creates at most one missing parent directory, so that an
    /// unmounted shared file system is not silently replaced by local directories. Errors are left for the job to report.
    pub fn make_dir(&self) {
        let Some(dir) = self.outside.as_ref().map(Path::new) else { return };
        if fs::create_dir(dir).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            let is_rerun =
                dir.to_string_lossy().contains(drigs_client::spec::Rerun::CHECKPOINT_PREFIX);
            let missing = Vec::from_iter(dir.ancestors().take(2 + usize::from(is_rerun)));
            missing.iter().rev().for_each(|it| _ = fs::create_dir(it));
        }
    }

    /// Returns the environment variables that point a job to its newest checkpoint. May block on a slow or hung file system.
    /// Adds messages for the job's output to `notices`.
    pub(crate) fn restore(&self, notices: &mut Vec<String>) -> Vec<(String, String)> {
        let found = self.outside.as_ref().and_then(|dir| hint(Path::new(dir), notices));
        let (Some(dir), Some(name)) = (&self.dir, found) else { return Vec::new() };
        // The number in Lightning's `last-v1.ckpt` is a version.
        let step = step(&name).filter(|_| !name.starts_with("last-v")).map(|it| it.to_string());
        let path = if name.is_empty() { dir.clone() } else { format!("{dir}/{name}") };
        let values = [Some(path), step];
        let pairs = RESTORE.into_iter().zip(values);
        pairs.filter_map(|(variable, value)| Some(env_var((variable, value?)))).collect()
    }
}

/// Returns the last number in a file name, ignoring the extension: 400 for `epoch=3-step=400.ckpt`.
fn step(name: &str) -> Option<u64> {
    let is_extension = |(_, end): &(&str, &str)| end.starts_with(|c: char| c.is_alphabetic());
    let stem = name.rsplit_once('.').filter(is_extension).map_or(name, |(stem, _)| stem);
    stem.rsplit(|c: char| !c.is_ascii_digit()).find(|digits| !digits.is_empty())?.parse().ok()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_missing_directory_is_made_and_a_missing_mount_is_not() {
        let root = TempDir::new().unwrap();
        for (dir, is_made) in [("runs/7", true), ("runs/8", true), ("mount/runs/7", false)] {
            let dir = root.path().join(dir);
            let outside = Some(dir.display().to_string());
            let checkpoints = Checkpoints { interval: Millis(1), dir: None, outside, notice: None };
            checkpoints.make_dir();
            assert_eq!(dir.is_dir(), is_made, "{dir:?}");
        }
    }

    #[test]
    fn a_step_is_the_last_number_of_a_name() {
        let names = [
            ("checkpoint-500", Some(500)),
            ("epoch=3-step=400.ckpt", Some(400)),
            ("step-000300.pt2", Some(300)),
            ("v1.0-step-20", Some(20)),
            ("zähler7é.pt", Some(7)),
            ("model.pt", None),
            ("99999999999999999999999", None),
        ];
        for (name, expected) in names {
            assert_eq!(step(name), expected, "{name}");
        }
    }

    #[test]
    fn a_container_gets_the_checkpoint_path_inside_its_volume() {
        let root = TempDir::new().unwrap();
        fs::create_dir_all(root.path().join("run/step-7")).unwrap();
        let checkpoints = Checkpoints {
            interval: Millis::from_secs(300),
            dir: Some("/saved/run".to_owned()),
            outside: Some("/saved/run".to_owned()),
            notice: None,
        };
        let volumes = |inside: &str| {
            BTreeMap::from([(root.path().to_str().unwrap().to_owned(), inside.to_owned())])
        };
        let env = checkpoints.clone().within(&volumes("/saved")).restore(&mut Vec::new());
        let expected =
            [("DRIGS_RESTORE_CHECKPOINT", "/saved/run/step-7"), ("DRIGS_RESTORE_STEP", "7")];
        assert_eq!(env, expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
        assert!(checkpoints.within(&volumes("/data")).restore(&mut Vec::new()).is_empty());
    }
}
