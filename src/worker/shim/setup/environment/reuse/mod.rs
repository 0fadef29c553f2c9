//! Reuses the part of an earlier build that no package manager caches: the packages that were built from the project's own files,
//! or a whole conda environment.
//!
//! A job reuses a saved build only if its inputs and the versions of its packages match that build's [`Record`].

mod snapshot;
mod sources;

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use serde::{Deserialize, Serialize};

use self::snapshot::{Content, Location};
use self::sources::{Digests, Listing, Watch};
use super::{build::Build, conda, installed};
use crate::data::{attempt_dir::remove_tree, cache, compile_caches, spare_venvs};
use crate::shim::setup::command::{SetupError, cannot, notice};
use drigs_client::spec::dependency_file;
use drigs_core::model::Millis;

#[derive(Serialize, Deserialize)]
struct Record {
    read: Digests,
    /// The hashes of the job's settings and of the names of its files, if the build ran the project's own code.
    context: Option<[String; 2]>,
    packages: BTreeSet<PathBuf>,
    resolve_at: u64,
}

/// The saved builds of one set of dependencies.
struct Store {
    dir: PathBuf,
    is_conda: bool,
    prefix: PathBuf,
    git: String,
    settings: String,
    resolve_at: u64,
}

pub type Install<'a> = &'a dyn Fn(&mut Build<'_>) -> Result<(), SetupError>;

const RECORD: &str = "record.json";
const PACKAGES: &str = "packages";
const OUTPUTS: &str = "outputs";
const MAX_BUILDS: usize = 3;
/// pip cannot tell quickly whether it would choose other versions now.
const MAX_CONDA_AGE: Millis = Millis::from_hours(24);
/// The starts of the variables that DRIGS sets for each attempt.
const OF_ATTEMPT: [&str; 17] = [
    "CUDA_MPS_",
    "CUDA_VISIBLE_DEVICES",
    "DRIGS_",
    "GLOO_",
    "GROUP_",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "MASTER_",
    "NVIDIA_VISIBLE_DEVICES",
    "OMP_NUM_THREADS",
    "PWD",
    "RANK",
    "ROLE_",
    "SLURM",
    "TMPDIR",
    "TORCHELASTIC_",
    "WORLD_SIZE",
];
const OF_CONDA: [&str; 3] = ["CONDA", "MAMBA", "PIP_"];

/// Calls `install`, with [`Build::saved`] if possible. If the saved build proves outdated, calls it again without.
pub fn install(
    build: &mut Build<'_>,
    is_conda: bool,
    install: Install<'_>,
) -> Result<(), SetupError> {
    let store = Store::of(build, is_conda);
    let unwritable = |error| cannot("write to", &store.dir, &error);
    if store.reuse(build, install)? {
        return Ok(());
    }
    fs::create_dir_all(&store.dir).map_err(unwritable)?;
    let wait = || notice("waiting for another task that builds the same packages");
    let _lock = cache::lock(&store.dir.join(format!("{}.lock", store.settings)), wait)
        .map_err(unwritable)?;
    if store.reuse(build, install)? {
        return Ok(());
    }
    let watch = Watch::start(&store.git);
    install(build)?;
    if !build.is_partial.get()
        && let Err(error) = watch.and_then(|it| store.save(build, &it))
    {
        notice(&format!(
            "warning: later jobs repeat this build, because it cannot be saved: {error}"
        ));
    }
    Ok(())
}

impl Store {
    fn of(build: &Build<'_>, is_conda: bool) -> Store {
        let hash = |text: String| format!("{:.32}", blake3::hash(text.as_bytes()).to_hex());
        let is_among = |name: &str, starts: &[&str]| starts.iter().any(|it| name.starts_with(it));
        let mut variables = build.job_env.clone();
        variables.retain(|name, value| {
            !is_among(name, &OF_ATTEMPT) && !compile_caches::is_default(value)
        });
        // An extension is compiled for the GPUs that its build sees.
        let gpus = BTreeSet::from_iter(&build.setup.gpu_models);
        let settings = hash(format!("{:?}", (&variables, gpus, build.setup.driver)));
        variables.retain(|name, _| is_among(name, &OF_CONDA));
        let conda = is_conda.then(|| (conda::inputs(build), variables));
        let package = dependency_file::package_of(Path::new("."), build.file);
        let key = hash(format!("{:?}", (&build.key, build.file, build.cache, package, conda)));
        Store {
            dir: build.cache.join("drigs-saved").join(key),
            is_conda,
            prefix: if is_conda { build.dir.join("conda") } else { build.venv() },
            git: format!("{:?}", build.setup.git),
            settings,
            resolve_at: build.wanted.resolve_at.map_or(0, |it| it.0),
        }
    }

    /// Returns the directories of the builds, newest first.
    fn builds(&self) -> impl Iterator<Item = PathBuf> {
        let dirs = children(&self.dir).into_iter().filter(|it| it.is_dir());
        BTreeSet::from_iter(dirs.map(|it| (it.metadata().and_then(|it| it.modified()).ok(), it)))
            .into_iter()
            .rev()
            .map(|it| it.1)
    }

    fn context(&self, files: &Listing) -> [String; 2] {
        [self.settings.clone(), sources::digest_of_names(files)]
    }

    fn has_inputs_of(&self, record: &Record) -> bool {
        let age = self.resolve_at.checked_sub(record.resolve_at);
        (!self.is_conda || age.is_some_and(|it| it < MAX_CONDA_AGE.0))
            && record
                .read
                .iter()
                .all(|(path, old)| sources::digest(path, &self.git).is_ok_and(|it| it == *old))
            && record.context.as_ref().is_none_or(|old| {
                sources::list(Path::new(".")).is_ok_and(|it| self.context(&it) == *old)
            })
    }

    /// Returns whether the environment is complete. Otherwise, it is as before.
    fn reuse(&self, build: &mut Build<'_>, install: Install<'_>) -> Result<bool, SetupError> {
        let read = |dir: PathBuf| {
            Some((serde_json::from_slice(&fs::read(dir.join(RECORD)).ok()?).ok()?, dir))
        };
        let Some((record, dir)) =
            self.builds().filter_map(read).find(|it| self.has_inputs_of(&it.0))
        else {
            return Ok(false);
        };
        let install = |build: &mut Build<'_>| self.install_or_take_spare(build, &dir, install);
        if !self.is_conda && record.context.is_none() {
            install(build)?;
            // The project's own package is optional, and may have failed then.
            if installed::from_dirs(&self.prefix).next().is_some() {
                discard(&dir);
            }
            return Ok(true);
        }
        let (before, files) = (build.clone(), children(build.dir));
        build.saved = Some(dir.clone());
        let mut complete = || {
            if self.is_conda {
                restore(build, PACKAGES, &self.prefix, Content::Prefix)?;
                if record.resolve_at != self.resolve_at && !conda::is_current(build)? {
                    return Ok(false);
                }
            }
            install(build)?;
            if self.packages() != record.packages {
                return Ok(false);
            }
            restore(build, OUTPUTS, Path::new("."), Content::Outputs).map(|()| true)
        };
        match complete() {
            Ok(true) => {
                notice("reused an earlier build of the same files");
                return Ok(true);
            }
            Ok(false) => notice("building again, because other packages have changed"),
            Err(error) if dir.join(RECORD).exists() => return Err(error),
            Err(error) => notice(&format!("building again: {}", error.message)),
        }
        *build = before;
        discard(&dir);
        for path in children(build.dir).difference(&files) {
            remove_tree(path).map_err(|error| cannot("delete", path, &error))?;
        }
        Ok(false)
    }

    fn install_or_take_spare(
        &self,
        build: &mut Build<'_>,
        saved: &Path,
        install: Install<'_>,
    ) -> Result<(), SetupError> {
        // `--with` changes the environment afterwards.
        let array = build
            .setup
            .array_key
            .as_ref()
            .filter(|_| !self.is_conda && build.wanted.with.is_empty());
        let Some(array) = array else { return install(build) };
        let inputs = format!("{:?}", (array, saved, &self.settings, self.resolve_at, build.dir));
        if let Some(variables) = spare_venvs::take(&self.prefix, build.cache, &inputs) {
            notice("reused the packages of an earlier task");
            build.added = variables;
            return build.restore_local_packages();
        }
        install(build)?;
        if !build.is_partial.get() {
            // Without the label, the next task builds its own.
            let _ = spare_venvs::label(&self.prefix, &inputs, &build.added);
        }
        Ok(())
    }

    /// Returns the versions of Python and of its packages, as paths.
    fn packages(&self) -> BTreeSet<PathBuf> {
        let names = installed::packages(&self.prefix).filter_map(|it| Some(it.file_name()?.into()));
        let python = self.prefix.join("bin/python").canonicalize().ok().filter(|_| !self.is_conda);
        names.chain(python).collect()
    }

    fn save(&self, build: &Build<'_>, watch: &Watch) -> io::Result<()> {
        let (read, mut written, here) = (watch.read(), watch.written()?, std::env::current_dir()?);
        // Each build writes its own.
        written.retain(|path, _| !path.ends_with("uv.lock"));
        let (mut files, mut has_code) = (Listing::new(), self.is_conda && !written.is_empty());
        for (package, source) in installed::from_dirs(&self.prefix) {
            if source.starts_with(&here) {
                has_code = true;
                let paths = installed::files(&package)?
                    .into_iter()
                    .map(|it| package.with_file_name("").join(it));
                files
                    .extend(paths.filter_map(|it| Some((it.clone(), it.symlink_metadata().ok()?))));
            } else if self.is_conda && !source.starts_with(self.prefix.canonicalize()?) {
                return Err(io::Error::other(format!(
                    "{} is outside the project",
                    source.display()
                )));
            }
        }
        let (dir, at) = (tempfile::tempdir_in(&self.dir)?, location(build)?);
        if self.is_conda || has_code {
            let (files, content) = match self.is_conda {
                true => (sources::list(&self.prefix)?, Content::Prefix),
                false => (files, Content::LocalPackages),
            };
            snapshot::save(&dir.path().join(PACKAGES), &self.prefix, &files, content, &at)?;
            snapshot::save(
                &dir.path().join(OUTPUTS),
                Path::new("."),
                &written,
                Content::Outputs,
                &at,
            )?;
        }
        let context = has_code.then(|| self.context(&watch.before));
        let record =
            Record { read, context, packages: self.packages(), resolve_at: self.resolve_at };
        fs::write(dir.path().join(RECORD), serde_json::to_vec(&record)?)?;
        let dir = dir.keep();
        self.builds().filter(|it| *it != dir).skip(MAX_BUILDS - 1).for_each(|it| discard(&it));
        Ok(())
    }
}

impl Build<'_> {
    pub fn has_local_packages(&self) -> bool {
        self.saved.is_some()
    }

    /// Puts the saved packages into the new virtual environment.
    pub fn restore_local_packages(&self) -> Result<(), SetupError> {
        restore(self, PACKAGES, &self.venv(), Content::LocalPackages)?;
        // If this fails, uv builds the package again.
        installed::from_dirs(&self.venv()).for_each(|it| _ = mark_current(&it.0, &it.1));
        Ok(())
    }
}

/// Restores a part of [`Build::saved`]. A failure discards that build.
fn restore(build: &Build<'_>, part: &str, root: &Path, content: Content) -> Result<(), SetupError> {
    let Some(dir) = &build.saved else { return Ok(()) };
    let restored =
        location(build).and_then(|at| snapshot::restore(&dir.join(part), root, content, &at));
    Ok(restored.inspect_err(|_| discard(dir)).map_err(|error| cannot("restore", dir, &error))?)
}

/// Writes the current timestamps of `source` to the `uv_cache.json` of `package`, so that uv does not build it again.
fn mark_current(package: &Path, source: &Path) -> io::Result<()> {
    let path = package.join("uv_cache.json");
    let mut info: serde_json::Map<_, _> = serde_json::from_slice(&fs::read(&path)?)?;
    for file in
        ["setup.py", "pyproject.toml"].map(|it| source.join(it)).iter().filter(|it| it.exists())
    {
        // uv takes the latest change among several files, so this makes one the latest.
        fs::set_permissions(file, file.metadata()?.permissions())?;
        let stat = file.metadata()?;
        let time = std::time::Duration::new(stat.ctime().unsigned_abs(), stat.ctime_nsec() as u32);
        info.insert("timestamp".into(), serde_json::to_value(SystemTime::UNIX_EPOCH + time)?);
    }
    for (name, time) in
        info.get_mut("directories").and_then(|it| it.as_object_mut()).into_iter().flatten()
    {
        if let Ok(stat) = source.join(name).metadata() {
            *time = stat.created().map_or(Ok(stat.ino().into()), serde_json::to_value)?;
        }
    }
    // The file is a link to the saved one.
    fs::remove_file(&path)?;
    fs::write(path, serde_json::to_vec(&info)?)
}

fn location(build: &Build<'_>) -> io::Result<Location> {
    let text = |env: &Path| env.with_file_name("").display().to_string();
    Ok(Location { real: text(&build.dir.canonicalize()?), alias: text(build.dir) })
}

/// The record goes first, so that a job that is restoring the build knows why that fails.
fn discard(build: &Path) {
    let _ = [&build.join(RECORD), build].map(remove_tree);
}

fn children(dir: &Path) -> BTreeSet<PathBuf> {
    dir.read_dir().into_iter().flatten().flatten().map(|it| it.path()).collect()
}
