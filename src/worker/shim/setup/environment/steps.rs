//! Builds an environment in steps, and keeps the whole environment after each in the [`store`](super::store).
//!
//! A step's key has the earlier steps, the job's [`Inputs`](super::inputs::Inputs) and its list of packages. If the step has run the
//! project's own code, its entry also has a [`Trace`], and is valid only with the same variables. A worker that can mount uses an entry
//! without touching its files.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use serde::{Deserialize, Serialize};

use super::{
    agreement,
    build::{Build, Built},
    bytecode,
    installed::{self, Origin},
    package_list,
    snapshot::{self, Located, Location},
    sources::{Changes, Sources, Trace},
    store::{Entry, Key, children, file_name},
    tool::mentions,
    wheels,
};
use crate::data::attempt_dir::remove_tree;
use crate::shim::setup::command::{SetupError, cannot, notice};
use crate::shim::setup::key::{digest, hash};
use drigs_client::spec::{
    dependency_file,
    list_key::{string, strings, tuple},
};
use drigs_core::model::{Collect as _, submit_context::Variables};

const KIND: &str = "environments";
/// The directory of an entry that holds the prefix.
const ENV: &str = "env";
/// The directory of an entry with what the build wrote into the working directory.
const OUTPUTS: &str = "outputs";
/// What the tools say if the requirements contradict the list.
const CONFLICT: &str =
    "No solution found|Hash mismatch|ResolutionImpossible|DO NOT MATCH THE HASHES";

pub type Resolve<'a> =
    &'a dyn Fn(&mut Build<'_>, Option<&Packages>) -> Result<Vec<String>, SetupError>;
pub type Install<'a> = &'a dyn Fn(&mut Build<'_>) -> Result<(), SetupError>;
/// The `METADATA` of each package that was built from the project's files, by its directory.
pub type Packages = BTreeMap<PathBuf, String>;

pub struct Step<'a> {
    pub name: &'a str,
    /// If set, these replace the job's inputs in the key.
    pub inputs: Option<String>,
    /// Chooses the packages, unless a lock does. It gets the project's packages, if an earlier build of the same files knows them.
    pub resolve: Option<Resolve<'a>>,
    /// Whether `resolve` installs packages too.
    pub resolves_by_installing: bool,
    /// Installs [`Build::list`] into the environment of the earlier steps.
    pub install: Install<'a>,
    /// Whether every package that it builds from source is known afterwards. Otherwise its entry always depends on the GPUs.
    pub reveals_builds: bool,
}

pub struct Steps {
    /// The environment, through its alias.
    prefix: PathBuf,
    /// The kind of worker, for which a list is valid.
    pub kind: String,
    /// Identifies the interpreter of a virtual environment.
    pub python: String,
    /// `None` in a directory that is not the attempt's own, where no build of the project is kept.
    sources: Option<Sources>,
    /// The result of the last step. `None` before the first, and if that is not in the store.
    last: Option<Entry<Record>>,
    state: State,
    /// The list of the last step.
    list: Vec<String>,
    /// A hash of the kind of worker and of the lists so far.
    lists: String,
    /// A hash of all that decides the files of the last step.
    chain: String,
    /// Like `chain`, without the project's files and the variables.
    pub packages: String,
}

/// What is at the prefix.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nothing, or something else than the last step's files.
    Outdated,
    Mounted,
    /// Hard links to the last step's files.
    Linked,
    /// A result that is not in the store, so that no later step is either.
    Unsaved,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Record {
    job: String,
    /// Whether it has a package from a file or directory that may have changed by the next job.
    is_for_job: bool,
    gpus: Option<String>,
    /// Set if the project's code has run. It has the hash of the variables too.
    trace: Option<(Trace, String)>,
    /// The programs outside that the environment links to, such as Python, with their times.
    programs: BTreeMap<PathBuf, Option<SystemTime>>,
    inputs: String,
    resolve_at: u64,
    list: Vec<String>,
    own: Packages,
    located: Located,
    outputs: (Changes, Located),
    built: Built,
    /// The digests of the variables on which it depends, to name those that cause another build.
    #[serde(default)]
    variables: Variables,
    undated: BTreeSet<String>,
    warnings: Vec<String>,
}

/// Returns the key of one of the job's lists of packages.
fn list_key(parts: &[&str]) -> String {
    digest(&tuple(&Vec::from_iter(parts.iter().map(|it| string(it)))))
}

impl<'a> Step<'a> {
    pub fn new(name: &'a str, install: Install<'a>) -> Step<'a> {
        Step {
            name,
            inputs: None,
            resolve: None,
            resolves_by_installing: false,
            install,
            reveals_builds: false,
        }
    }
}

impl Steps {
    pub fn new(build: &Build<'_>, prefix: PathBuf, is_private: bool) -> Result<Steps, SetupError> {
        let watch = || Sources::watch(hash(&build.setup.git), build.setup.has_file_times);
        let sources =
            is_private.then(watch).transpose().map_err(|it| cannot("read", Path::new("."), &it))?;
        let (kind, python, list, lists, chain, packages) = Default::default();
        Ok(Steps {
            prefix,
            kind,
            python,
            sources,
            last: None,
            state: State::Outdated,
            list,
            lists,
            chain,
            packages,
        })
    }

    pub fn run(&mut self, build: &mut Build<'_>, step: &Step<'_>) -> Result<(), SetupError> {
        let request = step.inputs.as_ref().unwrap_or(&build.inputs.request);
        let request = list_key(&[step.name, request, &self.kind, &self.lists]);
        // Requirements that needed no package need none now.
        let is_known = |this: &mut Self, build: &Build<'_>| {
            this.find(build, &this.key(build, step, &request, &[])).is_some()
        };
        let Some(resolve) = step.resolve.filter(|_| !is_known(self, build)) else {
            return self.provide(build, step, &request, Vec::new());
        };
        let list = self.agree(build, step, (&request, &request), resolve)?;
        match self.provide(build, step, &request, list.clone()) {
            // The list may be that of other files or variables, from which a build computes its requirements.
            Err(error) if error.is_final && mentions(&error.output, CONFLICT) => {
                let key = list_key(&[&request, &build.job, &build.variables()]);
                match self.agree(build, step, (&request, &key), resolve)? {
                    other if other == list => Err(error),
                    other => self.provide(build, step, &request, other),
                }
            }
            result => result,
        }
    }

    /// Notes that another tool has built the environment elsewhere. Later steps change that one, and are not saved.
    pub fn adopt(&mut self, build: &Build<'_>) {
        (self.prefix, self.state) = (build.prefix(), State::Unsaved);
        self.kind = installed::kind_of_worker(&self.prefix);
        self.packages.clone_from(&build.inputs.all);
    }

    /// Runs a step that no job will use.
    pub fn run_unsaved(
        &mut self,
        build: &mut Build<'_>,
        install: Install<'_>,
    ) -> Result<(), SetupError> {
        self.link(build)?;
        self.state = State::Unsaved;
        install(build)
    }

    /// Returns the list of the last step.
    pub fn list(&self) -> &[String] {
        &self.list
    }

    /// Puts the last step's result at the prefix. Returns whether an overlay protects it.
    pub fn show(&mut self, build: &Build<'_>) -> Result<bool, SetupError> {
        if self.state == State::Outdated
            && let Some(last) = &self.last
        {
            self.clear(build)?;
            if build.helper.mount(Some(&last.dir.join(ENV))) {
                self.state = State::Mounted;
                self.relocate(build)?;
            } else {
                self.link(build)?;
            }
        }
        Ok(self.state == State::Mounted)
    }

    /// Returns the job's list with this `key`. The entries of `group` tell what this worker knows.
    fn agree(
        &mut self,
        build: &mut Build<'_>,
        step: &Step<'_>,
        (group, key): (&str, &str),
        resolve: Resolve<'_>,
    ) -> Result<Vec<String>, SetupError> {
        let earlier = Vec::from_iter(
            build.store.list::<Record>(KIND, group, None).into_iter().map(|it| it.record),
        );
        let last = earlier
            .iter()
            .rev()
            .filter(|it| it.resolve_at <= build.resolve_at())
            .max_by_key(|it| it.resolve_at);
        agreement::agree(build, key, last.map(|it| it.list.clone()), &mut |build| {
            let known = earlier.iter().find(|it| {
                it.inputs == build.inputs.all && it.trace.is_some() && self.is_valid(build, it)
            });
            if step.resolves_by_installing {
                self.link(build)?;
            } else {
                self.show(build)?;
            }
            let list = resolve(build, known.map(|it| &it.own));
            if step.resolves_by_installing {
                self.discard(build)?;
            }
            list
        })
    }

    fn provide(
        &mut self,
        build: &mut Build<'_>,
        step: &Step<'_>,
        group: &str,
        list: Vec<String>,
    ) -> Result<(), SetupError> {
        let key = self.key(build, step, group, &list);
        let (mut found, mut _lock) = (self.find(build, &key), None);
        if found.is_none() {
            // The first build downloads for all. Later ones wait only for those whose result they can use.
            let is_first = build.store.list::<Record>(KIND, group, Some(&key.name)).is_empty();
            for name in is_first.then(|| key.name.clone()).into_iter().chain([format!(
                "{} {}",
                key.name,
                build.variables()
            )]) {
                drop(_lock.take());
                _lock = Some(
                    build.store.lock(&name).map_err(|it| cannot("write to", build.cache, &it))?,
                );
                found = self.find(build, &key);
                if found.is_some()
                    || build.store.list::<Record>(KIND, group, Some(&key.name)).is_empty()
                {
                    break;
                }
            }
        }
        let lists = digest(&tuple(&[string(&self.lists), strings(&list)]));
        self.list.clone_from(&list);
        let (record, id) = match found {
            Some(entry) => self.reuse(build, entry)?,
            None => {
                build.list = list;
                // A lock is a list too.
                let lock = dependency_file::lock_of(Path::new("."), build.file)
                    .map(|it| (fs::read(it).ok(), &build.wanted.extras));
                build.packages = hash(&(
                    &self.python,
                    &lists,
                    lock.map(|it| (it.0.map(|it| blake3::hash(&it).to_string()), it.1)),
                ));
                let built = self.build(build, step, &key);
                build.list.clear();
                built?
            }
        };
        let is_unique = record.is_for_job || record.trace.is_some() && !step.reveals_builds;
        self.packages = hash(&(
            &self.packages,
            step.name,
            &build.inputs.all,
            &lists,
            &record.built,
            is_unique.then_some(&id),
        ));
        let is_plain = !record.is_for_job && record.gpus.is_none();
        (self.lists, self.chain) = (lists, hash(&(key.name, (!is_plain).then_some(id))));
        Ok(())
    }

    fn key(&self, build: &Build<'_>, step: &Step<'_>, group: &str, list: &[String]) -> Key {
        let inputs = step.inputs.as_ref().unwrap_or(&build.inputs.all);
        Key {
            kind: KIND,
            group: group.to_owned(),
            name: hash(&(&self.chain, group, inputs, list, bytecode::SOURCE)),
        }
    }

    fn find(&mut self, build: &Build<'_>, key: &Key) -> Option<Entry<Record>> {
        (self.state != State::Unsaved)
            .then(|| build.store.find(key, &mut |it| self.is_valid(build, it)))?
    }

    fn is_valid(&mut self, build: &Build<'_>, record: &Record) -> bool {
        (if record.is_for_job { record.job == build.job } else { build.may_use(&record.job) })
            && record.gpus.as_ref().is_none_or(|it| *it == build.gpus())
            && record.built.values().all(|it| *it == build.dependency_variables())
            && record.programs.iter().all(|(path, time)| time.is_some() && modified(path) == *time)
            && record.trace.as_ref().is_none_or(|(trace, variables)| {
                *variables == build.variables()
                    && self.sources.as_mut().is_some_and(|it| it.matches(trace))
            })
    }

    /// Makes `entry` the last step, and restores its outputs. Returns its record, and a name that no other build has.
    fn reuse(
        &mut self,
        build: &Build<'_>,
        entry: Entry<Record>,
    ) -> Result<(Record, String), SetupError> {
        let (record, (changes, located)) = (&entry.record, &entry.record.outputs);
        let restore = || {
            changes.deleted.iter().try_for_each(|it| remove_tree(it))?;
            changes
                .written
                .iter()
                .try_for_each(|it| snapshot::copy(&entry.dir.join(OUTPUTS).join(it), it))?;
            located.rewrite(Path::new("."), &Location::of(&build.dir)?)
        };
        let restored = self.sources.as_mut().map_or(Ok(()), |it| it.unwatched(&|_| restore()));
        restored
            .map_err(|it| cannot("restore", &entry.dir, &it) + "; submit again with --rebuild")?;
        if record.trace.is_some() {
            notice("reused an earlier build of the same files");
        }
        record.warnings.iter().for_each(|it| notice(it));
        build.built.borrow_mut().extend(record.built.clone());
        build.undated.borrow_mut().extend(record.undated.clone());
        self.discard(build)?;
        let result = (record.clone(), file_name(&entry.dir).to_owned());
        self.last = Some(entry);
        Ok(result)
    }

    /// Runs the step, and saves its result if later jobs can tell whether it is theirs too. Returns what [`Self::reuse`] does.
    fn build(
        &mut self,
        build: &mut Build<'_>,
        step: &Step<'_>,
        key: &Key,
    ) -> Result<(Record, String), SetupError> {
        let before = loop {
            self.link(build)?;
            self.sources.iter_mut().for_each(|it| _ = it.take_opened());
            build.outcome.take();
            let before = installed::versions(&self.prefix);
            let Err(error) = (step.install)(build) else { break before };
            self.discard(build)?;
            agreement::wait_for_index(build, error)?;
        };
        bytecode::install(&self.prefix, build.cache)
            .map_err(|it| cannot("write to", &build.dir, &it))?;
        let new = Vec::from_iter(
            installed::versions(&self.prefix).difference(&before).map(|it| it.0.clone()),
        );
        let outcome = build.outcome.take();
        let opened = self.sources.as_mut().map(Sources::take_opened).unwrap_or_default();
        let mut record = self.describe(build, step, &new);
        record.warnings = outcome.warnings;
        let has_run_project = outcome.runs_project
            || !record.own.is_empty()
            || !opened.is_subset(&build.inputs.files);
        let may_depend_on_gpus = has_run_project
            || record.is_for_job
            || !record.built.is_empty()
            || !step.reveals_builds;
        record.gpus = may_depend_on_gpus.then(|| build.gpus());
        if has_run_project {
            record.trace =
                self.sources.as_mut().map(|it| (it.trace(&build.inputs.files), build.variables()));
            self.suggest_building_once(build, key);
        }
        if has_run_project || !record.built.is_empty() {
            record.variables = if has_run_project {
                build.project_variables()
            } else {
                build.dependency_variables()
            };
            name_changed_variables(build, key, &record.variables);
        }
        let is_traceable = !has_run_project || self.sources.is_some();
        let is_kept = self.state != State::Unsaved && is_traceable && !outcome.is_partial;
        let saved = is_kept
            .then(|| build.store.save(key, &mut |dir| self.save(build, dir, record.clone())));
        self.last = saved.and_then(|it| it.inspect_err(wheels::warn_unsaved).ok());
        self.state = if self.last.is_some() { State::Linked } else { State::Unsaved };
        let id = self.last.as_ref().map_or_else(|| build.store.temporary(), |it| it.dir.clone());
        Ok((record, file_name(&id).to_owned()))
    }

    /// Returns the record of a step that has installed the `new` packages, as far as they decide it.
    fn describe(&self, build: &Build<'_>, step: &Step<'_>, new: &[PathBuf]) -> Record {
        let listed = package_list::pins(&build.list).map(|it| it.name).into_set();
        let is_conda = step.name == "conda";
        let (mut own, mut built, mut is_for_job) = (Packages::new(), Built::new(), false);
        for package in new.iter().filter(|_| !is_conda) {
            let name = installed::name(package).unwrap_or_default();
            let origin = installed::origin(package, &self.prefix);
            let is_unlisted = step.resolve.is_some() && !listed.contains(&*name);
            match &origin {
                Origin::Project(dir) if dir.is_dir() => {
                    _ = own.insert(dir.clone(), installed::metadata(package))
                }
                Origin::Project(_) | Origin::Conda => {}
                Origin::Directory => is_for_job = true,
                Origin::LocalIndex => is_for_job |= step.inputs.is_none(),
                Origin::Index | Origin::Archive | Origin::Repository(_) => {
                    is_for_job |= is_unlisted
                }
            }
            let variables = build.built.borrow().get(&name).cloned();
            let is_built = match origin {
                Origin::Repository(_) | Origin::Directory => true,
                Origin::Project(_) | Origin::Conda => false,
                Origin::Index | Origin::LocalIndex | Origin::Archive => {
                    package.join("uv_build.json").exists()
                }
            };
            built.extend(
                variables.or(is_built.then(|| build.dependency_variables())).map(|it| (name, it)),
            );
        }
        build.built.borrow_mut().extend(built.clone());
        let links =
            ["bin", "drigs-tools"].into_iter().flat_map(|it| children(&self.prefix.join(it)));
        let programs = links
            .filter_map(|it| it.read_link().ok())
            .filter(|it| it.is_absolute() && !it.starts_with(&build.dir) && it.exists());
        Record {
            job: build.job.clone(),
            is_for_job,
            programs: programs.map(|it| (it.clone(), modified(&it))).into_map(),
            inputs: build.inputs.all.clone(),
            resolve_at: build.resolve_at(),
            list: build.list.clone(),
            own,
            built,
            undated: build.undated.borrow().clone(),
            ..Record::default()
        }
    }

    fn save(&mut self, build: &Build<'_>, dir: &Path, mut record: Record) -> io::Result<Record> {
        let at = Location::of(&build.dir)?;
        let own = installed::from_dirs(&self.prefix)
            .flat_map(|it| installed::paths(&it.0, &self.prefix))
            .into_set();
        // Any other file with several links is an unchanged download.
        let was_located =
            |name: &Path| self.last.as_ref().is_some_and(|it| it.record.located.contains(name));
        record.located = Located::search(&self.prefix, &at, &|name, it| {
            it.nlink() == 1 || own.contains(name) || was_located(name)
        })?;
        snapshot::link_tree(&self.prefix, &dir.join(ENV).join(file_name(&self.prefix)), &|_| true)?;
        let is_traced = record.trace.is_some();
        let save = |sources: &Sources| {
            let mut changes = sources.changes()?;
            if !is_traced {
                // The rest was written by an earlier step, or while the job resolved.
                changes.written.retain(|it| it.ends_with("uv.lock"));
                changes.deleted.clear();
            }
            fs::create_dir(dir.join(OUTPUTS))?;
            changes
                .written
                .iter()
                .try_for_each(|it| snapshot::copy(it, &dir.join(OUTPUTS).join(it)))?;
            Located::search(&dir.join(OUTPUTS), &at, &|_, _| true).map(|it| (changes, it))
        };
        record.outputs =
            self.sources.as_mut().map(|it| it.unwatched(&save)).transpose()?.unwrap_or_default();
        Ok(record)
    }

    fn suggest_building_once(&self, build: &Build<'_>, key: &Key) {
        let is_other_task = |it: &Entry<Record>| {
            it.record.job == build.job
                && it.record.trace.as_ref().is_some_and(|it| it.1 != build.variables())
        };
        if !build.setup.variables.sweep.is_empty()
            && build.store.list(KIND, &key.group, None).iter().any(is_other_task)
        {
            notice(
                "each task of this sweep builds the project, because the build can read the parameters; if it does not, add --build-once",
            );
        }
    }

    /// Puts hard links to the last step's files at the prefix, so that a tool can link its own there.
    fn link(&mut self, build: &Build<'_>) -> Result<(), SetupError> {
        if matches!(self.state, State::Linked | State::Unsaved) {
            return Ok(());
        }
        self.discard(build).and_then(|()| self.clear(build))?;
        if let Some(last) = &self.last {
            let saved = last.dir.join(ENV).join(file_name(&self.prefix));
            snapshot::link_tree(&saved, &self.prefix, &|_| true)
                .map_err(|it| cannot("restore", &saved, &it))?;
        }
        self.state = State::Linked;
        self.relocate(build)
    }

    fn relocate(&self, build: &Build<'_>) -> Result<(), SetupError> {
        let Some(last) = &self.last else { return Ok(()) };
        let rewritten =
            Location::of(&build.dir).and_then(|at| last.record.located.rewrite(&self.prefix, &at));
        Ok(rewritten
            .map_err(|it| cannot("restore", &last.dir, &it) + "; submit again with --rebuild")?)
    }

    /// Gives up what is at the prefix, unless it is the only copy.
    fn discard(&mut self, build: &Build<'_>) -> Result<(), SetupError> {
        if self.state == State::Mounted {
            build.helper.unmount().map_err(|it| cannot("replace", &build.dir, &it))?;
        }
        if self.state != State::Unsaved {
            self.state = State::Outdated;
        }
        Ok(())
    }

    fn clear(&self, build: &Build<'_>) -> Result<(), SetupError> {
        Ok(remove_tree(&self.prefix).map_err(|it| cannot("write to", &build.dir, &it))?)
    }
}

/// Names the variables of `-e` in which `own` differs from all earlier builds of this step.
fn name_changed_variables(build: &Build<'_>, key: &Key, own: &Variables) {
    let earlier = build.store.list::<Record>(KIND, &key.group, Some(&key.name));
    let differs =
        |name: &&String| earlier.iter().all(|it| it.record.variables.get(*name) != own.get(*name));
    let names =
        Vec::from_iter(build.setup.variables.named.iter().filter(differs).map(String::as_str));
    if !earlier.is_empty() && !names.is_empty() && !build.wanted.rebuild {
        notice(&format!(
            "built again, because of {}; builds depend on the variables of -e, so export those that they do not need",
            names.join(", ")
        ));
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|it| it.modified()).ok()
}
