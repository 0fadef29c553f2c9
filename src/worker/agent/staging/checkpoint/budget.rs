//! Chooses the old checkpoints to leave out of a snapshot that exceeds the worker's `--checkpoint-budget`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read as _,
    path::Path,
};

use super::busy::POLL_INTERVAL;
use crate::data::checkpoint_dir::{Entry, Listing, names::series, open};
use drigs_client::blob::Dir;

/// How much of each file is searched for the names of other checkpoints. `torch.save` writes all but the tensors first.
const SEARCHED_BYTES: u64 = 16 << 20;

/// Returns the oldest checkpoints without which `snapshot` fits in `budget` bytes. The newest `depth` of each series are kept in
/// any case, and so is a checkpoint that a kept file or a link names, such as the best one.
pub fn excess(dir: &Dir, snapshot: &Listing, budget: u64, depth: usize) -> BTreeSet<String> {
    let mut size: u64 = snapshot.entries.iter().map(Entry::size).sum();
    if size <= budget {
        return BTreeSet::new();
    }
    let mut old = superseded(snapshot, depth);
    let targets = snapshot.links.values().map(|it| it.to_string_lossy().into_owned());
    let kept = snapshot.entries.iter().filter(|it| !old.contains(&*it.name));
    let paths: Vec<_> = kept.flat_map(|it| it.files.keys()).collect();
    let mut texts = targets.chain(paths.into_iter().map(|path| beginning(dir, path)));
    while !old.is_empty()
        && let Some(text) = texts.next()
    {
        old.retain(|name| !mentions(&text, name.rsplit('/').next().unwrap_or(name)));
    }
    let mut excess = BTreeSet::new();
    for entry in snapshot.checkpoints().filter(|it| old.contains(&*it.name)) {
        if size > budget {
            size -= entry.size();
            excess.insert(entry.name.clone());
        }
    }
    excess
}

/// Returns the checkpoints after which their series was saved at least `depth` times. Files that were written without a pause,
/// such as `model_1.bin` and `model_2.bin`, are one save.
fn superseded(snapshot: &Listing, depth: usize) -> BTreeSet<&str> {
    let mut newer = BTreeMap::<String, (&Entry, usize)>::new();
    let mut old = BTreeSet::new();
    for entry in snapshot.checkpoints().rev() {
        let saves = newer.get(&series(&entry.name)).map_or(0, |(next, saves)| {
            let began = next.files.values().map(|it| it.created).min();
            let is_same_save = entry.is_file() && began < entry.modified.checked_add(POLL_INTERVAL);
            saves + usize::from(!is_same_save)
        });
        newer.insert(series(&entry.name), (entry, saves));
        old.extend((saves >= depth).then_some(entry.name.as_str()));
    }
    old
}

/// A file that cannot be read is empty here, and fails the upload later.
fn beginning(dir: &Dir, path: &Path) -> String {
    let mut bytes = Vec::new();
    let _ = open(dir, path).and_then(|it| it.take(SEARCHED_BYTES).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

fn mentions(text: &str, name: &str) -> bool {
    let ends_there =
        |(at, _): (usize, &str)| !text[at + name.len()..].starts_with(|c: char| c.is_ascii_digit());
    text.match_indices(name).any(ends_there)
}

#[cfg(test)]
mod tests {
    use super::{super::select::tests::Job, *};

    fn excess_of(job: &Job, budget: u64) -> Vec<String> {
        let dir = job.dir();
        excess(&dir, &Listing::read(&dir).unwrap(), budget, 1).into_iter().collect()
    }

    #[test]
    fn the_oldest_go_first_but_never_the_best_or_the_newest() {
        let mut job = Job::new();
        for step in [1, 10, 20, 30, 40] {
            job.save(&format!("c-{step}/state.json"), r#""/out/c-10""#);
        }
        job.dir().symlink("c-30", "best").unwrap();
        assert!(excess_of(&job, 55).is_empty());
        assert_eq!(excess_of(&job, 54), ["c-1"]);
        assert_eq!(excess_of(&job, 0), ["c-1", "c-20"]);
    }

    #[test]
    fn the_parts_of_one_save_are_all_kept() {
        let mut job = Job::new();
        job.save("model_1.bin model_2.bin rank0/state rank1/state", "x");
        assert!(excess_of(&job, 0).is_empty());
        job.save("model_3.bin", "x");
        assert_eq!(excess_of(&job, 0), ["model_1.bin", "model_2.bin"]);
    }
}
