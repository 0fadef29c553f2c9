//! Decides where an attempt's results file, cache, environment and datasets are on this worker.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use super::{Work, path_text};
use crate::data::cache::{self, Kind};
use crate::data::settings::setup::{ENV_DIR, Entry, JobDirs, LocalDataset, Setup, UserVariables};
use crate::data::{compile_caches, datasets, results};
use crate::system::env::{CONTAINER_HOME, TMPDIR_PREFIX, is_inherited, is_portable};
use crate::system::{network, programs};
use crate::{data::attempt_dir::DataDir, system::account::Account};
use drigs_core::model::{
    Assignment, BlobHash, Collect as _, JobSpec, UserName,
    exports::{self, LeftBehind},
    submit_context,
};

const EXTENSIONS: &str = "TORCH_EXTENSIONS_DIR";

/// Returns the attempt's directories and setup, and adds their variables and mounts to `work`. `owners` has the accounts of the
/// users whose commands fill the job's datasets. A job `in_apptainer` always has a setup, in which it gets its image. So does
/// a coordinated attempt, which ends it by waiting for its other nodes.
pub fn plan(
    data: &DataDir,
    assignment: &Assignment,
    owners: &BTreeMap<UserName, Option<Account>>,
    in_apptainer: bool,
    work: &mut Work,
) -> (JobDirs, Option<Box<Setup>>) {
    let (spec, dir) = (&assignment.spec, data.attempt(assignment.attempt));
    let (project, in_container) = (spec.project(), spec.uses_container());
    let results_file = results::path(&dir, in_container || work.account.is_some());
    let seen = match results_file.parent().filter(|_| in_container) {
        Some(outside) => {
            work.volumes.insert(path_text(outside), results::CONTAINER_DIR.to_owned());
            Path::new(results::CONTAINER_DIR).join(results::FILE)
        }
        None => results_file.clone(),
    };
    work.variables.insert(results::VARIABLE.to_owned(), path_text(&seen));

    let user = assignment.user.as_ref().filter(|_| in_container || project.environment.is_some());
    let cache = user.map(|user| Entry::of_user(data, user));
    work.cache = cache.as_ref().map(|it| path_text(it.path()));
    let mut chosen = submit_context::captured(&spec.env).into_map();
    chosen.extend(submit_context::explicit(&spec.env));
    // Another job's `TMPDIR` is not passed on.
    chosen.retain(|_, value| !value.contains(TMPDIR_PREFIX));
    if in_container {
        mount_certificates(&chosen, work);
    }
    // Ninja compares only the paths and times of sources, and all uploads of a project have one path. An environment has its own rule.
    let upload = spec.remote().files.map(|it| it.root).or(spec
        .files
        .as_ref()
        .and_then(|it| it.packed.as_ref())
        .map(|it| BlobHash::of(it)));
    let upload =
        upload.filter(|_| project.environment.is_none() && !chosen.contains_key(EXTENSIONS));
    let defaults = |dir: &Path| {
        let mut variables = compile_caches::defaults(dir, assignment.nodes, &chosen);
        variables.extend(upload.map(|it| {
            (
                EXTENSIONS.to_owned(),
                path_text(&dir.join(format!("extensions-{:.16}", it.to_string()))),
            )
        }));
        variables
    };
    let mut targets = spec.container.iter().flat_map(|it| it.volumes.values());
    let has_own_home = work.env.contains_key("HOME")
        || targets.any(|it| Path::new(it.split(':').next().unwrap_or_default()) == CONTAINER_HOME);
    let compiled =
        assignment.user.as_ref().filter(|_| !(in_container && has_own_home)).map(|user| {
            let base = compile_caches::base(data, user, in_container);
            if !in_container {
                let variables = defaults(base.path());
                return (base, variables);
            }
            let link = path_text(&dir.path().join(compile_caches::LINK));
            work.volumes.insert(link, compile_caches::CONTAINER_DIR.to_owned());
            work.variables.extend(defaults(Path::new(compile_caches::CONTAINER_DIR)));
            (base, BTreeMap::new())
        });

    let mut local = Vec::new();
    for (used, dataset) in
        project.datasets.iter().filter_map(|it| Some((it, it.resolved.as_ref()?)))
    {
        let outside = path_text(&datasets::path(data, dataset));
        let seen = used.dir.clone().filter(|_| used.link().is_none()).unwrap_or(outside.clone());
        work.volumes.insert(outside, format!("{seen}:ro"));
        work.variables.insert(used.variable(), seen);
        local.push(LocalDataset::new(data, dataset, owners.get(&dataset.id.owner).cloned()));
    }
    let is_coordinated = assignment.is_coordinated;
    let pulled =
        spec.container.as_ref().filter(|_| is_coordinated && in_container && !in_apptainer);
    let setup = (project.needs_setup() || in_apptainer || is_coordinated).then(|| Setup {
        is_coordinated,
        docker_image: pulled.map(|it| (it.image.clone(), it.pull)),
        datasets: local,
        cuda: None,
        gpu_models: Vec::new(),
        variables: project.environment.as_ref().map(|_| user_variables(spec)).unwrap_or_default(),
        has_file_times: spec.remote().file_times.is_some(),
        driver: None,
        dir: dir.path().join(ENV_DIR),
        environment: project.environment.clone(),
        programs: programs::all().map(|(it, path)| (it.to_owned(), path)).into_map(),
        command: project.setup.clone(),
        git: project.git.clone().filter(|it| {
            it.history.is_some()
                && project.environment.is_some()
                && spec.working_dir.is_none()
                && spec.subdirectory().is_none()
        }),
    });
    let volumes = spec.container.iter().flat_map(|it| it.volumes.keys().cloned()).collect();
    (
        JobDirs {
            account: work.account.clone(),
            results_file,
            cache,
            compiled,
            volumes,
            logs: Default::default(),
        },
        setup.map(Box::new),
    )
}

fn user_variables(spec: &JobSpec) -> UserVariables {
    let named = submit_context::explicit(&spec.env).map(|it| it.0);
    // With `--export ALL`, builds get all variables.
    let has_all = LeftBehind::of(&spec.env).is_none();
    let is_for_builds = |name: &String| has_all || exports::is_listed(exports::FOR_BUILDS, name);
    let is_replaced = |name: &String| {
        spec.env.contains_key(name)
            || spec.remote().secrets.contains(name)
            || spec.sweep.iter().any(|it| it.0.contains_key(name))
    };
    let captured = submit_context::captured(&spec.env).map(|it| it.0).filter(|it| !is_replaced(it));
    let (exported, hidden): (BTreeSet<_>, BTreeSet<_>) = captured.partition(is_for_builds);
    let workers = |name: &String| std::env::var(name).ok().filter(|_| is_inherited(name));
    UserVariables {
        hidden: hidden.iter().map(|it| (it.clone(), workers(it))).into_map(),
        named: named.filter(|it| it != submit_context::SUBMIT_DIR).into_set(),
        exported,
        secrets: spec.remote().secrets.iter().cloned().into_set(),
        sweep: spec.sweep.iter().flat_map(|it| it.0.keys().cloned()).into_set(),
    }
}

/// Returns the cache entries that an attempt may use. For a container, those include all of its user's images. Blocks.
pub fn caches(data: &DataDir, Assignment { spec, user, .. }: &Assignment) -> Vec<Entry> {
    let mut entries = Vec::from_iter(datasets::entries(data, spec));
    let in_container = spec.uses_container();
    let bases = user.iter().map(|it| compile_caches::base(data, it, in_container));
    // Anyone could have made the directory in `/tmp`.
    let bases = bases.filter(|it| cache::is_own_dir(&it.path().with_file_name("")));
    entries.extend(bases.map(|it| compile_caches::numbered(&it, 0)));
    if let Some(user) =
        user.as_ref().filter(|_| in_container || spec.project().environment.is_some())
    {
        let images = in_container.then(|| cache::list(data, Kind::Images)).into_iter().flatten();
        entries.extend(images.filter(|it| it.has_owner(user.as_str())));
        entries.push(Entry::of_user(data, user));
    }
    entries
}

/// Gives a container the worker's certificate files, except for the variables that the user has `chosen`.
fn mount_certificates(chosen: &submit_context::Variables, work: &mut Work) {
    for name in network::CERTIFICATES {
        let is_valid_inside =
            work.env.contains_key(name) || chosen.contains_key(name) && is_portable(name);
        let file = std::env::var(name).ok().and_then(|it| Path::new(&it).canonicalize().ok());
        if let Some(file) = file.filter(|it| it.is_file() && !is_valid_inside) {
            let target = format!("/.drigs-{}.pem:ro", name.to_lowercase());
            let target = work.volumes.entry(path_text(&file)).or_insert(target);
            work.variables.insert(name.to_owned(), target.trim_end_matches(":ro").to_owned());
        }
    }
}
