//! Installs conda packages with micromamba.
//!
//! micromamba 2.9 cannot ignore the packages after a cutoff. If it chooses one, they are removed from its cached indexes.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use serde_json::{Value, value::RawValue};

use super::{build::Build, conda_programs, tool::Tool};
use crate::data::{attempt_dir::remove_tree, cache};
use crate::shim::setup::command::{SetupError, cannot, notice};

const SPECS: &str = "conda.yml";
const INDEXES: &str = "pkgs/cache";
/// By default, micromamba uses outdated indexes.
const FRESH: &str = "--repodata-ttl=0";
/// Keeps micromamba from updating its cached indexes.
const CACHED: &str = "--repodata-ttl=315360000";
/// conda reads a larger timestamp, which would be after the year 9999, as milliseconds.
const MAX_SECONDS: u64 = 253_402_300_799;

/// A user's micromamba.
pub struct Micromamba<'a> {
    build: &'a Build<'a>,
    program: PathBuf,
    root: PathBuf,
    /// Whether `root` is the attempt's own, and its indexes lack the packages after the cutoff.
    is_filtered: bool,
}

impl<'a> Micromamba<'a> {
    /// `specs` is the text of a conda file.
    pub fn open(build: &'a Build<'a>, specs: &str) -> Result<Self, SetupError> {
        let program = conda_programs::micromamba(build)?;
        fs::write(build.dir.join(SPECS), specs)
            .map_err(|error| cannot("write to", &build.dir, &error))?;
        Ok(Micromamba {
            build,
            program,
            root: build.downloads.join("micromamba"),
            is_filtered: false,
        })
    }

    /// Installs specs that name each package exactly, so that any index which has them will do.
    pub fn install(&self, prefix: &Path) -> Result<(), SetupError> {
        // Its own locks do not suffice for parallel downloads (mamba-org/mamba#3602).
        let _lock = self.lock("lock", "waiting for another task that installs conda packages")?;
        // Without this flag, the installed files have the path with its symbolic links resolved.
        let install = |ttl| self.create(prefix).args([ttl, "--relocate-prefix"]).arg(prefix).run();
        install(CACHED).or_else(|_| {
            remove_tree(prefix).map_err(|error| cannot("delete", prefix, &error))?;
            install(FRESH)
        })
    }

    /// Returns `NAME=VERSION=BUILD` for each package to install.
    pub fn solve(self) -> Result<Vec<String>, SetupError> {
        let cutoff = self.build.wanted.resolve_at.map_or(u64::MAX, |it| it.0);
        let is_allowed = |plan: &[Value], cutoff| !plan.iter().any(|it| is_newer(it, cutoff));
        let lock =
            self.lock("indexes.lock", "waiting for another task that updates the conda indexes")?;
        let mut plan = self.plan(FRESH)?;
        drop(lock);
        // A plan has whole seconds, so only the indexes can decide about the cutoff's own second.
        if !is_allowed(&plan, cutoff / 1000 * 1000) {
            notice("choosing again without the conda packages that are newer than --resolve-at");
            let own = Micromamba { root: self.build.store.temporary(), is_filtered: true, ..self };
            own.plan(FRESH)?;
            let indexes = own.root.join(INDEXES);
            filter_indexes(&indexes, cutoff)
                .map_err(|error| cannot("write to", &indexes, &error))?;
            let filtered = own.plan(CACHED);
            let _ = remove_tree(&own.root);
            plan = match filtered {
                Ok(plan) if is_allowed(&plan, cutoff) => plan,
                Err(error) if !error.is_final => return Err(error),
                Ok(_) | Err(_) => {
                    let message = "a required conda package is newer than --resolve-at; give a later date, or `now`";
                    return Err(SetupError::of_project(message.into()));
                }
            };
        }
        let line = |it: &Value| {
            ["name", "version", "build"].map(|key| it[key].as_str().unwrap_or("")).join("=")
        };
        Ok(Vec::from_iter(std::collections::BTreeSet::from_iter(plan.iter().map(line))))
    }

    fn lock(&self, extension: &str, waiting: &str) -> Result<File, String> {
        cache::lock(&self.root.with_extension(extension), || notice(waiting))
            .map_err(|error| cannot("write to", &self.root, &error))
    }

    fn plan(&self, ttl: &str) -> Result<Vec<Value>, SetupError> {
        let dry_run = || self.create(&self.build.dir.join("planned")).args(["--dry-run", ttl]);
        let json = || dry_run().arg("--json").read();
        // A failure's cause is readable only without `--json`.
        let plan = json().or_else(|_| dry_run().check().and_then(|()| json()))?;
        let plan: Value = serde_json::from_str(&plan).map_err(|error| {
            format!("cannot read micromamba's output ({error}); upgrade it on this worker")
        })?;
        Ok(plan["actions"]["LINK"].as_array().cloned().unwrap_or_default())
    }

    fn create(&self, prefix: &Path) -> Tool {
        let mut tool = conda_programs::create(self.build, &self.program, &self.root, prefix);
        tool.command.envs(self.is_filtered.then_some(("MAMBA_USE_SHARDED_REPODATA", "false")));
        tool.arg("--file").arg(self.build.dir.join(SPECS))
    }
}

/// Whether the package of an index's record was built at or after `cutoff`, which is in milliseconds. Old records have no time.
fn is_newer(record: &Value, cutoff: u64) -> bool {
    let time = record["timestamp"].as_u64().unwrap_or(0);
    cutoff <= if time > MAX_SECONDS { time } else { time * 1000 }
}

fn filter_indexes(dir: &Path, cutoff: u64) -> io::Result<()> {
    for entry in dir.read_dir()? {
        let entry = entry?;
        match entry.file_name().to_string_lossy().split_once('.') {
            Some((_, "solv")) => fs::remove_file(entry.path())?,
            Some((_, "json")) => {
                let before = entry.metadata()?;
                let mut index = filter(&fs::read(entry.path())?, cutoff)?;
                // micromamba downloads an index again if its size or time has changed.
                index.resize(index.len().max(before.len() as usize), b' ');
                fs::write(entry.path(), index)?;
                File::open(entry.path())?.set_modified(before.modified()?)?;
            }
            Some(_) | None => {}
        }
    }
    Ok(())
}

/// Returns `repodata.json` without the packages after `cutoff`.
fn filter(index: &[u8], cutoff: u64) -> serde_json::Result<Vec<u8>> {
    let mut index: BTreeMap<String, Box<RawValue>> = serde_json::from_slice(index)?;
    for (_, list) in index.iter_mut().filter(|(key, _)| key.starts_with("packages")) {
        let mut records: BTreeMap<String, &RawValue> = serde_json::from_str(list.get())?;
        records
            .retain(|_, it| !serde_json::from_str(it.get()).is_ok_and(|it| is_newer(&it, cutoff)));
        *list = serde_json::value::to_raw_value(&records)?;
    }
    serde_json::to_vec(&index)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_filtered_index_is_the_index_of_that_time() {
        const START: u64 = 1_700_000_000;
        let index_at = |end: u64| {
            let list = |unit: u64| {
                let dated =
                    (START..end).map(|it| (it.to_string(), json!({"timestamp": it * unit})));
                Value::from_iter(dated.chain([("undated".into(), json!({}))]))
            };
            json!({"info": {"subdir": "noarch"}, "packages": list(1), "packages.conda": list(1000)})
        };
        for cutoff in START - 1..=START + 9 {
            let filtered =
                filter(index_at(START + 9).to_string().as_bytes(), cutoff * 1000).unwrap();
            assert_eq!(serde_json::from_slice::<Value>(&filtered).unwrap(), index_at(cutoff));
        }
    }
}
