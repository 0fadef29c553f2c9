//! Chooses the old checkpoints to leave out of a snapshot whose `$DRIGS_CHECKPOINT_DIR` exceeds the worker's `--checkpoint-budget`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read as _,
    path::{Path, PathBuf},
};

use super::look::Look;
use crate::data::checkpoint_dir::entry::{Entry, entries};
use crate::data::checkpoint_dir::listing::{Listing, below};
use crate::data::checkpoint_dir::names::series;
use drigs_client::blob::{self, unix_nanos};

/// How much of each file is searched for the names of other checkpoints. `torch.save` writes all but the tensors first.
const SEARCHED_BYTES: u64 = 16 << 20;
/// Files that were written with a shorter pause, such as `model_1.bin` and `model_2.bin`, are one save. In nanoseconds.
const PAUSE: i64 = 2_000_000_000;

/// Returns the oldest checkpoints without which the directory `dir` fits in `budget` bytes. The newest `depth` of each series are kept in
/// any case, and so is a checkpoint that a kept file or a link names, such as the best one.
pub fn excess(look: &Look, dir: &Path, budget: u64, depth: usize) -> BTreeSet<PathBuf> {
    let all = || below(&look.listing, dir).filter(|it| blob::checkpoint_path(it.0).is_some());
    let mut size: u64 = all().filter(|it| it.1.is_file()).map(|it| it.1.size).sum();
    if size <= budget {
        return BTreeSet::new();
    }
    let inside = |path: &Path| path.strip_prefix(dir).unwrap_or(path).to_owned();
    let listing = Listing::from_iter(all().map(|(path, it)| (inside(path), it.clone())));
    let (entries, open) = (entries(&listing), |path: &Path| look.open(&dir.join(path)));
    let (mut newer, mut old) = (BTreeMap::<String, (&Entry<'_>, usize)>::new(), BTreeSet::new());
    for entry in entries.iter().rev().filter(|it| it.is_checkpoint()) {
        let name = series(&entry.path.to_string_lossy());
        let saves = newer.get(&name).map_or(0, |(next, saves)| {
            let created = open(next.path)
                .and_then(|it| it.metadata()?.created())
                .map_or(next.modified, unix_nanos);
            saves
                + usize::from(
                    !entry.is_file() || created.min(next.modified) >= entry.modified + PAUSE,
                )
        });
        newer.insert(name, (entry, saves));
        old.extend((saves >= depth).then_some(entry.path));
    }
    let targets =
        listing.values().filter_map(|it| Some(it.target.as_ref()?.to_string_lossy().into_owned()));
    let kept = Vec::from_iter(
        entries.iter().filter(|it| !it.is_log && !old.contains(it.path)).flat_map(|it| &it.files),
    );
    let mut texts = targets.chain(kept.into_iter().map(|(path, _)| {
        // A file that cannot be read fails the upload later.
        let mut bytes = Vec::new();
        let _ = open(path).and_then(|it| it.take(SEARCHED_BYTES).read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).into_owned()
    }));
    while !old.is_empty()
        && let Some(text) = texts.next()
    {
        old.retain(|path| {
            !mentions(&text, &path.file_name().unwrap_or_default().to_string_lossy())
        });
    }
    let mut excess = BTreeSet::new();
    for entry in entries.iter().filter(|it| old.contains(it.path)) {
        if size > budget {
            size -= entry.files.iter().map(|it| it.1.size).sum::<u64>();
            excess.insert(dir.join(entry.path));
        }
    }
    excess
}

fn mentions(text: &str, name: &str) -> bool {
    let ends_there =
        |(at, _): (usize, &str)| !text[at + name.len()..].starts_with(|c: char| c.is_ascii_digit());
    text.match_indices(name).any(ends_there)
}
