//! Where on the worker a task's logs can be.
//!
//! A *private* directory is one that DRIGS has made for the task, so only the task writes there. Any other is *shared*.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use super::search::inode;
use crate::data::attempt_dir::given::setup::ended_at;
use crate::data::attempt_dir::{AttemptDir, Launch};
use crate::data::settings::setup::{LogSettings, SETUP_LOCK};
use drigs_client::api::results::{Patterns, Start};

/// The start of a path in the checkpoint directory, in `--results` and in the names of logs.
const CHECKPOINT_DIR: &str = "$DRIGS_CHECKPOINT_DIR";
/// A path to the attempt's directory that stays valid when it is archived, which only the worker's account can enter.
pub const CURRENT_DIR: &str = "/proc/self/cwd";

pub struct Places {
    /// The pattern of `--results`.
    pub named: Option<String>,
    /// The working directory, unless it exists only inside a container.
    pub base: Option<PathBuf>,
    checkpoint_dir: Option<PathBuf>,
    private: Vec<PathBuf>,
    /// Whether an earlier attempt may have left logs.
    pub continues: bool,
    pub start: Start,
    pub patterns: Option<Patterns>,
    pub is_contained: bool,
    /// Only one node reports that a log is missing, because usually only one writes it.
    pub is_first_node: bool,
    /// The Unix time of the attempt's start, by the clock that dates files.
    pub started_at: Duration,
    /// The file that says when the job's setup has succeeded.
    setup_lock: Option<PathBuf>,
}

pub fn start_of(launch: &Launch, settings: &LogSettings) -> Start {
    match () {
        () if settings.resumes => Start::Resumed,
        () if launch.runs_in_its_files() => Start::Afresh,
        () => Start::InPlace,
    }
}

/// The controller has checked them.
pub fn patterns_of(settings: &LogSettings) -> Option<Patterns> {
    (!settings.patterns.is_empty()).then(|| Patterns::new(&settings.patterns).ok())?
}

impl Places {
    /// Call it as the job's user. `dir` must have an absolute path. Blocks.
    pub fn of(
        launch: &Launch,
        settings: &LogSettings,
        dir: &AttemptDir,
        started_at: Duration,
    ) -> Places {
        let real = |path: &Path| {
            let found = path.canonicalize().ok().filter(|_| !path.starts_with(CURRENT_DIR));
            found.unwrap_or_else(|| path.to_owned())
        };
        let files = Some(dir.files()).filter(|it| it.is_dir()).map(|it| real(&it));
        let base = files.or_else(|| match launch.is_contained() {
            true => settings.working_dir.as_deref().map(real),
            false => {
                let preferred = launch.preferred_dir.as_ref().filter(|it| Path::new(it).is_dir());
                Some(real(preferred.unwrap_or(&launch.working_dir).as_ref()))
            }
        });
        let checkpoint_dir = launch.checkpoints.as_ref().and_then(|it| it.outside.as_ref());
        let checkpoint_dir = checkpoint_dir.map(|it| base.clone().unwrap_or_default().join(it));
        // A container could have replaced a directory inside another with a link.
        let checkpoint_dir = checkpoint_dir.map(|it| {
            if launch.is_contained() && !settings.owns_checkpoint_dir { it } else { real(&it) }
        });
        let own_checkpoints = checkpoint_dir.clone().filter(|_| settings.owns_checkpoint_dir);
        let setup =
            launch.setup.as_ref().filter(|it| it.environment.is_some() || it.command.is_some());
        Places {
            named: settings.named.clone(),
            base,
            checkpoint_dir,
            private: dir.own_dirs().map(|it| real(&it)).chain(own_checkpoints).collect(),
            continues: settings.continues,
            start: start_of(launch, settings),
            patterns: patterns_of(settings),
            is_contained: launch.is_contained(),
            is_first_node: !launch.is_standby() && launch.portion.is_none_or(|it| it.node == 0),
            started_at,
            setup_lock: setup.map(|_| dir.path().join(SETUP_LOCK)),
        }
    }

    /// Returns the working directory and the checkpoint directory.
    pub fn dirs(&self) -> impl Iterator<Item = &PathBuf> {
        self.base.iter().chain(&self.checkpoint_dir)
    }

    /// Whether `real`, a path without links, is in one of the [`dirs`](Self::dirs).
    pub fn contains(&self, real: &Path) -> bool {
        self.dirs().any(|dir| match dir.strip_prefix(CURRENT_DIR) {
            Ok(below) => std::env::current_dir().is_ok_and(|it| real.starts_with(it.join(below))),
            Err(_) => real.starts_with(dir),
        })
    }

    /// Returns the pattern of `--results`, with the directory to which it is relative.
    pub fn pattern(&self) -> Option<(&Path, &Path)> {
        let pattern = Path::new(self.named.as_ref()?);
        match pattern.strip_prefix(CHECKPOINT_DIR) {
            Ok(below) => Some((self.checkpoint_dir.as_ref()?, below)),
            Err(_) => Some((self.base.as_ref()?, pattern)),
        }
    }

    pub fn is_private(&self, path: &Path) -> bool {
        self.private.iter().any(|it| path.starts_with(it))
    }

    /// If `path` reaches a private directory through a bind mount or a symbolic link, returns the same file under that directory's own
    /// path. Otherwise returns `path`. Blocks.
    ///
    /// The other methods compare paths as text, so call this first. An upload is such a bind mount, at its
    /// [project's path](crate::data::project_dir).
    pub fn resolve(&self, path: PathBuf) -> PathBuf {
        if self.private.is_empty() || self.is_private(&path) {
            return path;
        }
        let identity = |dir: &Path| dir.metadata().ok().map(|it| inode(&it));
        let private =
            Vec::from_iter(self.private.iter().filter_map(|it| Some((identity(it)?, it))));
        let resolved = path.ancestors().find_map(|ancestor| {
            let found = identity(ancestor)?;
            let (_, dir) = private.iter().find(|it| it.0 == found)?;
            Some(dir.join(path.strip_prefix(ancestor).ok()?))
        });
        resolved.unwrap_or(path)
    }

    /// Whether an earlier attempt has left a file that exists before the command starts. `restored` has those in the working directory.
    pub fn is_restored(&self, path: &Path, restored: &BTreeSet<PathBuf>) -> bool {
        let below = self
            .base
            .as_ref()
            .filter(|it| self.is_private(it))
            .and_then(|it| path.strip_prefix(it).ok());
        self.continues && below.map_or(self.is_private(path), |it| restored.contains(it))
    }

    /// Returns a path as users know it. That of a private file is the same in every attempt.
    pub fn name_of(&self, path: &Path) -> PathBuf {
        let below = |dir: &Option<PathBuf>| path.strip_prefix(dir.as_ref()?).ok();
        let in_checkpoints =
            || below(&self.checkpoint_dir).map(|it| Path::new(CHECKPOINT_DIR).join(it));
        below(&self.base)
            .map(Path::to_owned)
            .or_else(in_checkpoints)
            .unwrap_or_else(|| path.to_owned())
    }

    /// Returns the Unix time from which files come from the command, or nothing during the setup.
    pub fn command_start(&self) -> Option<Duration> {
        self.setup_lock.as_deref().map_or(Some(self.started_at), ended_at)
    }
}
