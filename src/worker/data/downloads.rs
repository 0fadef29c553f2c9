//! The directory of a user's cache in which the package managers keep their downloads.
//!
//! They sync nothing, and trust what they find. Running jobs use that directory, so it is not emptied after a power cut or for
//! `--rebuild`. Later jobs get a new *generation* instead, and the agent deletes the older ones when the cache is idle. Generation 0
//! is the cache itself.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use super::{attempt_dir::remove_tree, cache, settings::setup::Entry};

const GENERATION: &str = "drigs-downloads-";
/// An empty file with this prefix and a boot's id says that downloads of that boot may not be on the disk.
const UNSYNCED: &str = "drigs-unsynced-";
/// The directories of generation 0.
const TOOLS: &str = "uv uv-python uv-tools pip micromamba pixi poetry pdm pipenv drigs-micromamba-2.9.0 drigs-pixi-0.69.0";
/// The starts of the names of what releases up to 0.6.0 kept.
const RETIRED: &str = "drigs-saved drigs-packages drigs-memos drigs-builds drigs-spare- uv-builds";

/// Returns the directory for a job that starts now. `fresh_for` names a job that must not use those of earlier jobs.
pub fn open(cache: &Path, boot_id: &str, fresh_for: Option<&str>) -> io::Result<PathBuf> {
    let _lock = cache::lock(&cache.join("drigs-downloads.lock"), || ())?;
    let (names, dir) = (names(cache), |number: u32| cache.join(format!("{GENERATION}{number}")));
    let own = format!("{UNSYNCED}{boot_id}");
    let cut = Vec::from_iter(names.iter().filter(|it| it.starts_with(UNSYNCED) && **it != own));
    let mark = fresh_for.map(|it| format!("for-{it}"));
    let is_new = |mark: &String| !generations(&names).any(|it| dir(it).join(mark).exists());
    let mut newest = generations(&names).max().unwrap_or(0);
    if !cut.is_empty() || mark.as_ref().is_some_and(is_new) {
        // The directory of generation 0 only says that it is not deleted yet.
        fs::create_dir_all(dir(newest))?;
        newest += 1;
        fs::create_dir(dir(newest))?;
        mark.iter().try_for_each(|it| fs::write(dir(newest).join(it), ""))?;
        File::open(cache)?.sync_all()?;
        cut.iter().try_for_each(|it| fs::remove_file(cache.join(it)))?;
    }
    if !names.contains(&own) {
        File::create(cache.join(own))?.sync_all()?;
        File::open(cache)?.sync_all()?;
    }
    Ok(if newest == 0 { cache.to_owned() } else { dir(newest) })
}

/// Syncs the downloads of a cache that no job uses, and deletes what no job will use again. Blocks.
pub fn tidy(entry: &Entry, boot_id: &str) {
    let (cache, own, used_at) = (entry.path(), format!("{UNSYNCED}{boot_id}"), entry.used_at());
    let names = names(cache);
    let newest = generations(&names).max().unwrap_or(0);
    let has_first = newest > 0 && generations(&names).any(|it| it == 0);
    let is_old = |name: &&String| {
        generation(name).is_some_and(|it| it < newest)
            || has_first && TOOLS.split(' ').any(|it| it == *name)
            || RETIRED.split(' ').any(|it| name.starts_with(it))
    };
    let mut unused = Vec::from_iter(names.iter().filter(is_old));
    if names.contains(&own) && entry.idle_for().is_some() && cache::sync(cache).is_ok() {
        unused.push(&own);
    }
    if unused.is_empty() {
        return;
    }
    let Some(lock) = entry.lock_if_idle().filter(|_| entry.used_at() == used_at) else { return };
    let moved = |name: &String| {
        let trash = entry.trash();
        fs::rename(cache.join(name), &trash).ok().map(|()| trash)
    };
    let trash = Vec::from_iter(unused.into_iter().filter_map(moved));
    drop(lock);
    trash.iter().for_each(|it| _ = remove_tree(it));
}

fn names(cache: &Path) -> Vec<String> {
    let entries = cache.read_dir().into_iter().flatten().flatten();
    entries.filter_map(|it| it.file_name().into_string().ok()).collect()
}

fn generation(name: &str) -> Option<u32> {
    name.strip_prefix(GENERATION)?.parse().ok()
}

fn generations(names: &[String]) -> impl Iterator<Item = u32> {
    names.iter().filter_map(|it| generation(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downloads_stay_unless_they_were_unsynced_at_a_boot_or_a_job_asks() {
        let data = tempfile::tempdir().unwrap();
        let entry = Entry(data.path().join("ann.d"));
        fs::create_dir_all(entry.path().join("huggingface")).unwrap();
        let has_download = |boot, fresh_for| {
            let dir = open(entry.path(), boot, fresh_for).unwrap().join("uv");
            fs::create_dir(dir).is_err()
        };
        drop(entry.hold().unwrap());
        assert!(!has_download("1", None) && has_download("1", None));
        tidy(&entry, "1");
        assert!(has_download("2", None), "they were synced");

        let running = entry.hold().unwrap();
        tidy(&entry, "2");
        assert!(!has_download("3", None) && has_download("3", None));
        assert!(!has_download("3", Some("a")) && !has_download("3", Some("b")));
        assert!(has_download("3", Some("a")) && has_download("3", None));
        tidy(&entry, "3");
        assert!(entry.path().join("uv").exists(), "a job may still use it");
        drop(running);
        tidy(&entry, "3");
        let left = std::collections::BTreeSet::from_iter(names(entry.path()));
        assert_eq!(
            Vec::from_iter(left),
            ["drigs-downloads-3", "drigs-downloads.lock", "huggingface"]
        );
    }
}
