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
/// A file among the cached indexes, which says that they may lack packages.
const FILTERED: &str = "filtered";
/// By default, micromamba uses outdated indexes, with which the nodes of a job would get different packages.
const FRESH: &str = "--repodata-ttl=0";
/// Keeps micromamba from updating its cached indexes.
const CACHED: &str = "--repodata-ttl=86400";
/// conda reads a larger timestamp, which would be after the year 9999, as milliseconds.
const MAX_SECONDS: u64 = 253_402_300_799;

/// A user's micromamba, with the sole use of its cache.
pub struct Micromamba<'a> {
    build: &'a Build<'a>,
    program: PathBuf,
    root: PathBuf,
    /// Its own locks do not suffice for parallel downloads (mamba-org/mamba#3602).
    _lock: File,
}

impl<'a> Micromamba<'a> {
    /// `specs` is the text of a conda file.
    pub fn open(build: &'a Build<'a>, specs: &str) -> Result<Self, SetupError> {
        let program = conda_programs::micromamba(build)?;
        let root = build.cache.join("micromamba");
        let wait = || notice("waiting for another task that installs conda packages");
        let _lock = fs::write(build.dir.join(SPECS), specs)
            .and_then(|()| cache::lock(&root.with_extension("lock"), wait))
            .map_err(|error| cannot("write to", &root, &error))?;
        Ok(Micromamba { build, program, root, _lock })
    }

    pub fn install(&self, prefix: &Path) -> Result<(), SetupError> {
        notice(&format!("installing {} conda packages", self.solve()?.len()));
        // Without this flag, the installed files have the path with its symbolic links resolved.
        self.create(prefix).args([CACHED, "--relocate-prefix"]).arg(prefix).run()
    }

    /// Returns the records of the packages to install.
    pub fn solve(&self) -> Result<Vec<Value>, SetupError> {
        let indexes = self.root.join(INDEXES);
        let unwritable = |error| cannot("write to", &indexes, &error);
        if self.is_filtered() {
            remove_tree(&indexes).map_err(unwritable)?;
        }
        let cutoff = self.build.wanted.resolve_at.map_or(u64::MAX, |it| it.0 / 1000);
        let is_allowed = |plan: &[Value]| !plan.iter().any(|it| is_newer(it, cutoff));
        let plan = self.plan(FRESH)?;
        if is_allowed(&plan) {
            return Ok(plan);
        }
        notice("choosing again without the conda packages that are newer than --resolve-at");
        let emptied = remove_tree(&indexes).and_then(|()| fs::create_dir_all(&indexes));
        emptied.and_then(|()| fs::write(indexes.join(FILTERED), "")).map_err(unwritable)?;
        self.plan(FRESH)?;
        filter_indexes(&indexes, cutoff).map_err(unwritable)?;
        match self.plan(CACHED) {
            Ok(plan) if is_allowed(&plan) => Ok(plan),
            Err(error) if !error.is_final => Err(error),
            Ok(_) | Err(_) => Err(SetupError::of_project(String::from(
                "a required conda package is newer than --resolve-at; give a later date, or `now`",
            ))),
        }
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
        tool.command.envs(self.is_filtered().then_some(("MAMBA_USE_SHARDED_REPODATA", "false")));
        tool.arg("--file").arg(self.build.dir.join(SPECS))
    }

    fn is_filtered(&self) -> bool {
        self.root.join(INDEXES).join(FILTERED).exists()
    }
}

/// Whether the package of an index's record was built at or after `cutoff`, which is in seconds. Old records have no time.
fn is_newer(record: &Value, cutoff: u64) -> bool {
    let time = record["timestamp"].as_u64().unwrap_or(0);
    cutoff <= if time > MAX_SECONDS { time / 1000 } else { time }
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
            let filtered = filter(index_at(START + 9).to_string().as_bytes(), cutoff).unwrap();
            assert_eq!(serde_json::from_slice::<Value>(&filtered).unwrap(), index_at(cutoff));
        }
    }
}
