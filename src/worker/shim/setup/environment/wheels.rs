//! Keeps the wheels that were built from the sources of dependencies in the [`store`](super::store).
//!
//! Such a wheel depends on its source, the packages, the GPUs and [some variables](Build::dependency_variables).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::{
    build::{Build, Built},
    requirements,
    snapshot::link_tree,
    sources,
    store::{Key, file_name},
    tool_cache::{Layout, View},
};
use crate::shim::setup::command::{SetupError, cannot, notice};
use crate::shim::setup::key::hash;
use drigs_core::model::{Collect as _, submit_context::Variables};

const KIND: &str = "wheels";
const FILES: &str = "files";

#[derive(Serialize, Deserialize)]
struct Record {
    job: String,
    /// By the wheel's path in the view.
    wheels: BTreeMap<PathBuf, Variables>,
}

/// Calls `run` with a view of the cache `main` that has the wheels which were built for these `packages`. Saves the new ones.
pub fn with_cache<T>(
    build: &Build<'_>,
    (main, layout): (&Path, Layout<'_>),
    packages: &str,
    run: &mut dyn FnMut(&Path) -> Result<T, SetupError>,
) -> Result<T, SetupError> {
    let view = view(build, main, layout)?;
    let group = hash(&(packages, build.gpus(), layout.tool()));
    let key = Key { kind: KIND, name: hash(&(&group, build.dependency_variables())), group };
    let earlier = build.store.find(&key, &mut |it: &Record| build.may_use(&it.job));
    if let Some(entry) = &earlier {
        link_tree(&entry.dir.join(FILES), &view.dir, &|_| true)
            .map_err(|it| cannot("restore", &entry.dir, &it))?;
    }
    // What a failed command has built is complete, and may have taken an hour.
    let result = run(&view.dir);
    let mut wheels = earlier.map(|it| it.record.wheels).unwrap_or_default();
    let mut built =
        Built::from_iter(wheels.iter().filter_map(|(path, it)| Some((package(path)?, it.clone()))));
    let found = find(&view).map_err(|it| cannot("read", &view.dir, &it))?;
    let new = Vec::from_iter(found.into_iter().filter(|it| !wheels.contains_key(it)));
    built.extend(new.iter().filter_map(|it| Some((package(it)?, build.dependency_variables()))));
    build.built.borrow_mut().extend(built);
    if !new.is_empty() {
        wheels.extend(new.into_iter().map(|it| (it, build.dependency_variables())));
        let saved = build.store.save(&key, &mut |dir| {
            link_tree(&view.dir, &dir.join(FILES), &|it| view.is_built(it))?;
            Ok(Record { job: build.job.clone(), wheels: wheels.clone() })
        });
        saved.err().iter().for_each(warn_unsaved);
    }
    result
}

/// Creates a view of `main` without any wheel that was built.
pub fn view<'a>(build: &Build<'_>, main: &Path, layout: Layout<'a>) -> Result<View<'a>, String> {
    let temporary = build.store.temporary();
    let dir = match main.starts_with(build.cache) {
        true => temporary,
        // The user has chosen it, maybe on another disk.
        false => std::path::absolute(main)
            .unwrap_or_default()
            .join(format!(".drigs-{}", file_name(&temporary))),
    };
    View::create(main, dir, layout).map_err(|error| cannot("write to", main, &error))
}

pub fn warn_unsaved(error: &io::Error) {
    notice(&format!("warning: later jobs repeat this build, because it cannot be saved: {error}"));
}

/// Returns the paths of the built wheels in a view.
fn find(view: &View<'_>) -> io::Result<BTreeSet<PathBuf>> {
    let all = sources::list(&view.dir)?
        .into_iter()
        .filter(|(path, it)| it.is_file() && package(path).is_some());
    let names = all.filter_map(|(path, _)| Some(path.strip_prefix(&view.dir).ok()?.to_owned()));
    Ok(names
        .filter(|name| name.ancestors().all(|it| it.as_os_str().is_empty() || view.is_built(it)))
        .into_set())
}

fn package(wheel: &Path) -> Option<String> {
    requirements::name(file_name(wheel).strip_suffix(".whl")?.split('-').next()?)
}
